"""Defaults are plain values, and exceptions survive pickling."""

import copy
import inspect
import pickle
from datetime import timedelta
from pathlib import Path

import attrs
import pytest
from support.cli import cli
from support.public_api import public_objects

from dengine_sm import ClientError, NodeBuilder, NodeConfig, Rejected
from dengine_sm.config import NodeSection

pytestmark = pytest.mark.kernel

PLAIN = {str, int, float, bool, dict, tuple, type(Path())}
COPIES = {
    "copy": copy.copy,
    "deepcopy": copy.deepcopy,
    "pickle": lambda one: pickle.loads(pickle.dumps(one)),
    "pickle 0": lambda one: pickle.loads(pickle.dumps(one, 0)),
}


async def test_the_defaults_are_plain_values(tmp_path):
    sections = attrs.asdict(NodeConfig()).values()

    async with NodeBuilder(NodeConfig(NodeSection(data_dir=tmp_path))).build() as node:
        assert type(node.status().name) is str

    assert {type(value) for section in sections for value in section.values()} <= PLAIN


def test_config_show_leaves_out_the_defaults_that_a_url_replaces(tmp_path):
    (file := tmp_path / "node.toml").write_text('log.url = "postgresql://host/shop"')

    shown = cli("config", "show", file).stdout

    assert '# name = "node-1"\n# data_dir = "dengine-data"\n' in shown


def example_of(cls):
    """Return an exception with another text for each parameter of its constructor."""
    if not inspect.isfunction(cls.__init__):
        return cls("message")
    parameters = [*inspect.signature(cls.__init__).parameters.values()][1:]
    named = {one.name: one.name for one in parameters if one.name != "traceback"}
    if "delay" in named:  # `RetryAfter` checks its type
        return cls(timedelta(seconds=7))
    return cls(*filter(None, [named.pop("args", None)]), **named)


@pytest.mark.parametrize("how", COPIES)
def test_every_public_exception_keeps_its_text_and_attributes(how):
    public_classes = filter(inspect.isclass, public_objects())
    classes = [cls for cls in public_classes if issubclass(cls, BaseException)]
    assert {ClientError, Rejected} <= {*classes}

    for error in map(example_of, [*classes, *ClientError.__subclasses__()]):
        copied = COPIES[how](error)

        assert type(error) is type(copied)
        assert (str(error), vars(error)) == (str(copied), vars(copied))


class NotFoundError(ClientError):
    __slots__ = ("key",)

    def __init__(self, key):
        super().__init__(key, code="NOT_FOUND")
        self.key = key


def test_the_constructor_of_a_users_exception_still_runs():
    assert pickle.loads(pickle.dumps(NotFoundError("chair"))).key == "chair"

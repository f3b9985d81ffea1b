"""Defaults are plain values that keep their mark, and values and exceptions survive pickling."""

import copy
import inspect
import pickle
from datetime import timedelta
from pathlib import Path

import attrs
import pytest
from support.cli import cli
from support.public_api import public_objects

from dengine_sm import ClientError, NodeBuilder, NodeConfig, Rejected, load_config
from dengine_sm._base.defaults import is_given
from dengine_sm._connect.target import history_in
from dengine_sm.config import HistorySection, NodeSection, StateMachineSection

PLAIN = {str, int, float, bool, dict, tuple, type(Path())}
COPIES = {
    "same": lambda one: one,
    "evolve": attrs.evolve,
    "asdict": lambda one: type(one)(**attrs.asdict(one)),
    "copy": copy.copy,
    "deepcopy": copy.deepcopy,
    "pickle": lambda one: pickle.loads(pickle.dumps(one)),
    "pickle 0": lambda one: pickle.loads(pickle.dumps(one, 0)),
}


def marks_of(section):
    """Return the names of the fields that count as defaults."""
    values = attrs.asdict(section)
    assert {*map(type, values.values())} <= PLAIN
    return [name for name, value in values.items() if not is_given(value)]


def is_retention(section):
    assert [float, int] == [*map(type, attrs.astuple(section))]
    return history_in(NodeConfig(history=section)) is not None


async def test_the_defaults_are_plain_values(tmp_path):
    sections = attrs.asdict(NodeConfig()).values()

    async with NodeBuilder(NodeConfig(NodeSection(data_dir=tmp_path))).build() as node:
        assert type(node.status().name) is str

    assert {type(value) for section in sections for value in section.values()} <= PLAIN


@pytest.mark.parametrize("how", COPIES)
def test_a_copy_tells_a_default_from_an_equal_value(how):
    copied = COPIES[how]

    assert marks_of(copied(NodeSection())) == ["name", "data_dir"]
    assert marks_of(copied(NodeSection("node-1"))) == ["data_dir"]
    assert marks_of(copied(NodeSection(data_dir=Path("dengine-data")))) == ["name"]
    assert marks_of(copied(StateMachineSection())) == ["backend"]
    assert marks_of(copied(StateMachineSection("file"))) == []


@pytest.mark.parametrize("how", COPIES)
@pytest.mark.parametrize(
    ("limits", "expected"),
    [
        ({}, False),
        ({"max_age_s": HistorySection().max_age_s}, False),
        ({"max_age_s": 0.0, "max_bytes": 0}, False),
        ({"max_age_s": 0.0}, True),
        ({"max_bytes": HistorySection().max_bytes}, False),
        ({"max_bytes": "0MB"}, True),
        ({"max_bytes": 5}, True),
        ({"max_age_s": "1d", "max_bytes": 0}, True),
    ],
)
def test_a_copy_knows_whether_a_retention_was_given(how, limits, expected):
    section = HistorySection(**limits)

    copied = COPIES[how](section)

    assert (section, expected) == (copied, is_retention(copied))


@pytest.mark.parametrize("line", ["max_bytes = 0", 'max_bytes = "0MB"', "max_age_s = 0"])
def test_one_limit_of_0_in_a_file_ends_a_retention(tmp_path, line):
    (file := tmp_path / "node.toml").write_text(f"[history]\n{line}")

    assert is_retention(load_config(file).history)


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


@pytest.mark.parametrize("how", ["copy", "deepcopy", "pickle", "pickle 0"])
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

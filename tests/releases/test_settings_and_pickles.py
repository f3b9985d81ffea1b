"""Defaults are plain values that keep their mark, and values and exceptions survive pickling."""

import base64
import copy
import inspect
import pickle
import pkgutil
import re
from datetime import timedelta
from pathlib import Path

import attrs
import pytest
from releases.installed import checkable
from support.cli import cli

from dengine_sm import ClientError, NodeBuilder, NodeConfig, Rejected, load_config
from dengine_sm._base.defaults import is_given
from dengine_sm._connect.target import history_in
from dengine_sm.config import HistorySection, NodeSection, StateMachineSection

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")

PLAIN = {str, int, float, bool, dict, type(Path())}
COPIES = {
    "same": lambda one: one,
    "evolve": attrs.evolve,
    "asdict": lambda one: type(one)(**attrs.asdict(one)),
    "copy": copy.copy,
    "deepcopy": copy.deepcopy,
    "pickle": lambda one: pickle.loads(pickle.dumps(one)),
    "pickle 0": lambda one: pickle.loads(pickle.dumps(one, 0)),
}
WRITTEN_BY_0_5_0 = base64.b64decode(
    "gASVyQEAAAAAAABdlCiMEWRlbmdpbmVfc20uY29uZmlnlIwLTm9kZVNlY3Rpb26Uk5QpgZR9lCiMBG5hbWWUjBlkZW5n"
    "aW5lX3NtLl9iYXNlLmRlZmF1bHRzlIwLRGVmYXVsdFRleHSUk5SMBm5vZGUtMZSFlIGUjAhkYXRhX2RpcpRoB4wLRGVm"
    "YXVsdFBhdGiUk5SMDGRlbmdpbmUtZGF0YZSFlFKUjAxyZXF1aXJlX2RhdGGUiYwJcnVuX3Rhc2tzlIh1YmgDKYGUfZQo"
    "aAZoDGgNaA9oEIwBYZSGlFKUaBOJaBSIdWJoAYwTU3RhdGVNYWNoaW5lU2VjdGlvbpSTlCmBlH2UKIwHYmFja2VuZJRo"
    "CYwEZmlsZZSFlIGUjAdvcHRpb25zlH2UjAdzdG9yYWdllIwAlHViaAGMDkhpc3RvcnlTZWN0aW9ulJOUKYGUfZQojAlt"
    "YXhfYWdlX3OUaAeMDERlZmF1bHRGbG9hdJSTlEcAAAAAAAAAAIWUgZSMCW1heF9ieXRlc5RoB4wKRGVmYXVsdEludJST"
    "lEsAhZSBlHViaCcpgZR9lChoKmguaC9LAHViaCcpgZR9lChoKkcAAAAAAAAAAGgvSwB1YmUu"
)


def marks_of(section):
    """Return the names of the fields that count as defaults."""
    values = attrs.asdict(section)
    assert {*map(type, values.values())} <= PLAIN
    return [name for name, value in values.items() if not is_given(value)]


def is_retention(section):
    assert [float, int] == [*map(type, attrs.astuple(section))]
    return history_in(NodeConfig(history=section)) is not None


def released_classes():
    """Return each public class, with the parameters that it has had in each release."""
    found = {}
    for file in sorted(Path(__file__).with_name("api").glob("*.txt")):
        text = "\n".join(checkable(file.read_text().splitlines()))
        for path, parameters in re.findall(r"^([\w.]+:\w+)(\(.*\))?(?: |$)", text, re.M):
            if inspect.isclass(cls := pkgutil.resolve_name(path)):
                found.setdefault(cls, []).append(re.findall(r"\w+", parameters))
    return found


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


def test_the_pickles_of_0_5_0_keep_their_marks():
    node, derived, machine, *histories = pickle.loads(WRITTEN_BY_0_5_0)

    assert [*map(marks_of, (node, derived, machine))] == [
        ["name", "data_dir"],
        ["name"],
        ["backend"],
    ]
    assert derived.data_dir == Path("dengine-data/a")
    assert [*map(is_retention, histories)] == [False, True, False]


def test_a_pickle_gets_the_defaults_of_the_fields_that_its_release_lacked():
    checked = set()
    for cls, releases in released_classes().items():
        fields = attrs.fields(cls) if attrs.has(cls) and not issubclass(cls, Exception) else ()
        for parameters in releases if "__slots__" in dir(cls) else ():
            added = [one for one in fields if one.init and one.alias not in parameters]
            if not added or any(one.default is attrs.NOTHING for one in added):
                continue  # the latter is another class of the same name
            loaded = cls.__new__(cls)

            loaded.__setstate__({one.name: "old" for one in fields if one not in added})

            for one in added:
                default = getattr(one.default, "factory", lambda one=one: one.default)()
                assert default == getattr(loaded, one.name, attrs.NOTHING), (cls, one.name)
            checked.add(cls.__name__)

    assert {"BackupSection", "Entry", "NodeConfig", "NodeStatus", "PendingTask"} <= checked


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
    classes = [cls for cls in released_classes() if issubclass(cls, BaseException)]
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

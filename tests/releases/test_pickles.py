"""Pickles that a release wrote, as a queue or a cache keeps them, load as the public classes.

`modules/RELEASE/classes.txt` has a line for each public class: its public name, the name that a
pickle gives it, and its public bases. `pickles/RELEASE.json` has pickles of values and exceptions.

To record a release: python tests/releases/test_pickles.py RELEASE, after `record_names.py`.
"""

import json
import pickle
import sys
from base64 import b64decode, b64encode
from contextlib import suppress
from inspect import getsource
from pathlib import Path
from pkgutil import resolve_name
from typing import get_type_hints

import pytest

from dengine_sm import (
    ApplyResult,
    CommandFailed,
    CustomRejected,
    Entry,
    LogId,
    NodeConfig,
    Outcome,
    Page,
    ReadConsistency,
    UniqueViolation,
    UpgradeRequiredError,
)
from dengine_sm.config import BackupSection, HistorySection
from dengine_sm.contract import SnapshotMetadata
from dengine_sm.kv import CompareAndSwap, Put, state_id
from dengine_sm.snapshots import PublishedSnapshot

HERE = Path(__file__).parent
RELEASES = sorted(file.stem for file in (HERE / "pickles").glob("*.json"))
VALUES = {
    "log id": LogId(2, 7),
    "entry": Entry(index=7, term=2, time_ms=5, elapsed_ms=3, data=b"add", format="sum/2"),
    "result": ApplyResult(7, Outcome.REJECTED, b"no"),
    "page": Page([(1, "chair")], "cursor"),
    "consistency": ReadConsistency.EVENTUAL,
    "commands": [Put(b"key", b"value"), CompareAndSwap(b"key", b"old", b"new")],
    "default configuration": NodeConfig(),
    "sections": [BackupSection("copy", auto_restore=True), HistorySection(max_age_s="2w")],
    "custom rejection": CustomRejected("no", value=b"no"),
    "crash": CommandFailed("KeyError", "shop.py", 7),
    "violation": UniqueViolation("taken", index="email"),
    "upgrade": UpgradeRequiredError("too old", expected="sum/1", observed="sum/2"),
}
FIELDS = "message", "value", "expected", "observed", "error", "file", "line", "index"


def classes_of(release):
    return (HERE / "modules" / release / "classes.txt").read_text().splitlines()


def value_of(key):
    """A key is that of a value, or the name of a class of exceptions."""
    return VALUES[key] if key in VALUES else resolve_name(key)("the reason")


def facts_of(value):
    if isinstance(value, BaseException):
        return type(value), str(value), [getattr(value, name, None) for name in FIELDS]
    return type(value), value


def test_a_pickle_finds_a_public_function_whose_module_has_moved():
    assert pickle.loads(b"cdengine_sm.storage._identity\nstate_id\n.") is state_id


def test_a_class_that_has_moved_still_has_its_type_hints_and_its_source():
    expected = {"metadata": SnapshotMetadata, "directory": Path, "size_bytes": int}

    assert get_type_hints(PublishedSnapshot) == expected
    assert "class PublishedSnapshot" in getsource(PublishedSnapshot)


@pytest.mark.parametrize("name", ["SnapshotError", "SnapshotCorruptionError", "StorageError"])
def test_the_package_snapshots_has_the_errors_of_the_earlier_module(name):
    assert resolve_name(f"dengine_sm.snapshots:{name}") is resolve_name(f"dengine_sm.errors:{name}")


def problem_of(line):
    path, pickled, *bases = line.split()
    module, name = pickled.split(":")
    cls = resolve_name(path)
    try:
        if pickle.loads(f"c{module}\n{name}\n.".encode()) is not cls:
            return f"{path}: {pickled} is another class"
        pickle.dumps(cls)
    except (ImportError, AttributeError, pickle.PicklingError) as exc:
        return f"{path}: {exc}"
    lost = [base for base in bases if resolve_name(base) not in cls.__mro__]
    return f"{path}: is no {lost[0]}" if lost else None


@pytest.mark.parametrize("release", RELEASES)
def test_each_class_keeps_the_name_in_its_pickles_and_its_bases(release):
    from releases.installed import checkable  # not on the path when a release is recorded

    assert [*filter(None, map(problem_of, checkable(classes_of(release))))] == []


@pytest.mark.parametrize("release", RELEASES)
def test_pickled_values_and_exceptions_load(release):
    for key, text in json.loads((HERE / "pickles" / f"{release}.json").read_text()).items():
        value = value_of(key)

        assert facts_of(value) == facts_of(pickle.loads(b64decode(text))), key
        assert facts_of(value) == facts_of(pickle.loads(pickle.dumps(value))), key


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("dengine_sm:LogId dengine_sm._never:LogId", "No module named"),
        ("dengine_sm:LogId dengine_sm.errors:LogIndex", "LogIndex"),
        ("dengine_sm:LogId dengine_sm.contract:Entry", "is another class"),
        ("dengine_sm:LogId dengine_sm.contract:LogId dengine_sm:Entry", "is no dengine_sm:Entry"),
    ],
)
def test_a_break_is_noticed(line, expected):
    assert expected in problem_of(line)


def test_a_function_that_has_moved_is_found():
    loaded = pickle.loads(b"cdengine_sm.application._model.tasks\nrun_tasks\n.")

    assert loaded is resolve_name("dengine_sm.application:run_tasks")


def record(release):
    """Pickle the values, and each exception that takes one message and survives pickling."""
    paths, found = [line.split()[0] for line in classes_of(release)], {}
    for key in [*VALUES, *(one for one in paths if issubclass(resolve_name(one), BaseException))]:
        with suppress(TypeError):
            data = pickle.dumps(value_of(key), 5)
            if facts_of(pickle.loads(data)) == facts_of(value_of(key)):
                found[key] = b64encode(data).decode()
    assert VALUES.keys() <= found.keys()
    with (HERE / "pickles" / f"{release}.json").open("x") as file:
        print(json.dumps(found, indent=0), file=file)


if __name__ == "__main__":
    record(sys.argv[1])

"""`SimpleStateMachine`. The kit also tests it, through the template and the SQL example."""

import asyncio
import dataclasses
import re
import shutil
import sqlite3
import threading
import traceback
from contextlib import ExitStack

import attrs
import pytest

from dengine_sm import (
    Backend,
    Entry,
    LogId,
    NodeBuilder,
    NodeConfig,
    NotRunningError,
    Outcome,
    PluginError,
    QueryError,
    Rejected,
    SimpleStateMachine,
    SnapshotError,
    SnapshotMetadata,
    StorageError,
    Survives,
)
from dengine_sm.config import NodeSection
from dengine_sm.plugins._loader.source import snapshot_into
from dengine_sm.snapshots import checksum_of


class Sum(SimpleStateMachine):
    total = 0

    def apply(self, command):
        if command == b"no":
            raise Rejected("not this one")
        self.total += int(command)
        return self.entry.format.encode()

    def query(self, query):
        return b"%d" % (self.total * int(query or 1))

    def save(self, path):
        path.write_text(str(self.total))

    def load(self, path):
        self.total = int(path.read_text())


class InFile(SimpleStateMachine):
    """Has a thread-bound connection, and goes on writing to the file that it has loaded."""

    def __init__(self):
        self.path = self.directory / "db"
        self.db = sqlite3.connect(self.path, isolation_level=None)
        self.db.execute("CREATE TABLE t (x)")

    def apply(self, command):
        self.db.execute("INSERT INTO t VALUES (?)", [command])

    def query(self, query):
        return b"".join(x for [x] in self.db.execute("SELECT x FROM t"))

    def get(self, key):
        return self.query(key)

    def save(self, path):
        shutil.copy(self.path, path)

    def load(self, path):
        self.db.close()
        self.path, self.db = path, sqlite3.connect(path, isolation_level=None)


class Uncommitted(InFile):
    __slots__ = ("db",)

    def __init__(self):
        self.path = self.directory / "db"
        self.db = sqlite3.connect(self.path)
        self.db.execute("CREATE TABLE t (x)")
        super().apply(b"first ")

    def apply(self, command):
        super().apply(command)
        if command == b"no":
            raise Rejected("too late")


@pytest.fixture
def start(tmp_path_factory):
    def start(base=Sum, **changes):
        machine = type("Mine", (base,), changes)(tmp_path_factory.mktemp("machine"))
        machine.start()
        stack.callback(machine.stop)
        return machine

    with ExitStack() as stack:
        yield start


def apply(machine, *commands):
    numbered = enumerate(commands, machine.last_applied().index + 1)
    return machine.apply_chunk([Entry(at, 1, 0, 0, data) for at, data in numbered])


def node_of(cls, directory):
    return NodeBuilder(NodeConfig(node=NodeSection(data_dir=directory))).state_machine(cls).build()


async def test_each_entry_has_its_result(start):
    results = await apply(machine := start(), b"no", b"", b"5")

    assert [(one.outcome, one.value) for one in results] == [
        (Outcome.REJECTED, b"not this one"),
        (Outcome.APPLIED, None),
        (Outcome.APPLIED, b"Sum/1"),
    ]
    assert (machine.last_applied(), machine.handle_query(b"")) == (LogId(1, 3), b"5")


async def test_only_apply_sees_the_entry(start):
    machine = start(query=lambda self, query: self.entry.data)

    [result] = await machine.apply_chunk([Entry(1, 1, 0, 0, b"5", format="Sum/0")])

    assert result.value == b"Sum/0"
    with pytest.raises(QueryError, match="entry exists only in apply"):
        machine.handle_query(b"")


async def test_half_a_chunk_is_neither_read_nor_saved(start, tmp_path):
    machine = start()

    error, saved = await asyncio.gather(
        apply(machine, b"5", b"five"), snapshot_into(tmp_path, machine), return_exceptions=True
    )

    assert (type(error), error.__notes__) == (ValueError, ["while applying the entry 1:2"])
    assert traceback.extract_tb(error.__traceback__)[-1].line == "self.total += int(command)"
    assert isinstance(saved, NotRunningError)
    with pytest.raises(NotRunningError, match="Mine has failed: ValueError"):
        machine.handle_query(b"")
    machine.start()
    assert (machine.last_applied(), machine.handle_query(b"")) == (LogId.ZERO, b"0")


async def test_stop_iteration_in_apply_does_not_hang(start):
    with pytest.raises(RuntimeError, match="StopIteration"):
        await apply(start(apply=lambda self, command: next(iter(()))), b"1")


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"load": SimpleStateMachine.load}, "load: missing, expected def load(self, path)"),
        ({"apply": asyncio.sleep}, "apply: is async, expected def apply(self, command)"),
        ({"query": lambda self: b""}, "query: takes (self), expected def query(self, query)"),
        ({"survives": Survives.KILL}, "survives: expected none"),
        (
            {"__init__": lambda self: setattr(self, "snapshot_format", "a/1")},
            "snapshot_format: expected a class attribute",
        ),
        ({"loaded_format": ""}, "loaded_format: this class attribute hides the value"),
        ({"directory": None}, "directory: this class attribute hides the value"),
        (
            {"__init__": lambda self: setattr(self, "get", {}.get)},
            "get: is assigned in __init__, expected a method of the class",
        ),
        (
            {"__init__": lambda self: setattr(self, "users", lambda: b"")},
            "users: has the name of a method of the contract",
        ),
        ({"apply": lambda self, command: 5}, "apply: returned int, expected bytes or None"),
        ({"query": lambda self, query: "5"}, "query: returned str, expected bytes"),
        ({"save": lambda self, path: b"5"}, "save: wrote nothing, expected one closed file"),
        ({"save": lambda self, path: path.mkdir()}, "save: wrote ['state/'], expected one"),
        ({"save": lambda self, path: 1 / 0}, "save raised ZeroDivisionError"),
    ],
)
async def test_a_mistake_is_named(start, tmp_path, changes, message):
    with pytest.raises((PluginError, SnapshotError), match=re.escape(f"Mine.{message}")):
        await apply(machine := start(**changes), b"1")
        machine.handle_query(b"")
        await snapshot_into(tmp_path, machine)


async def test_a_cancelled_snapshot_waits_for_save_and_blocks_no_event_loop(start, tmp_path):
    release = threading.Event()
    machine = start(save=lambda self, path: release.wait() and path.touch())
    saving = asyncio.create_task(snapshot_into(tmp_path, machine))
    await asyncio.sleep(0)

    saving.cancel()
    await asyncio.sleep(0)
    meanwhile = saving.done(), machine.last_applied(), machine.len()
    release.set()
    await asyncio.wait([saving])

    assert meanwhile == (False, LogId.ZERO, 0)
    assert saving.cancelled()


async def test_a_failed_load_leaves_the_empty_state(start, tmp_path):
    await apply(source := start(), b"5")
    machine = start(load=lambda self, path: Sum.load(self, path) or 1 / 0)

    with pytest.raises(SnapshotError, match="load raised ZeroDivisionError"):
        await machine.apply_snapshot_from_file(await snapshot_into(tmp_path, source), tmp_path)

    assert (machine.last_applied(), machine.handle_query(b"")) == (LogId.ZERO, b"0")


async def test_a_load_that_returns_the_state_is_refused(start, tmp_path):
    machine = start(load=lambda self, path: int(path.read_text()))

    with pytest.raises(SnapshotError, match="load: returned int, expected None"):
        await machine.apply_snapshot_from_file(await snapshot_into(tmp_path, start()), tmp_path)


async def test_a_container_of_the_class_is_copied_at_each_start(start):
    class Seen(Sum):
        def apply(self, command):
            self.seen["all"].append(command)

        def query(self, query):
            return b"".join(self.seen["all"])

    shared = {"all": []}
    machine = start(Seen, seen=shared)

    await apply(machine, b"a")
    await machine.reset()
    await apply(machine, b"b")

    assert (machine.handle_query(b""), shared) == (b"b", {"all": []})


def test_init_gets_the_directory_only_if_it_asks(start):
    fields = dataclasses.make_dataclass("Fields", [("total", int, 7)], bases=(Sum,))
    got = []
    required = start(__init__=lambda self, path: got.append(path))
    named = start(__init__=lambda self, directory=None: got.append(directory))

    assert start(fields).handle_query(b"") == b"7"
    assert got == [required.directory, named.directory]


def test_a_call_without_a_directory_points_to_connect():
    with pytest.raises(AttributeError, match=r"needs a directory.*connect\(InFile, directory\)"):
        InFile()


@pytest.mark.parametrize("method", ["__init__", "load"])
async def test_a_database_outside_the_directory_is_refused(start, tmp_path, method):
    def open_fixed(self, path):
        self.db = sqlite3.connect(tmp_path / "fixed")
        self.db.row_factory, self.db.text_factory = lambda cursor, row: {}, bytes

    metadata = await snapshot_into(tmp_path, start())

    with pytest.raises((PluginError, SnapshotError), match=r"Mine\.db: has opened .*fixed"):
        await start(**{method: open_fixed}).apply_snapshot_from_file(metadata, tmp_path)


async def test_a_connection_may_be_closed_or_have_an_authorizer(start):
    def init(self):
        self.closed, self.db = sqlite3.connect(":memory:"), sqlite3.connect(":memory:")
        self.closed.close()
        self.db.set_authorizer(lambda *_: sqlite3.SQLITE_DENY)

    machine = start(__init__=init, query=lambda self, query: self.db.execute("SELECT 1"))

    assert (await apply(machine, b"5"))[0].succeeded
    with pytest.raises(QueryError, match="not authorized"):
        machine.handle_query(b"")


async def test_each_command_is_a_transaction(start, tmp_path):
    source = start(Uncommitted, query=lambda self, query: self.apply(query) or b"")
    await apply(source, b"no", b"a", b"no")
    source.handle_query(b"stray")
    await apply(source, b"b")

    metadata = await snapshot_into(tmp_path, source)
    await (machine := start(InFile)).apply_snapshot_from_file(metadata, tmp_path)

    assert machine.handle_query(b"") == b"first ab"


async def test_only_the_file_with_the_checksum_is_loaded(start, tmp_path):
    (tmp_path / "total").write_text("100")
    metadata = SnapshotMetadata(LogId(1, 1), checksum_of(tmp_path))
    (tmp_path / "state").write_text("7")

    await (machine := start()).apply_snapshot_from_file(metadata, tmp_path)
    (tmp_path / "total").write_text("900")

    assert machine.handle_query(b"") == b"100"
    with pytest.raises(SnapshotError, match="checksum"):
        await start().apply_snapshot_from_file(metadata, tmp_path)


async def test_a_start_ignores_what_a_kill_has_left_and_keeps_other_files(start, tmp_path):
    await apply(killed := start(InFile), b"a")
    shutil.copytree(killed.directory.parents[1], tmp_path, dirs_exist_ok=True)
    (tmp_path / "mine").touch()

    (machine := InFile(tmp_path)).start()
    observed = machine.handle_query(b"")
    machine.stop()

    assert (observed, [*tmp_path.iterdir()]) == (b"", [tmp_path / "mine"])


def test_init_gets_the_options_of_a_backend(tmp_path):
    class Offset(Sum):
        def __init__(self, directory, options):
            super().__init__(directory)
            self.total = options.first

    options = attrs.make_class("Options", ["first"])
    machine = Backend("offset", Offset, options=options).create(tmp_path, options(7))

    machine.start()
    assert machine.handle_query(b"") == b"7"
    machine.stop()


async def test_a_state_in_files_has_each_command_once_after_kills(tmp_path):
    for number, command in enumerate([b"a", b"b", b"c"]):
        async with node_of(InFile, tmp_path / str(number)) as node:
            await node.propose(command)
            if not number:
                await node.take_snapshot()
            shutil.copytree(tmp_path / str(number), tmp_path / str(number + 1))
            observed = await node.query_bytes(b""), await node.read(b"key")

    assert observed == (b"abc", b"abc")
    assert [*(tmp_path / "3").glob("snapshots/*/state")]


async def test_a_class_without_a_version_gets_a_second_one(tmp_path):
    class InCents(Sum):
        snapshot_format, readable_formats = "Sum/2", ("Sum/1",)

        def load(self, path):
            self.total = int(path.read_text()) * (100 if self.loaded_format == "Sum/1" else 1)

    for cls, expected in [(Sum, b"5"), (InCents, b"505"), (InCents, b"510")]:
        async with node_of(cls, tmp_path) as node:
            assert (await node.propose(b"5")).value.decode() == cls.snapshot_format
            assert await node.query_bytes(b"") == expected


async def test_a_node_stops_with_the_error_of_apply(tmp_path, caplog):
    await (node := node_of(Sum, tmp_path)).start()

    await asyncio.gather(node.propose(b"five"), node.wait_stopped(), return_exceptions=True)

    assert "self.total += int(command)" in caplog.text
    assert "while applying the entry" in caplog.text


async def test_a_node_rebuilds_the_state_after_a_storage_error(tmp_path):
    errors = [StorageError("No space left on device", path=tmp_path)]

    class Failing(Sum):
        def apply(self, command):
            super().apply(command)
            if command == b"7" and errors:
                raise errors.pop()

    async with node_of(Failing, tmp_path) as node:
        await node.propose(b"5")
        await asyncio.gather(node.propose(b"7"), return_exceptions=True)

        assert (await node.query_bytes(b""), errors) == (b"12", [])

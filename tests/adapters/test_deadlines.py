"""`next_deadline` and `on_deadline` on one node, and in a unit test."""

import json
import logging
import math
import shutil
import sqlite3
from contextlib import closing

import pytest
from support.applications import builder
from support.cli import cli, cli_async
from support.leases import AddsExpiry, Leases, OnWallClock, Stuck
from support.polling import until_async

from dengine_sm import (
    Entry,
    ManualClock,
    PluginError,
    Rejected,
    SnapshotError,
    connect,
    pass_time,
)
from dengine_sm._base.reporting.log_once import warn_once
from dengine_sm.errors import StorageFormatError


@pytest.fixture(autouse=True)
def _forget_warnings():
    warn_once.cache_clear()


def node_at(clock, cls, directory):
    return builder(cls, directory).clock(clock).build()


async def expired_on(node):
    return json.loads(await node.query_bytes(b"expired"))


async def take_lease(node):
    """Take a lease of 30 s; the node's timer falls asleep before the test moves the clock."""
    await node.propose(b"take a 30000")
    await until_async(lambda: node._core.progress.timer_ms < math.inf)


def variant(**members):
    return type("Variant", (Leases,), members)


class Plain:
    """Has no base class, and so no clock."""

    snapshot_format = "plain/1"
    due_ms = None

    def apply(self, command):
        self.due_ms = int(command)

    def next_deadline(self):
        return self.due_ms

    def on_deadline(self):
        self.due_ms = None

    def query(self, query):
        return json.dumps(self.due_ms).encode()

    def save(self, path):
        path.write_bytes(self.query(b""))

    def load(self, path):
        self.due_ms = json.loads(path.read_text())


# On a node


def test_a_watch_and_a_local_query_see_the_change(tmp_path):
    with (
        connect(Leases, tmp_path, local_queries=True) as leases,
        leases.serve(),
        closing(leases.watch(b"expired")) as answers,
    ):
        assert next(answers) == leases.query(b"expired") == b"[]"

        leases.execute(b"take a 20")

        assert b'"a"' in next(answers)
        assert b'"a"' in leases.query(b"expired")


async def test_a_deadline_precedes_the_command_of_its_entry(tmp_path):
    async with node_at(clock := ManualClock(), Leases, tmp_path) as node:
        await take_lease(node)
        clock.advance(29.999)
        early = await node.propose(b"take a 30000")
        clock.advance(0.001)
        on_time = await node.propose(b"take a 30000")

        assert (early.succeeded, on_time.succeeded) == (False, True)
        assert await expired_on(node) == [["a", on_time.index]]


async def test_an_entry_of_a_session_without_a_command_reaches_a_deadline(tmp_path):
    async with node_at(clock := ManualClock(), Leases, tmp_path) as node:
        await take_lease(node)
        clock.advance(30)

        session = await node.open_session()
        again = await session.propose(b"take a 30000")

        assert await expired_on(node) == [["a", 2]]
        assert (again.index, again.succeeded) == (3, True)


async def test_a_rejection_rolls_back_only_its_command(tmp_path):
    class InSqlite(Leases):
        def __init__(self):
            super().__init__()
            self.db = sqlite3.connect(":memory:")
            self.db.execute("CREATE TABLE events (name)")

        def apply(self, command):
            self.db.execute("INSERT INTO events VALUES (?)", [command.decode()])
            return super().apply(command)

        def expire(self, name):
            super().expire(name)
            self.db.execute("INSERT INTO events VALUES ('expiry')")

        def query(self, query):
            return json.dumps(
                [name for (name,) in self.db.execute("SELECT * FROM events")]
            ).encode()

    async with node_at(clock := ManualClock(), InSqlite, tmp_path) as node:
        await take_lease(node)
        clock.advance(30)
        await node.propose(b"wrong")

        assert json.loads(await node.query_bytes(b"")) == ["take a 30000", "expiry"]


async def test_a_deadline_outlasts_a_restart_from_a_snapshot(tmp_path):
    async with node_at(clock := ManualClock(), Leases, tmp_path) as node:
        await take_lease(node)
        clock.advance(29.99)

    async with builder(Leases, tmp_path).build() as node:
        await until_async(lambda: node.last_applied.index == 3)
        assert await expired_on(node) == [["a", 3]]


async def test_a_snapshot_that_loses_what_on_deadline_has_changed_is_discarded(tmp_path):
    def load(self, path):
        self.held, _ = json.loads(path.read_text())

    async with node_at(clock := ManualClock(), variant(load=load), tmp_path) as node:
        await take_lease(node)
        await node.query_bytes(b"")
        clock.advance(30)
        await node.tick()

        with pytest.raises(SnapshotError, match=r"self\.expired has changed"):
            await node.take_snapshot()


@pytest.mark.slow
async def test_the_tools_treat_an_expiry_as_they_treat_a_command(tmp_path):
    data = tmp_path / "data"
    async with node_at(clock := ManualClock(), Leases, tmp_path / "running") as node:
        await take_lease(node)
        clock.advance(30)
        await node.tick()
        await node.propose(b"take b 30000")
        shutil.copytree(tmp_path / "running", data)

    commands = await cli_async("history", "--target", data)
    history = await cli_async("history", "--target", data, "--all")
    await cli_async("verify", "--target", data, "--replay", "--machine", "support.leases:Leases")
    for index in 1, 2:
        await cli_async("restore", data, "--until", index, "--target", tmp_path / str(index))

    assert "(time passes)" not in commands.stdout
    assert "(time passes)" in history.stdout.splitlines()[2]
    async with node_at(clock, Leases, tmp_path / "2") as node:
        assert await expired_on(node) == [["a", 2]]
    async with node_at(clock, Leases, tmp_path / "1") as node:
        assert await expired_on(node) == []
        clock.advance(30)
        await node.tick()
        assert len(await expired_on(node)) == 1


async def test_a_new_version_replays_a_deadline_only_with_the_old_rules(tmp_path):
    async with node_at(clock := ManualClock(), Leases, tmp_path / "running") as node:
        await take_lease(node)
        await node.take_snapshot()
        clock.advance(30)
        await node.tick()
        shutil.copytree(tmp_path / "running", tmp_path / "killed")

    formats = {"snapshot_format": "leases/2", "readable_formats": ("leases/1",)}
    with pytest.raises(StorageFormatError, match=r"from log index 2 on.*lacks the rules"):
        await node_at(clock, variant(**formats), tmp_path / "killed").start()

    with_rules = variant(**formats, same_commands_as=("leases/1",))
    async with node_at(clock, with_rules, tmp_path / "killed") as node:
        assert await expired_on(node) == [["a", 2]]


# Mistakes


@pytest.mark.parametrize(
    ("cls", "warning"),
    [(Stuck, "has left next_deadline() due"), (OnWallClock, "a wall-clock time")],
)
async def test_a_deadline_that_cannot_work_is_logged_once(tmp_path, caplog, cls, warning):
    async with node_at(clock := ManualClock(), cls, tmp_path) as node:
        await take_lease(node)
        clock.advance(30)
        await node.tick()
        await node.tick()

        assert node.last_applied.index == 3

    assert caplog.text.count(warning) == 1


@pytest.mark.parametrize("result", [1.5, True, "soon"])
async def test_a_deadline_of_another_type_is_an_error(tmp_path, result):
    cls = variant(next_deadline=lambda self: result if self.held else None)
    (machine := cls(tmp_path)).start()

    with pytest.raises(PluginError, match=f"next_deadline: returned {type(result).__name__}, exp"):
        await machine.apply_chunk([Entry(1, 1, 0, 0, b"take a 1")])
    machine.stop()


async def test_next_deadline_gets_no_entry(tmp_path):
    cls = variant(next_deadline=lambda self: self.entry.elapsed_ms if self.held else None)
    (machine := cls(tmp_path)).start()

    with pytest.raises(AttributeError, match="exists only in apply and on_deadline"):
        await machine.apply_chunk([Entry(1, 1, 0, 0, b"take a 1")])
    machine.stop()


@pytest.mark.parametrize("error", [KeyError("a"), Rejected("no")])
async def test_an_exception_in_on_deadline_stops_the_node_until_it_is_fixed(
    tmp_path, caplog, error
):
    def expire(self, name):
        raise error

    node = node_at(ManualClock(), variant(snapshot_format="leases/1", expire=expire), tmp_path)
    await node.start()
    await node.propose(b"take a 0")
    with pytest.raises(KeyError if type(error) is KeyError else PluginError):
        await node.wait_stopped()

    [report] = [one.getMessage() for one in caplog.records if one.levelno == logging.ERROR]
    assert "while handling a deadline at the entry at log index 2" in report
    assert "Fix on_deadline or next_deadline" in report
    async with node_at(ManualClock(), Leases, tmp_path) as node:
        assert await expired_on(node) == [["a", 2]]


async def _async(self):
    pass


@pytest.mark.parametrize(
    ("members", "finding"),
    [
        ({"on_deadline": _async}, "on_deadline: is async"),
        ({"on_deadline": lambda self: (yield)}, "on_deadline: is a generator"),
        ({"on_deadline": lambda self, now: None}, r"on_deadline: takes \(self, now\)"),
        ({"next_deadline": property(lambda self: 1)}, "next_deadline: is no method"),
    ],
)
def test_a_class_that_could_not_be_woken_is_refused(tmp_path, members, finding):
    with pytest.raises(PluginError, match=finding):
        builder(variant(**members), tmp_path).build()


def test_a_plain_class_with_both_methods_is_refused(tmp_path):
    with pytest.raises(PluginError, match="only a subclass of SimpleStateMachine is woken"):
        builder(Plain, tmp_path).build()


@pytest.mark.parametrize(
    "members", [{"next_deadline": None}, {"on_deadline": lambda self, now: 1 / 0}]
)
def test_a_plain_class_keeps_methods_that_are_not_for_the_node(tmp_path, members):
    with connect(type("Own", (Plain,), members), tmp_path) as plain, plain.serve():
        plain.execute(b"0")
        plain.execute(b"0")

        assert plain.query(b"") == b"0"


def _assign_callback(self):
    Leases.__init__(self)
    self.on_deadline = lambda: 1 / 0


@pytest.mark.parametrize(
    "own",
    [
        {"advance": lambda self: 1 / 0},
        {"on_deadline": lambda self: 1 / 0},
        {"on_deadline": lambda self, job: 1 / 0},
        {"__init__": _assign_callback},
    ],
)
def test_a_method_of_the_author_is_left_alone(tmp_path, own):
    members = {"next_deadline": None, "on_deadline": None} | own

    with connect(variant(**members), tmp_path) as leases, leases.serve():
        assert leases.execute(b"take a 0") == b"1"
        assert leases.execute(b"take b 0") == b"2"


def test_check_names_a_lone_method(monkeypatch, tmp_path):
    (tmp_path / "lone.py").write_text(
        "from support.leases import Leases\n"
        "class Lone(Leases):\n    on_deadline = None\n"
        "class Handler(Leases):\n    next_deadline = None\n"
    )
    monkeypatch.syspath_prepend(tmp_path)

    assert "Lone has next_deadline but no on_deadline" in cli("check", "lone:Lone").stderr
    assert "Handler has on_deadline but no next_deadline" in cli("check", "lone:Handler").stderr
    assert cli("check", "support.leases:Leases").stderr == ""


# In a unit test


def holding(cls, *leases):
    machine = cls()
    pass_time(machine, 0)
    for lease in leases:
        machine.apply(f"take {lease}".encode())
    return machine


def test_pass_time_stops_at_each_deadline():
    leases = holding(Leases, "a 10", "b 20", "c 20", "d 31")

    pass_time(leases, 30)

    assert leases.expired == [["a", 2], ["b", 3], ["c", 3]]
    assert (leases.entry.index, leases.entry.elapsed_ms) == (4, 30)


def test_pass_time_lets_a_deadline_stay_due_under_an_earlier_format():
    leases = holding(AddsExpiry, "a 10")
    leases.entry = Entry(5, 1, 0, 0, b"", format="leases/1")

    pass_time(leases, 50)

    assert (leases.expired, leases.entry.elapsed_ms, leases.entry.format) == ([], 50, "leases/1")


@pytest.mark.parametrize(
    ("cls", "finding"), [(Stuck, r"has left next_deadline\(\) due"), (OnWallClock, "wall-clock")]
)
def test_pass_time_raises_for_a_deadline_that_cannot_work(cls, finding):
    leases = holding(cls, "a 10")

    with pytest.raises(PluginError, match=finding):
        pass_time(leases, 10)


@pytest.mark.parametrize(
    ("machine", "ms", "error", "text"),
    [
        (Leases(), 0.5, TypeError, "expected an int"),
        (Leases(), -1, ValueError, "never goes back"),
        (Leases, 1, TypeError, "that no node runs"),
        (Plain(), 1, TypeError, "expected a SimpleStateMachine"),
    ],
)
def test_pass_time_refuses_wrong_arguments(machine, ms, error, text):
    with pytest.raises(error, match=text):
        pass_time(machine, ms)

"""`next_deadline` and `on_deadline` on one node, and in a unit test."""

import functools
import json
import logging
import math
import shutil
import sqlite3
from contextlib import closing
from decimal import Decimal
from fractions import Fraction

import pytest
from support.applications import builder
from support.cli import cli_async
from support.leases import AddsExpiry, Leases, OnWallClock, Stuck
from support.polling import until_async
from support.wallets import Wallet

from dengine_sm import (
    Entry,
    ManualClock,
    PluginError,
    Rejected,
    SimpleStateMachine,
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


# Numbers

WRONG_RESULTS = [
    (True, "bool"),
    ("soon", "str"),
    (1j, "complex"),
    (math.nan, "NaN"),
    (Decimal("sNaN"), "NaN"),
]
PAST = [-1, -0.5, -(10**400), -math.inf, Decimal("-1e999999"), Fraction(-(10**400))]
NEVER = [math.inf, 10**400, 1e300, Decimal("Infinity"), Decimal("1e999999")]


def returning(result):
    """Return a class whose deadline is `result` while a lease is held."""
    return variant(
        next_deadline=lambda self: result if self.held else None,
        on_deadline=lambda self: self.expire("a"),
    )


def whole_returning(result):
    """Return a class with the whole contract, whose deadline is `result` after one entry."""

    class Timed(Wallet):
        def next_deadline(self):
            return result if self.last_applied().index == 1 else None

    return Timed


@pytest.mark.parametrize("result", [10, 9.001, 10.0, Decimal("9.5"), Fraction(19, 2)])
async def test_a_deadline_is_rounded_up(tmp_path, result):
    cls = returning(result)
    (machine := cls(tmp_path)).start()
    leases = holding(cls, "a 1")

    entries = [Entry(1, 1, 0, 0, b"take a 1"), Entry(2, 1, 9, 9, b""), Entry(3, 1, 10, 10, b"")]
    await machine.apply_chunk(entries)
    pass_time(leases, 9)
    pass_time(leases, 1)

    assert json.loads(machine.handle_query(b"expired")) == leases.expired == [["a", 3]]
    machine.stop()


@pytest.mark.parametrize("result", PAST, ids=range(len(PAST)))
async def test_a_deadline_in_the_past_is_due(tmp_path, result):
    leases = holding(returning(result), "a 1")
    pass_time(leases, 0)

    assert leases.expired == [["a", 2]]
    for cls, command in (returning(result), b"take a 1"), (whole_returning(result), b"1"):
        async with node_at(ManualClock(), cls, tmp_path / cls.__name__) as node:
            await node.propose(command)
            await until_async(lambda: node.last_applied.index == 2)


@pytest.mark.parametrize("result", NEVER, ids=range(len(NEVER)))
async def test_an_endless_deadline_never_comes(tmp_path, result):
    leases = holding(returning(result), "a 1")
    pass_time(leases, 10**15)

    assert leases.expired == []
    for cls, command in (returning(result), b"take a 1"), (whole_returning(result), b"1"):
        async with node_at(ManualClock(), cls, tmp_path / cls.__name__) as node:
            await node.propose(command)
        assert node.last_applied.index == 1  # a stop appends an entry if a deadline may come


# Which classes are woken


async def _async(self):
    pass


def _wrapped(method):
    return functools.wraps(method)(lambda *args, **kwargs: method(*args, **kwargs))


class _Bound:
    """A decorator that is only a descriptor."""

    def __init__(self, method):
        self.method = method

    def __get__(self, machine, cls):
        return self.method.__get__(machine, cls)


FORMS = {
    "plain": lambda method: method,
    "wrapped": _wrapped,
    "descriptor": _Bound,
    "default": lambda method: lambda self, unused=1, *more: method(self),
    "partial": lambda method: functools.partialmethod(lambda self, _: method(self), 1),
}
WITHOUT_ARGUMENTS = {
    **{name: form(lambda self: None) for name, form in FORMS.items()},
    "static": staticmethod(lambda: None),
    "class": classmethod(lambda cls: None),
    "cached": functools.cache(lambda self: None),
    "async": _async,
}
BOTH = "next_deadline", "on_deadline"


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
def test_a_method_of_any_form_is_called(form):
    leases = holding(variant(**{name: form(vars(Leases)[name]) for name in BOTH}), "a 10")

    pass_time(leases, 10)

    assert leases.expired == [["a", 2]]


@pytest.mark.parametrize("name", BOTH)
@pytest.mark.parametrize("method", WITHOUT_ARGUMENTS.values(), ids=WITHOUT_ARGUMENTS)
def test_a_lone_method_is_refused(tmp_path, name, method):
    base = variant(**dict.fromkeys(BOTH) | {name: method})
    cls = type("Heir", (base,), {})

    with pytest.raises(PluginError, match=rf"Heir\.{name}: the class has no method"):
        builder(cls, tmp_path).build()
    with pytest.raises(PluginError, match=f"rename the method {name}. Otherwise add def"):
        pass_time(cls(), 0)


@pytest.mark.parametrize(("method", "data"), [BOTH, BOTH[::-1]])
@pytest.mark.parametrize("value", [None, 5, property(lambda self: 5), dict])
def test_a_refusal_advises_to_rename_only_the_method(tmp_path, method, data, value):
    with pytest.raises(PluginError) as refused:
        variant(**{data: value})(tmp_path)

    (finding,) = refused.value.findings
    assert finding.count("rename") == finding.count(f"rename the method {method}.") == 1


async def test_a_new_version_adds_the_method_and_keeps_its_data_of_that_name(tmp_path):
    class Lock(SimpleStateMachine):
        snapshot_format = "lock/1"

        def __init__(self):
            self.next_deadline = None

        def apply(self, command):
            self.next_deadline = self.entry.elapsed_ms + int(command)

        def query(self, query):
            return json.dumps(vars(self)).encode()

        def save(self, path):
            path.write_bytes(self.query(b""))

        def load(self, path):
            vars(self).update(json.loads(path.read_text()))

    class WokenLock(Lock):
        snapshot_format = "lock/2"
        readable_formats = same_commands_as = ("lock/1",)

        def next_deadline(self):
            return self.next_deadline

        def on_deadline(self):
            if self.entry.format != "lock/1":
                self.next_deadline = None

    async with node_at(clock := ManualClock(), Lock, tmp_path) as node:
        await node.propose(b"30000")

    async with node_at(clock, WokenLock, tmp_path) as node:
        before = json.loads(await node.query_bytes(b""))
        clock.advance(31)
        await node.tick()
        after = json.loads(await node.query_bytes(b""))

    assert before["next_deadline"] >= 30_000
    assert after == {"next_deadline": None}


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


@pytest.mark.parametrize(("result", "observed"), WRONG_RESULTS)
async def test_a_deadline_that_is_no_number_is_an_error(tmp_path, result, observed):
    cls = returning(result)
    (machine := cls(tmp_path)).start()

    with pytest.raises(PluginError, match=f"Variant.next_deadline: returned {observed}, exp"):
        await machine.apply_chunk([Entry(1, 1, 0, 0, b"take a 1")])
    with pytest.raises(PluginError, match=f"Variant.next_deadline: returned {observed}, exp"):
        pass_time(holding(cls, "a 1"), 0)
    machine.stop()


@pytest.mark.parametrize(("result", "observed"), WRONG_RESULTS)
async def test_such_a_deadline_stops_a_machine_with_the_whole_contract(tmp_path, result, observed):
    cls = whole_returning(result)
    node = node_at(ManualClock(), cls, tmp_path)
    await node.start()
    await node.propose(b"1")

    with pytest.raises(PluginError, match=f"Timed.next_deadline: returned {observed}, exp"):
        await node.wait_stopped()

    cls.next_deadline = lambda self: None
    async with node_at(ManualClock(), cls, tmp_path) as node:
        assert node.last_applied.index == 1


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


@pytest.mark.parametrize(
    ("members", "finding"),
    [
        ({"on_deadline": _async}, "on_deadline: is async"),
        ({"on_deadline": lambda self: (yield)}, "on_deadline: is a generator"),
        ({"on_deadline": lambda self, now: None}, r"on_deadline: takes \(self, now\)"),
        ({"next_deadline": staticmethod(lambda now: 1)}, r"next_deadline: takes \(now\)"),
        ({"next_deadline": lambda: 1}, r"next_deadline: takes \(\)"),
        (dict.fromkeys(BOTH, lambda self, now: None), "takes.*rename both methods"),
        (
            {"next_deadline": property(lambda self: 1), "on_deadline": lambda self, now: None},
            "next_deadline: is no method.*rename the method on_deadline",
        ),
    ],
)
def test_a_class_that_could_not_be_woken_is_refused(tmp_path, members, finding):
    with pytest.raises(PluginError, match=finding):
        builder(variant(**members), tmp_path).build()


@pytest.mark.parametrize("members", [{}, {"next_deadline": None}, {"on_deadline": None}])
def test_a_plain_class_with_such_a_method_is_refused(tmp_path, members):
    with pytest.raises(PluginError, match="only a subclass of SimpleStateMachine is woken"):
        builder(type("Own", (Plain,), members), tmp_path).build()


@pytest.mark.parametrize("member", [None, property(lambda self: 1), lambda self, now: 1 / 0])
def test_a_plain_class_keeps_members_that_are_not_for_the_node(tmp_path, member):
    members = dict.fromkeys(BOTH, member)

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
        {"next_deadline": lambda self, job: 1 / 0},
        {"next_deadline": property(lambda self: 1 / 0)},
        {"on_deadline": lambda self, job: 1 / 0},
        {"__init__": _assign_callback},
    ],
)
def test_a_method_of_the_author_is_left_alone(tmp_path, own):
    members = {"next_deadline": None, "on_deadline": None} | own

    with connect(variant(**members), tmp_path) as leases, leases.serve():
        assert leases.execute(b"take a 0") == b"1"
        assert leases.execute(b"take b 0") == b"2"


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


def test_pass_time_commits_what_on_deadline_has_changed():
    class InSqlite(Leases):
        def expire(self, name):
            super().expire(name)
            self.db.execute("INSERT INTO expiries VALUES (?)", [name])

    leases = holding(InSqlite, "a 10")
    with closing(sqlite3.connect(":memory:")) as leases.db:
        leases.db.execute("CREATE TABLE expiries (name)")
        pass_time(leases, 10)
        leases.db.rollback()

        assert leases.db.execute("SELECT * FROM expiries").fetchall() == [("a",)]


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

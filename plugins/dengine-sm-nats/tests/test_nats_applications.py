"""Applications on a shared log: turns, large effects, unknown outcomes and schema changes."""

from __future__ import annotations

import asyncio
import itertools
import threading
import time
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import timedelta

import attrs
import pytest
from dengine_sm_nats.servers import InDoubtError
from nats_machinery import Servers
from support.polling import until_async
from support.site import site

from dengine_sm import Machine, NodeBuilder, Rejected, UniqueViolation, command, every, query
from dengine_sm.application import SchemaError
from dengine_sm.application._deploy import service_offer
from dengine_sm.application._model import schema_agreement
from dengine_sm.application._runtime import write_lease
from dengine_sm.client import Client
from dengine_sm.config import StateMachineSection
from dengine_sm.errors import CommitLogError, NotRunningError, ProposalOutcomeUnknown
from dengine_sm.log._appender import Appender
from dengine_sm.server import NodeServer

SMALL_PAYLOAD = 64 << 10
evaluated: list[str] = []
released = threading.Event()


class Notes(Machine):
    lines: list[str]

    @command
    def add(self, line: str, takes_s: float = 0.0) -> int:
        evaluated.append(line)
        time.sleep(takes_s)
        self.lines.append(line)
        return len(self.lines)

    @command
    def fill(self, count: int) -> None:
        self.lines.extend(f"{number:1000}" for number in range(count))

    @command
    def add_soon(self, count: int, takes_s: float) -> None:
        for number in range(count):
            self.call_later(timedelta(0), Notes.add, str(number), takes_s)

    @command
    def hang_soon(self) -> None:
        self.call_later(timedelta(0), Notes.hang)

    @command
    def hang(self) -> None:
        evaluated.append("hang")
        released.wait()
        self.lines.append("late")

    @query
    def all(self) -> tuple[str, ...]:
        return tuple(self.lines)


class Edited(Machine, data_name="Notes"):
    lines: list[str]
    title: str = "untitled"

    @command
    def add(self, line: str, takes_s: float = 0.0) -> int:
        self.lines.append(f"{self.title}: {line}")
        return len(self.lines)

    @command
    def name(self, title: str) -> None:
        self.title = title

    @query
    def all(self) -> tuple[str, ...]:
        return tuple(self.lines)


class Second(Notes, version=2):
    lines: list[bytes]

    @staticmethod
    def convert_lines(line: str) -> bytes:
        return line.encode()

    @command
    def add(self, line: str, takes_s: float = 0.0) -> int:
        self.lines.append(line.encode())
        return len(self.lines)

    @command
    def erase(self) -> None:
        self.lines.clear()

    @query
    def all(self) -> tuple[str, ...]:
        return tuple(line.hex() for line in self.lines)


@pytest.fixture(autouse=True)
def _forget_evaluations():
    evaluated.clear()
    released.clear()
    yield
    released.set()


@asynccontextmanager
async def cluster(servers, directory):
    """Yield a function that starts a node, in place of the one of that name."""
    nodes = {}
    async with AsyncExitStack() as stack:

        async def start(name, machine=Notes, backend="file"):
            if name in nodes:
                await nodes[name].stop()
            config = servers.config(directory, name)
            config = attrs.evolve(config, state_machine=StateMachineSection(backend))
            nodes[name] = NodeBuilder(config).state_machine(machine).build()
            return await stack.enter_async_context(nodes[name])

        yield start


@pytest.fixture
async def start(server, tmp_path):
    async with cluster(server, tmp_path) as start:
        yield start


@pytest.fixture
async def start_with_small_payload(tmp_path):
    servers = Servers(tmp_path / "server", 1)
    [config] = servers.configs
    config.write_text(config.read_text().replace("8MB", str(SMALL_PAYLOAD)))
    with servers:
        async with cluster(servers, tmp_path) as start:
            yield start


@asynccontextmanager
async def writing(node):
    """Keep a node busy with commands that need no time."""
    is_wanted = True

    async def write():
        while is_wanted:
            await node.execute(Notes.add, "quick")

    task = asyncio.create_task(write())
    try:
        yield
    finally:
        is_wanted = False
        await task


@pytest.mark.slow
async def test_a_slow_command_keeps_its_turn_among_quick_ones(start):
    slow, quick = await start("slow"), await start("quick")

    async with writing(quick), asyncio.timeout(60):
        await slow.execute(Notes.add, "slow", 1.5 * write_lease.SILENT_S)

    assert (await quick.query(Notes.all)).count("slow") == 1


@pytest.mark.slow
async def test_a_command_that_outlasts_the_longest_turn_fails_alone(start, monkeypatch):
    monkeypatch.setattr(write_lease, "LONGEST_S", 0.3)
    slow, quick = await start("slow"), await start("quick")

    async with writing(quick):
        hanging = asyncio.create_task(slow.execute(Notes.hang))
        await until_async(lambda: "hang" in evaluated)
        await asyncio.sleep(write_lease.LONGEST_S)  # it must run at least so long
        await quick.execute(Notes.add, "quick")  # and lose against this one
        released.set()
        with pytest.raises(CommitLogError, match="longer than a write lease may last"):
            await hanging

    await slow.execute(Notes.add, "next")
    assert {*await quick.query(Notes.all)} == {"quick", "next"}


@pytest.mark.slow
async def test_an_effect_beyond_the_largest_message_commits_whole(start_with_small_payload):
    large, quick = await start_with_small_payload("large"), await start_with_small_payload("quick")

    async with writing(quick):
        await large.execute(Notes.fill, 500)

    lines = await quick.query(Notes.all)
    first = lines.index(f"{0:1000}")
    assert [*map(int, lines[first : first + 500])] == [*range(500)]
    assert {*lines[:first], *lines[first + 500 :]} <= {"quick"}


@pytest.mark.slow
async def test_the_parts_of_a_node_that_died_change_nothing(start_with_small_payload, monkeypatch):
    start = start_with_small_payload
    dying, other = await start("dying"), await start("other", backend="sqlite")
    await start("third")  # or the snapshot waits for the checksum of the dead node
    store, parts = Appender._store, itertools.count()

    async def die_after_two(appender, *record):
        if appender is dying._core.log._appender and next(parts) == 2:
            raise SystemError("killed")
        return await store(appender, *record)

    monkeypatch.setattr(Appender, "_store", die_after_two)
    with pytest.raises((CommitLogError, ProposalOutcomeUnknown, NotRunningError)):
        await dying.execute(Notes.fill, 500)
    await other.take_snapshot()  # with the parts, and the turn of the dead node
    late = await start("late")
    await late.execute(Notes.fill, 200)

    nodes = [late, other, await start("dying")]
    for node in nodes:
        assert [*map(int, await node.query(Notes.all))] == [*range(200)]
    assert len({(await node.take_snapshot()).checksum for node in nodes}) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lands", "expected"), [("before", ("doubt", "next")), ("after", ("next",))]
)
async def test_an_unknown_outcome_is_not_evaluated_again(start, monkeypatch, lands, expected):
    node, other = await start("node"), await start("other")
    store, held = Appender._store, []

    async def lose_the_answer(appender, *record):
        if b"doubt" in record[-1]:
            held.append(record)
            raise InDoubtError("no answer")
        if held and lands == "before":  # the next command has been evaluated without it
            await store(appender, *held.pop())
        position = await store(appender, *record)
        if held:
            await store(appender, *held.pop())
        return position

    monkeypatch.setattr(Appender, "_store", lose_the_answer)
    with pytest.raises(ProposalOutcomeUnknown):
        await node.execute(Notes.add, "doubt")
    await node.execute(Notes.add, "next")
    await node.execute(Notes.fill, 0)

    assert expected == await other.query(Notes.all)
    assert evaluated.count("doubt") == 1


@pytest.mark.slow
async def test_a_new_field_takes_effect_while_older_code_runs(start):
    await start("a")
    old = await start("b")
    new = await start("a", Edited)

    await new.execute(Edited.add, "one")
    await old.execute(Notes.add, "two")
    await new.execute(Edited.name, "named")
    last = await start("b", Edited, "sqlite")
    await last.execute(Edited.add, "three")

    assert await new.query(Edited.all) == ("untitled: one", "two", "named: three")
    rolled_back = await start("b")
    await rolled_back.execute(Notes.add, "four")
    await new.execute(Edited.add, "five")
    assert (await rolled_back.query(Notes.all))[3:] == ("four", "named: five")


@pytest.mark.slow
async def test_a_new_version_takes_force_when_all_nodes_have_it(start):
    await start("a")
    await start("b")
    new = await start("a", Second)

    await new.execute(Second.add, "1")
    with pytest.raises(Rejected, match="no command 'erase' of version 2: 1 is in force"):
        await new.execute(Second.erase)
    assert await new.query(Second.all) == ("1",)
    last = await start("b", Second)
    await last.execute(Second.add, "2")

    assert await new.query(Second.all) == ("31", "32")
    with pytest.raises(SchemaError, match="needs version 2 of Notes, this program has 1"):
        await start("b")


@pytest.mark.slow
async def test_a_deploy_that_meets_a_late_duplicate_is_tried_again(start, monkeypatch):
    monkeypatch.setattr(service_offer, "ANNOUNCE_MS", 50)
    old = site(("    users:", "    coupons: int = 0\n    users:"))
    new = site(
        ("table()", "table(unique=['name'])"), ("Site(Machine", "Site(Machine, dropped=['coupons']")
    )
    await start("a", old)
    last = await start("b", old)
    node = await start("a", new)
    await last.execute(old.do, "self.users[1], self.users[2] = User('ann'), User('ann')")

    async def status_has(name):
        return name in await node.describe_machine()

    async def is_deployed():
        return not await status_has("pending")

    with pytest.raises(SchemaError, match="an index cannot be built"):
        await start("b", new)
    monkeypatch.setattr(schema_agreement, "_SILENT_MS", -1)  # the last node has not come back
    await until_async(lambda: status_has("deploy_error"))
    await node.execute(new.do, "del self.users[2]")
    await until_async(is_deployed)

    with pytest.raises(UniqueViolation):
        await node.execute(new.do, "self.users[3] = User('ann')")
    assert not await status_has("deploy_error")


async def test_clients_leave_a_node_that_lacks_the_version_in_force(start, monkeypatch):
    old, newer = await start("old"), Second
    async with NodeServer(old, listen="127.0.0.1:0") as first:
        monkeypatch.setattr(
            schema_agreement, "_SILENT_MS", -1
        )  # as if the old node had been frozen
        new = await start("new", newer)
        await old.wait_ready()

        assert (old.status().ready, new.status().ready) == (False, True)
        async with Client(first.address) as client:
            assert "this node runs outdated code" in (await client.status())["problem"]
        for ask in (old.query(Notes.all), old.execute(Notes.add, "refused")):
            with pytest.raises(NotRunningError, match="this node runs outdated code"):
                await ask
        async with NodeServer(new, listen="127.0.0.1:0") as second:
            async with Client(first.address, second.address) as client:
                assert await client.execute(newer.add, "1") == 1
            async with Client(first.address, second.address) as client:
                assert len(await client.query(newer.all)) == 1


@pytest.mark.slow
async def test_a_timer_that_outlasts_its_turn_is_parked(start, monkeypatch):
    monkeypatch.setattr(write_lease, "LONGEST_S", 0.5)
    monkeypatch.setattr(write_lease, "SILENT_S", 60.0)  # or a slow machine tries it twice
    stuck = await start("stuck")

    async def is_parked():
        return "parked_timers" in await stuck.describe_machine()

    await stuck.execute(Notes.hang_soon)
    await until_async(is_parked)
    await asyncio.wait_for(stuck.execute(Notes.add, "goes on"), 30)
    again = await start("stuck")
    await again.tick()

    assert (await again.describe_machine())["parked_timers"] == ["1: hang"]
    assert await again.query(Notes.all) == ("goes on",)
    assert evaluated.count("hang") == 1


@pytest.mark.slow
async def test_a_node_stops_while_a_timer_hangs(start, monkeypatch):
    monkeypatch.setattr("dengine_sm.node._core._FINISH_S", 0.2)
    stuck = await start("stuck", backend="sqlite")

    async def hangs():
        return "hang" in evaluated

    await stuck.execute(Notes.hang_soon)
    await until_async(hangs)
    await asyncio.wait_for(stuck.stop(), 20)
    released.set()

    assert await (await start("other")).execute(Notes.add, "after the timer") == 2


@pytest.mark.slow
async def test_timers_that_outlast_a_turn_only_together_are_not_parked(start, monkeypatch):
    monkeypatch.setattr(write_lease, "LONGEST_S", 2.0)
    node = await start("node")

    await node.execute(Notes.add_soon, 50, 0.05)
    await node.tick()

    assert len(await node.query(Notes.all)) == 50


@pytest.mark.slow
async def test_a_call_waits_for_the_timers_that_another_node_has_set(start):
    first, second = await start("first"), await start("second")

    await first.execute(Notes.add_soon, 100, 0.002)

    assert await second.execute(Notes.add, "last") == 101


class Beating(Notes, version=2):
    @every(timedelta(milliseconds=50))
    @command
    def beat(self) -> None:
        self.lines.append(str(round(self.now.timestamp() * 1000) // 50))


@pytest.mark.slow
async def test_a_periodic_command_runs_once_in_a_cluster(start):
    await start("first", Beating)
    second = await start("second", Beating)
    before = len(await second.query(Beating.all))

    async def has_run():
        return len(await second.query(Beating.all)) > before + 5

    await until_async(has_run)

    beats = await second.query(Beating.all)
    assert len(beats) == len({*beats})

"""A node wakes the watched query of a `Machine` if, and only if, a row that it has read changes."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack, aclosing, nullcontext
from dataclasses import dataclass
from datetime import timedelta
from random import Random
from types import SimpleNamespace

import pytest
from support.polling import until_async
from support.shared_nodes import Cluster

from dengine_sm import Machine, NodeBuilder, NodeConfig, Table, command, query, table
from dengine_sm._base import watched_rows
from dengine_sm._base.watched_rows import WatchedRows, WrittenKeys, part_hash
from dengine_sm.application import Application
from dengine_sm.application._runtime.read_set import has_changed
from dengine_sm.client import Client
from dengine_sm.config import NodeSection
from dengine_sm.errors import CorruptionError, NotRunningError
from dengine_sm.node._internal import machine_of
from dengine_sm.server import NodeServer


@dataclass
class Parcel:
    town: str


class Depot(Machine):
    parcels: Table[int, Parcel] = table(indexes=["town"])

    @command
    def send(self, number: int, town: str) -> None:
        self.parcels[number] = Parcel(town)

    @command
    def send_all(self, count: int, town: str) -> None:
        self.parcels.update({number: Parcel(town) for number in range(count)})

    @command
    def send_later(self, number: int, town: str) -> None:
        self.call_later(timedelta(milliseconds=1), Depot.send, number, town)

    @command
    def clear(self) -> None:
        self.parcels.clear()

    @query
    def town_of(self, number: int) -> str:
        return self.parcels[number].town if number in self.parcels else ""

    @query
    def bound_for(self, town: str) -> list[int]:
        return [number for number, _ in self.parcels.index("town").find(town)]

    @query
    def towns(self) -> list[str]:
        return sorted({parcel.town for parcel in self.parcels.values()})


@pytest.fixture
async def node(tmp_path):
    config = NodeConfig(node=NodeSection(data_dir=tmp_path))
    async with NodeBuilder(config).state_machine(Depot).build() as node:
        await node.execute(Depot.send, 0, "Oslo")
        yield node


@pytest.fixture(params=["server", "node"])
async def watch(request, node):
    """Return a function that opens a watch, through a server or in the node's process."""
    async with AsyncExitStack() as stack:
        begin = node.watch
        if request.param == "server":
            server = await stack.enter_async_context(NodeServer(node))
            client = await stack.enter_async_context(Client(server.address))
            begin = client.watch_query

        yield lambda *call: stack.enter_async_context(aclosing(begin(*call)))


def idle_of(node):
    return node._core.watched_queries.of_machine


async def until_asleep(node, count):
    """Wait until so many watches wait, and the node has checked them against its last commit."""
    idle = idle_of(node)

    def is_asleep():
        is_checked = idle._checking is None or idle._checking.done()
        is_current = idle._index == node.last_applied.index
        return is_checked and is_current and len(idle._rows.waiting) == count

    await until_async(is_asleep)


async def sleeping(node, results):
    """Take a watch's first result, and return a future of the next one once the watch waits."""
    await anext(results)
    change = asyncio.ensure_future(anext(results))
    await until_asleep(node, 1)

    await node.propose(b"")  # the first check of a watch compares all its rows
    await until_asleep(node, 1)
    return change


async def test_a_write_compares_only_its_own_rows_and_wakes_only_their_readers(
    node, watch, monkeypatch
):
    await node.execute(Depot.send_all, 30, "Oslo")
    watches = [await watch(Depot.town_of, number) for number in range(30)]
    await asyncio.gather(*map(anext, watches))
    first, *others = [asyncio.ensure_future(anext(results)) for results in watches]
    await until_asleep(node, 30)
    await node.execute(Depot.send, 100, "Oslo")
    await until_asleep(node, 30)

    work = Counter()
    monkeypatch.setattr(
        watched_rows, "part_hash", lambda *part: work.update(["compared"]) or part_hash(*part)
    )
    monkeypatch.setattr(Application, "has_changed", lambda *_: work.update(["woken"]) or True)
    await node.execute(Depot.send, 101, "Oslo")
    await node.execute(Depot.send, 0, "Rome")

    assert await first == "Rome"
    assert work["woken"] == 1
    assert work["compared"] <= 3

    for change in others:
        change.cancel()
    await asyncio.wait(others)
    for results in watches:
        await results.aclose()
    await until_async(lambda: not idle_of(node)._rows.waiting)


@pytest.mark.parametrize(
    ("watched", "write", "expected"),
    [
        pytest.param((Depot.town_of, 7), (Depot.send, 7, "Rome"), "Rome", id="a missing row"),
        pytest.param((Depot.bound_for, "Rome"), (Depot.send, 7, "Rome"), [7], id="an index"),
        pytest.param((Depot.towns,), (Depot.send, 7, "Rome"), ["Oslo", "Rome"], id="a scan"),
        pytest.param((Depot.town_of, 0), (Depot.clear,), "", id="a cleared table"),
        pytest.param((Depot.town_of, 0), (Depot.send_later, 0, "Rome"), "Rome", id="a timer"),
    ],
)
async def test_each_kind_of_change_wakes_a_watch(node, watch, watched, write, expected):
    change = await sleeping(node, await watch(*watched))

    await node.execute(*write)

    assert expected == await change


async def test_a_write_of_more_rows_than_are_noted_wakes_a_watch(node, watch, monkeypatch):
    monkeypatch.setattr(watched_rows, "_MOST_WRITTEN_KEYS", 10)
    change = await sleeping(node, await watch(Depot.town_of, 0))

    await node.execute(Depot.send_all, 20, "Rome")

    assert await change == "Rome"


async def test_a_query_of_very_many_rows_is_checked_by_its_own_watch(node, watch, monkeypatch):
    monkeypatch.setattr(watched_rows, "_MOST_ROWS", 1)
    towns = await watch(Depot.towns)
    await anext(towns)

    await node.execute(Depot.send, 0, "Rome")

    assert await anext(towns) == ["Rome"]


async def test_a_watch_sees_a_commit_that_was_checked_before_it_began_to_wait(node):
    other = await sleeping(node, node.watch(Depot.town_of, 1))
    async with aclosing(node.watch(Depot.town_of, 0)) as towns:
        await anext(towns)
        await node.execute(Depot.send, 0, "Rome")
        await until_asleep(node, 1)

        assert await anext(towns) == "Rome"
    other.cancel()


async def test_a_watch_outlasts_a_rebuild_from_a_snapshot(node, watch):
    await node.take_snapshot()
    change = await sleeping(node, await watch(Depot.town_of, 0))

    await node._core.progress.repair(CorruptionError("damaged"), machine_of(node))
    await node.execute(Depot.send, 0, "Rome")

    assert await change == "Rome"


async def test_a_stop_ends_a_sleeping_watch_and_a_new_start_serves_others(node):
    change = await sleeping(node, node.watch(Depot.town_of, 0))

    await node.stop()
    with pytest.raises(NotRunningError):
        await change

    await node.start()
    change = await sleeping(node, node.watch(Depot.town_of, 0))
    await node.execute(Depot.send, 0, "Rome")
    assert await change == "Rome"


class Greeter(Machine, version=1):
    name: str = "Ann"

    @command
    def rename(self, name: str) -> None:
        self.name = name

    @query
    def greeting(self) -> str:
        return f"Hello, {self.name}"


class LaterGreeter(Greeter, version=2):
    @query
    def greeting(self) -> str:
        return f"Welcome, {self.name}"


async def test_the_write_and_the_departure_of_another_host_wake_a_watch(tmp_path):
    async with Cluster(tmp_path) as cluster:
        old = await cluster.start(Greeter)
        await old.execute(Greeter.rename, "Bo")
        new = await cluster.start(LaterGreeter)
        greetings = new.watch(Greeter.greeting)
        change = await sleeping(new, greetings)

        await old.execute(Greeter.rename, "Cy")
        assert await change == "Hello, Cy"

        change = asyncio.ensure_future(anext(greetings))
        await until_asleep(new, 1)
        await old.stop()  # the new version is deployed
        assert await change == "Welcome, Cy"


class State:
    """Rows in a dict, whose next read can be made to fail."""

    def __init__(self, rows):
        self.rows = dict(rows)
        self.written = WrittenKeys()
        self.is_failing = False

    def view(self):
        if self.is_failing:
            self.is_failing = False
            raise OSError("the disk has failed")
        return SimpleNamespace(get=self.rows.get, close=lambda: None)

    def errors(self, action):
        return nullcontext()


@pytest.mark.parametrize("seed", range(10))
def test_a_check_finds_what_a_comparison_of_every_watch_finds(seed, monkeypatch):
    monkeypatch.setattr(watched_rows, "_MOST_WRITTEN_KEYS", 4)
    random = Random(seed)
    keys = [b"%d" % number for number in range(30)]
    state = State({})
    watched = WatchedRows()
    waiting = {}

    for step in range(600):
        key = random.choice(keys)
        row = random.choice([None, b"", b"aa", b"ba", b"ab"])
        match random.choice(["add"] * 4 + ["write", "check"] * 3 + ["remove", "other"]):
            case "add":
                parts = [(key, random.randrange(2)) for key in random.sample(keys, 2)]
                waiting[step] = {
                    part: part_hash(state.rows.get(part[0]), part[1]) for part in parts
                }
                if random.random() < 0.2:  # the query has run on an earlier state
                    waiting[step][key, 0] = part_hash(row, 0)
                watched.add(step, waiting[step])
            case "write":
                state.rows[key] = row
                state.written.add([key])
            case "remove" if waiting:
                removed = random.choice([*waiting])
                del waiting[removed]
                watched.remove(removed)
            case "other" if step % 3 == 0:  # a new state takes over
                state = State(state.rows | {key: row})
            case "other" if step % 3 == 1:  # a snapshot is installed
                state.rows[key] = row
                state.written.forget()
            case "other":
                state.is_failing = True
                with pytest.raises(OSError, match="has failed"):
                    watched.changed(state)
            case "check":
                expected = [one for one, read in waiting.items() if has_changed(read, state.rows)]
                assert expected == sorted(watched.changed(state))
                for woken in expected:
                    del waiting[woken]
                    watched.remove(woken)

    for removed in waiting:
        watched.remove(removed)
    assert watched.changed(state) == []
    assert watched._readers == watched._indexed == watched.waiting == {}

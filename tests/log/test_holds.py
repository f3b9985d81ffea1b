"""The log is kept for a host that loads a snapshot, while the store has room."""

import asyncio
from functools import partial

import pytest
from simulation import world
from support.applications import builder
from support.polling import until_async
from support.sums import Sum
from support.virtual_time import VirtualStore
from support.wallets import crash, node_of

from dengine_sm import Machine, NodeBuilder, command
from dengine_sm._base.codec import decode
from dengine_sm._tools.purge import purge
from dengine_sm.config import NodeConfig, NodeSection, StateMachineSection
from dengine_sm.log import _space
from dengine_sm.log.shared import SharedLog
from dengine_sm.log.store import Space, StoreFullError
from dengine_sm.node._internal import core_of

pytestmark = pytest.mark.usefixtures("virtual_time")


class Store(VirtualStore):
    """A store whose downloads a test can count and delay."""

    def __init__(self, path):
        super().__init__(path)
        self.downloads = 0
        self.may_download = asyncio.Event()
        self.may_download.set()
        self.space = None

    async def read_blob(self, reference):
        self.downloads += 1
        await self.may_download.wait()
        async for chunk in super().read_blob(reference):
            yield chunk

    async def measure_space(self):
        return self.space


class Counter(Machine):
    count: int = 0

    @command
    def add(self) -> None:
        self.count += 1


def custom_node(directory, log, machine=Sum):
    return node_of(machine, directory, log)


def key_value_node(directory, log):
    config = NodeConfig(NodeSection(data_dir=directory), state_machine=StateMachineSection("file"))
    return NodeBuilder(config).commit_log(log).build()


def machine_node(directory, log):
    return builder(Counter, directory).commit_log(log).build()


class Hosts:
    """A host that writes, and others that join it."""

    def __init__(self, directory):
        self._directory = directory
        self._nodes = []
        self._starts = []

    def add(self, name, new_node=custom_node):
        log = SharedLog(self._directory / name / "log", Store(self._directory), timeout_s=2)
        self._nodes.append(new_node(self._directory / name, log))
        return self._nodes[-1]

    def begin_start(self, node):
        self._starts.append(asyncio.create_task(node.start()))
        return self._starts[-1]

    async def begin(self, new_node=custom_node):
        self.writer = self.add("writer", new_node)
        await self.writer.start()
        await self.take_snapshots(1)

    async def join_slowly(self, name="new", new_node=custom_node):
        """Return a starting host and its start, once it waits in the download of a snapshot."""
        node = self.add(name, new_node)
        store_of(node).may_download.clear()
        start = self.begin_start(node)
        await until_async(lambda: store_of(node).downloads)
        return node, start

    async def take_snapshots(self, count, entry=b""):
        for _ in range(count):
            await self.writer.propose(entry)
            await self.writer.take_snapshot()

    async def published(self):
        return len(await core_of(self.writer).log._manifest.published())

    async def close(self):
        for start in self._starts:
            start.cancel()
        await asyncio.gather(*self._starts, return_exceptions=True)
        for node in self._nodes:
            store_of(node).may_download.set()
            await crash(node)


def store_of(node):
    return core_of(node).log.store


@pytest.fixture
async def hosts(tmp_path):
    hosts = Hosts(tmp_path)
    yield hosts
    await hosts.close()


@pytest.mark.parametrize("new_node", [custom_node, key_value_node, machine_node])
async def test_a_slow_download_happens_once_and_the_log_is_purged_afterwards(hosts, new_node):
    await hosts.begin(new_node)
    node, start = await hosts.join_slowly(new_node=new_node)

    await hosts.take_snapshots(4)
    store_of(node).may_download.set()
    await start

    assert store_of(node).downloads == 1
    await asyncio.sleep(3)
    await hosts.take_snapshots(1)
    assert await hosts.published() == 2


def slow_sum(load_s=0, apply_s=0):
    class Slow(Sum):
        def load(self, path):
            super().load(path)
            if world.current():  # the loader's check runs in real time
                world.sleep(load_s)

        def apply(self, command):
            if command == b"slow":
                world.sleep(apply_s)
            return super().apply(command)

    return Slow


@pytest.mark.slow
async def test_a_load_may_take_longer_than_one_hold_lasts(hosts):
    await hosts.begin()
    machine = slow_sum(load_s=90)
    node = hosts.add("new", partial(custom_node, machine=machine))
    start = hosts.begin_start(node)

    await asyncio.sleep(75)
    await hosts.take_snapshots(4, b"add 1")
    await start

    assert (store_of(node).downloads, await node.query_bytes(b"total")) == (1, b"4")


async def test_the_log_is_kept_during_a_slow_replay_of_entries_that_were_read_at_once(hosts):
    await hosts.begin()
    await hosts.writer.propose(b"slow")
    node = hosts.add("new", partial(custom_node, machine=slow_sum(apply_s=25)))
    start = hosts.begin_start(node)

    await asyncio.sleep(3)
    await hosts.take_snapshots(4, b"add 1")
    await start

    assert (await node.query_bytes(b"total"), store_of(node).downloads) == (b"4", 1)


async def test_a_long_replay_takes_no_snapshot_at_the_marks_that_it_has_forgotten(hosts):
    class Noting(Sum):
        def save(self, path):
            saved.append(self.total)
            super().save(path)

    saved = []
    await hosts.begin()
    node, start = await hosts.join_slowly(new_node=partial(custom_node, machine=Noting))
    for _ in range(12):
        await hosts.writer.propose(b"add 1")
        await core_of(hosts.writer).log.request_own_snapshot()
    saved.clear()

    store_of(node).may_download.set()
    await start
    await asyncio.sleep(1)

    assert saved == []


async def test_the_log_is_kept_for_a_running_host_that_rebuilds_its_state(hosts):
    await hosts.begin()
    node = hosts.add("new")
    await node.start()
    await asyncio.sleep(2)
    store = store_of(node)
    store.is_cut = True
    await asyncio.sleep(4)
    await hosts.take_snapshots(3, b"add 1")
    store.may_download.clear()
    store.is_cut = False
    await until_async(lambda: store.downloads == 2)

    await hosts.take_snapshots(4, b"add 1")
    store.may_download.set()
    await until_async(
        lambda: core_of(node).progress.applied == core_of(hosts.writer).progress.applied
    )

    assert (await node.query_bytes(b"total"), store.downloads) == (b"7", 2)


async def test_a_hold_outlasts_the_heartbeat_but_expires(hosts):
    await hosts.begin()
    node, _ = await hosts.join_slowly()
    store_of(node).is_cut = True

    await asyncio.sleep(20)
    await hosts.take_snapshots(4)
    assert await hosts.published() == 5

    await asyncio.sleep(45)
    await hosts.take_snapshots(1)
    assert await hosts.published() == 2


async def test_a_host_that_starts_later_knows_the_hold_of_a_silent_one(hosts):
    await hosts.begin()
    node, _ = await hosts.join_slowly()
    store_of(node).is_cut = True
    await hosts.take_snapshots(2)

    later = hosts.add("later")
    await later.start()
    await crash(hosts.writer)
    hosts.writer = later
    await hosts.take_snapshots(2)

    assert await hosts.published() == 5


async def test_a_host_that_stops_during_its_load_releases_the_log(hosts):
    await hosts.begin()
    _, start = await hosts.join_slowly()

    start.cancel()
    await asyncio.wait([start])
    await hosts.take_snapshots(3)

    assert await hosts.published() == 2


async def test_a_stuck_host_keeps_few_snapshots_in_a_store_without_a_known_limit(
    hosts, monkeypatch
):
    monkeypatch.setattr(_space, "_HELD_BYTES", 0)
    await hosts.begin()
    await hosts.join_slowly()

    counts = []
    for _ in range(10):
        await hosts.take_snapshots(1)
        counts.append(await hosts.published())

    assert counts == [2, 3, 4, 5, 6, 7, 8, 2, 2, 2]


@pytest.mark.parametrize("is_idle", [False, True])
async def test_a_hold_ends_when_the_store_is_nearly_full(hosts, is_idle):
    await hosts.begin()
    node, start = await hosts.join_slowly()
    store_of(hosts.writer).space = Space(69 << 20, 100 << 20, "the plan")
    await hosts.take_snapshots(3)
    assert await hosts.published() == 4

    store_of(hosts.writer).space = Space(70 << 20, 100 << 20, "the plan")
    await (asyncio.sleep(32) if is_idle else hosts.take_snapshots(1))

    assert await hosts.published() == 2
    store_of(node).may_download.set()
    await start


async def test_a_hold_leaves_room_for_the_next_snapshot(hosts):
    await hosts.begin()
    await hosts.join_slowly()
    size_bytes = core_of(hosts.writer).snapshotter.newest.size_bytes
    store_of(hosts.writer).space = Space(3 * size_bytes, 5 * size_bytes, "the plan")

    await hosts.take_snapshots(3)

    assert await hosts.published() == 2


async def test_a_refused_command_gets_the_room_of_a_hold(hosts):
    await hosts.begin()
    await hosts.join_slowly()
    await hosts.take_snapshots(4)
    store = store_of(hosts.writer)
    trimmed = store.servers.trimmed
    append = store.append

    async def append_after_a_trim(*request):
        if store.servers.trimmed == trimmed:
            raise StoreFullError("no room")
        return await append(*request)

    store.append = append_after_a_trim
    await hosts.writer.propose(b"add 1")

    assert await hosts.published() == 2


async def test_a_purge_erases_what_a_host_holds(hosts):
    await hosts.begin()
    node, start = await hosts.join_slowly()
    await hosts.take_snapshots(3, b"echo secret")

    await purge(hosts.writer)

    servers = store_of(node).servers
    assert not any(b"secret" in record.data for record in servers.records[servers.trimmed :])
    assert await hosts.published() == 2
    store_of(node).may_download.set()
    await start


async def fall_silent(hosts, silence_s):
    """Return a host and its start, once it has renewed its hold after a freeze during its load."""
    node, start = await hosts.join_slowly()
    holds = core_of(node).log._holds
    await until_async(lambda: holds._keeping is not None)
    holds._renewed_s -= silence_s
    await asyncio.sleep(1)
    return node, start


async def test_a_hold_outlasts_a_silence_like_the_last_one_but_no_more_than_an_hour(hosts):
    await hosts.begin()
    node, _ = await fall_silent(hosts, silence_s=86_400)
    store_of(node).is_cut = True

    await asyncio.sleep(70)
    await hosts.take_snapshots(2)
    assert await hosts.published() == 3

    holds = [decode(one.data) for one in store_of(node).servers.records if b"hold/1" in one.data]
    assert max(fields[1] for _node, _topic, fields in holds) == 3600


async def test_a_silence_does_not_lengthen_the_holds_after_the_host_has_caught_up(hosts):
    await hosts.begin()
    node, start = await fall_silent(hosts, silence_s=600)
    store = store_of(node)
    store.may_download.set()
    await start
    await asyncio.sleep(2)
    store.is_cut = True
    await asyncio.sleep(4)
    await hosts.take_snapshots(3)
    store.may_download.clear()
    store.is_cut = False
    await until_async(lambda: store.downloads == 2)

    store.is_cut = True
    await asyncio.sleep(65)
    await hosts.take_snapshots(3)

    assert await hosts.published() == 2


@pytest.mark.parametrize("released", ["first", "second"])
async def test_a_hold_that_is_released_during_the_repetition_of_the_holds_stays_released(
    hosts, released
):
    await hosts.begin()
    starts = {name: (await hosts.join_slowly(name))[1] for name in ("first", "second")}
    await asyncio.sleep(1)
    store = store_of(hosts.writer)
    append = store.append
    repeats = []

    async def append_after_a_release(key, kind, data, after):
        if b"hold/1" in data:
            repeats.append(data)
            starts[released].cancel()
            await asyncio.wait([starts[released]])
            await asyncio.sleep(0.1)
        return await append(key, kind, data, after)

    store.append = append_after_a_release
    await hosts.take_snapshots(1)
    store.append = append

    # The first hold was on its way already, so readers have to know that it is out of date.
    assert len(repeats) == {"first": 2, "second": 1}[released]
    for start in starts.values():
        start.cancel()
    await asyncio.wait(starts.values())
    await hosts.take_snapshots(3)
    assert await hosts.published() == 2

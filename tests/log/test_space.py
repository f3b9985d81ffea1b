"""What nodes delete in a full store, and what they keep."""

import asyncio
from contextlib import AsyncExitStack, suppress
from functools import partial

import pytest
from support.polling import until_async
from support.sums import Hundreds, Sum
from support.virtual_time import VirtualStore
from support.wallets import crash, node_of, wallet

from dengine_sm import CommitLogError, DEngineError
from dengine_sm._tools.purge import StillFullError, purge
from dengine_sm.config import HistorySection, SnapshotSection
from dengine_sm.log._records import Retention
from dengine_sm.log.contract import PurgedError
from dengine_sm.log.shared import SharedLog
from dengine_sm.log.store import Place, Space, StoreFullError
from dengine_sm.node._internal import core_of
from dengine_sm.node._role import Purpose, Role

pytestmark = pytest.mark.usefixtures("virtual_time")

MONTH, LOWER = HistorySection("30d"), HistorySection("30d", 1)
ALL = [5, 4, 3, 2, 1]
repeat = partial(pytest.param, marks=pytest.mark.exhaustive)


class Limited(VirtualStore):
    """A third party's store, which refuses all writes at 100 %."""

    percent = 0

    def __getattribute__(self, name):
        async def refuse(*_):
            raise StoreFullError("no room")

        is_write = name in ("append", "write_blob", "swap_manifest", "announce")
        return refuse if is_write and self.percent >= 100 else super().__getattribute__(name)

    async def measure_space(self):
        return Space(self.percent, 100, "the plan")


@pytest.fixture
async def start(tmp_path, monkeypatch):
    monkeypatch.setattr(Limited, "percent", 0)

    async def start(name, machine=Sum, role=None, **sections):
        log = SharedLog(tmp_path / name / "log", Limited(tmp_path / "log"))
        node = node_of(machine, tmp_path / name, log, role or Role(), **sections)
        stack.push_async_callback(crash, node)
        await node.start()
        return node

    async with AsyncExitStack() as stack:
        yield start


async def with_snapshots(node, count=5):
    for _ in range(count):
        await node.propose(b"add 1")
        await node.take_snapshot()
    return node


async def whole(node):
    """Return the indexes of the snapshots that the store has, each with the log after it."""
    log, found = core_of(node).log, []
    for one in await log._manifest.published():
        with suppress(PurgedError):
            await log._manifest.size_of(one)
            await log.store.read(Place(one.position.sequence))
            found.append(one.position.index)
    return found


@pytest.mark.slow
async def test_a_node_warns_once_and_never_drops_retained_history(start, caplog):
    node = await with_snapshots(await start("a", history=MONTH))
    for Limited.percent in 69, 70, 90:
        await until_async(
            lambda: (
                core_of(node).snapshotter.purger.space.measured
                == Space(Limited.percent, 100, "the plan")
            )
        )
        assert ("warning" in await node.describe_log()) == (Limited.percent >= 70)
    Limited.percent = 100

    with pytest.raises(CommitLogError, match=r"no room\. If history .* 'dengine-sm purge'"):
        await node.propose(b"add 1")

    assert (await whole(node), caplog.text.count("% full")) == (ALL, 1)


async def test_a_node_that_lags_drops_no_records(start):
    await with_snapshots(await start("a", history=MONTH))
    node = await start("b")
    core_of(node).log._follower.has_caught_up = False
    Limited.percent = 100

    with pytest.raises(CommitLogError, match="no room"):
        await node.propose(b"add 1")

    assert await whole(node) == ALL


@pytest.mark.parametrize("history", [MONTH, repeat(HistorySection())])
async def test_a_refused_snapshot_drops_no_records(start, history):
    async def write_blob(_):
        raise StoreFullError("no room")

    node = await with_snapshots(await start("a", history=history), 2)
    core_of(node).log.store.write_blob = write_blob

    with pytest.raises(DEngineError, match="no room"):
        await with_snapshots(node, 1)

    assert await whole(node) == [2, 1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stores", "starter", "expected"),
    [
        repeat(False, {"history": LOWER}, [5, 4]),
        repeat(False, {"history": LOWER, "machine": Hundreds}, [5, 4]),
        (False, {"history": HistorySection(0, 1000), "snapshot": SnapshotSection(1)}, [5, 4]),
        (False, {"history": HistorySection(0, "200MiB")}, [5, 4, 3]),
        (False, {"history": LOWER, "machine": wallet(1)}, ALL),
        (False, {"role": Role(purpose=Purpose.TEMPORARY)}, ALL),
        (True, {}, ALL),
        (True, {"role": Role(new_history=lambda: LOWER)}, [5, 4]),
    ],
)
async def test_a_start_deletes_only_what_is_given_up(start, stores, starter, expected):
    node = await with_snapshots(await start("a", history=MONTH))
    if stores:
        await core_of(node).log.store_retention(Retention(1, MONTH.max_age_s))
    Limited.percent = 100

    with pytest.raises(DEngineError):
        await start("b", **starter)

    assert await whole(node) == expected


@pytest.mark.slow
async def test_a_lower_retention_frees_a_nearly_full_store_without_a_snapshot(start):
    await crash(await with_snapshots(await start("a", history=MONTH)))
    Limited.percent = 80

    node = await start("a", history=LOWER)

    await until_async(lambda: node.status().first_index == 5)
    assert await whole(node) == [5, 4]


@pytest.mark.slow
async def test_a_stopped_host_returns_after_an_unfinished_purge(start):
    await crash(await with_snapshots(await start("stopped", history=MONTH), 1))
    node = await with_snapshots(await start("a", history=MONTH), 4)
    Limited.percent = 100
    with pytest.raises(StillFullError, match=r"has room: no room$"):
        await purge(node)
    assert await whole(node) == [5, 4]
    await crash(node)
    Limited.percent = 0

    node = await start("stopped", history=MONTH)

    assert await node.query_bytes(b"total") == b"5"
    await until_async(lambda: node.status().first_index == 5)


async def test_a_node_stops_although_its_store_swallows_a_cancellation(start):
    async def measure_space():
        asked.set()
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()

    node, asked = await start("a"), asyncio.Event()
    core_of(node).log.store.measure_space = measure_space
    await asked.wait()

    await node.stop()

    assert not node.status().running


async def test_without_a_retention_full_records_are_trimmed_to_the_newest_snapshot(start):
    node = await with_snapshots(await start("a"), 2)
    Limited.percent = 100

    with pytest.raises(CommitLogError):
        await node.propose(b"add 1")

    assert await whole(node) == [2]

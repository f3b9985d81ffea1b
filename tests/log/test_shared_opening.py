"""What a shared log checks and sets up when it opens, and what it ends when it closes."""

import asyncio
import hashlib
import math

import pytest
from log.embedded_logs import append, open_files_in, opened
from log.scripted_cluster import ScriptedCluster, ends

from dengine_sm._base.format_names import KEY_VALUE_FORMAT
from dengine_sm.contract import LogId
from dengine_sm.errors import CommitLogError, DataLossError, NotRunningError
from dengine_sm.log._header import MachineDescription
from dengine_sm.log._outage import noted_cause
from dengine_sm.log._records import Position
from dengine_sm.log.contract import Batch
from dengine_sm.log.store import Identity, Member, StoreFullError, StoreUnavailableError

pytestmark = pytest.mark.usefixtures("virtual_time")


@pytest.fixture
async def cluster(tmp_path):
    (tmp_path / "node").mkdir()
    async with ScriptedCluster(tmp_path) as cluster:
        yield cluster


class Connections:
    """Notes how a store is opened and closed, and refuses its first `failures` connections."""

    def __init__(self, store, failures=0):
        self.calls = []
        self.failures = failures
        self._open = store.open
        self._close = store.close
        store.open = self.open
        store.close = self.close

    async def open(self, identity):
        self.calls.append("open")
        if self.calls.count("open") <= self.failures:
            raise StoreUnavailableError("no route", is_in_doubt=False)
        return await self._open(identity)

    async def close(self):
        self.calls.append("close")
        await self._close()


async def hang(*_):
    await asyncio.Event().wait()


def open_for_store(cluster, **options):
    cluster.log.open_for(MachineDescription([KEY_VALUE_FORMAT], "Store", **options))


# Whose log it is


async def test_a_node_refuses_another_log_than_the_one_that_it_has_used(cluster):
    await cluster.open()
    await cluster.log.close()
    cluster.servers.identity = Identity("another", 7)
    connections = Connections(cluster.store)

    with pytest.raises(CommitLogError, match="this node's data is not from the store") as raised:
        await cluster.open()

    assert raised.value.is_lasting
    assert connections.calls == ["open", "close"]


async def test_a_node_refuses_a_log_that_lacks_records_which_it_has_read(cluster):
    await cluster.start()
    await cluster.command()
    await cluster.aclose()
    cluster.servers.records.clear()

    with pytest.raises(DataLossError, match="lacks records that this node has read"):
        await cluster.open()


async def test_looking_for_a_log_creates_none(cluster):
    connections = Connections(cluster.store)

    assert await cluster.log.find_identity() == ""

    assert cluster.servers.identity is None
    assert connections.calls == ["open", "close"]


async def test_only_the_log_that_was_found_is_opened_next(cluster):
    found = cluster.servers.open("")
    assert await cluster.log.find_identity() == found.text
    cluster.servers.identity = Identity("another", 7)

    with pytest.raises(CommitLogError, match="is not from the store"):
        await cluster.open()

    await cluster.open()
    assert cluster.log.term == 7


async def test_the_store_is_told_which_log_is_looked_for(cluster):
    async def open_any(identity):
        return Identity(identity, 7)

    cluster.store.open = open_any

    assert await cluster.log.find_identity("wanted") == "wanted"


async def test_the_cluster_id_comes_from_the_store_and_the_identity(cluster):
    cluster.servers.identity = Identity("identity", 7)

    await cluster.open()

    digest = hashlib.sha256(b"the store identity").digest()
    assert cluster.log.cluster_id == int.from_bytes(digest[:8], "big") >> 1


@pytest.mark.parametrize(
    ("local_count", "seeded_at", "is_accepted"),
    [(0, None, True), (2, 2, True), (2, None, False), (2, 1, False)],
)
async def test_an_embedded_log_is_left_behind_only_if_the_shared_log_has_its_entries(
    cluster, local_count, seeded_at, is_accepted
):
    async with opened(cluster.directory / "node" / "log") as embedded:
        for _ in range(local_count):
            await append(embedded, b"local")
    cluster.servers.open("")
    if seeded_at:
        await cluster.publish(Position(0, seeded_at), term=embedded.last_log_id.term)

    if is_accepted:
        await cluster.open()
    else:
        with pytest.raises(CommitLogError, match=r"the embedded log in .* is not from the store"):
            await cluster.open()


async def test_only_a_state_of_this_log_or_of_its_origin_is_accepted(cluster):
    cluster.servers.open("")
    await cluster.publish(Position(0, 5), term=3)
    await cluster.open()

    await cluster.log.check_state(LogId(cluster.log.term, 9))
    await cluster.log.check_state(LogId(3, 5))
    with pytest.raises(CommitLogError, match=r"the state at .* is not from the store"):
        await cluster.log.check_state(LogId(3, 6))


async def test_a_tool_opens_a_log_that_is_being_filled_but_a_node_does_not(cluster):
    await cluster.manifest.set_filling(True)
    await cluster.open()
    await cluster.log.close()

    open_for_store(cluster)

    with pytest.raises(CommitLogError, match="is still being filled"):
        await cluster.open()


@pytest.mark.parametrize("is_node", [False, True])
async def test_only_a_node_of_the_logs_application_makes_room_to_open_it(cluster, is_node):
    announce = cluster.store.announce

    async def refuse_until_trimmed(member):
        if not cluster.servers.trimmed:
            raise StoreFullError("full")
        await announce(member)

    await cluster.start()
    for _ in range(3):
        await cluster.publish(await cluster.mark())
    await cluster.aclose()
    cluster.store.announce = refuse_until_trimmed

    if is_node:
        open_for_store(cluster)
        await cluster.open()
        assert await cluster.published() == [3, 2]
    else:
        with pytest.raises(StoreFullError):
            await cluster.open()
        assert await cluster.published() == [3, 2, 1]


# Where a node begins


async def test_a_seeded_log_begins_after_the_snapshot_of_another_log(cluster):
    await cluster.open()
    metadata, directory = cluster.snapshot(Position(0, 5), term=3)

    await cluster.log.seed(metadata, directory)
    await cluster.log.close()
    await cluster.open()

    assert await cluster.log.newest_published() == metadata
    assert cluster.log.first_index == 6


async def test_an_opened_log_stands_at_the_newest_published_snapshot(cluster):
    cluster.servers.open("")
    await cluster.publish(Position(3, 10))
    newest = await cluster.publish(Position(6, 20))

    await cluster.open()

    assert cluster.log.last_log_id == newest.last_included
    assert cluster.log.first_index == 11
    assert await cluster.log.newest_published() == newest


@pytest.mark.parametrize("is_own_entry", [False, True])
async def test_the_clock_takes_over_the_elapsed_time_of_the_other_live_nodes(cluster, is_own_entry):
    await cluster.open()
    await cluster.log.close()
    name = cluster.log.node_name if is_own_entry else "b"
    cluster.servers.announce(Member(name, "", 0, elapsed_ms=500_000))

    await cluster.open()

    assert (cluster.clock.elapsed_ms() >= 500_000) != is_own_entry


async def test_a_log_that_is_opened_again_has_found_no_difference_of_answers(cluster):
    await cluster.open()
    cluster.log.answer_exchange().difference = "the answers differ"
    assert cluster.log.divergence == "the answers differ"
    await cluster.log.close()

    await cluster.open()

    assert cluster.log.divergence == ""


# Servers that are out of reach


async def test_each_failed_connection_is_closed_and_counts_as_an_outage(cluster):
    connections = Connections(cluster.store, failures=2)

    await cluster.open()

    assert connections.calls == ["open", "close", "open", "close", "open"]
    assert cluster.log.open_failure == "the store: no route"
    assert cluster.log.reached_for_s() < 1


@pytest.mark.parametrize("slow_step", [None, "find_identity", "open"])
async def test_a_connection_that_takes_seconds_counts_as_an_outage(cluster, slow_step):
    cluster.servers.open("")
    connect = cluster.store.open

    async def connect_slowly(identity):
        await asyncio.sleep(6)  # longer than the log's timeout
        return await connect(identity)

    cluster.store.open = connect_slowly if slow_step == "find_identity" else connect
    await cluster.log.find_identity()
    cluster.store.open = connect_slowly if slow_step == "open" else connect
    await cluster.open()

    assert (cluster.log.reached_for_s() == math.inf) == (slow_step is None)


async def test_a_start_tells_other_processes_why_it_waits(cluster):
    data_dir = cluster.directory / "node"
    open_for_store(cluster)
    connections = Connections(cluster.store, failures=math.inf)
    opening = cluster.begin(cluster.open())
    assert not await ends(opening)
    assert noted_cause(data_dir) == "the store: no route"

    connections.failures = 0

    assert await ends(opening, 3)
    assert noted_cause(data_dir) == ""


async def test_a_start_tells_other_processes_that_the_servers_are_silent(cluster):
    open_for_store(cluster)
    cluster.store.open = hang

    assert not await ends(cluster.begin(cluster.log.find_identity()))

    assert noted_cause(cluster.directory / "node") == "the store: its servers have not answered"


@pytest.mark.parametrize(("start_timeout_s", "limit_s"), [(None, 13), (20, 20)])
async def test_the_timeout_of_a_start_is_for_finding_and_opening_together(
    cluster, start_timeout_s, limit_s
):
    async def start():
        await cluster.log.find_identity()
        await asyncio.sleep(8)
        Connections(cluster.store, failures=math.inf)
        await cluster.open()

    open_for_store(cluster, start_timeout_s=start_timeout_s)
    starting = cluster.begin(start())

    assert not await ends(starting, limit_s - 2)
    with pytest.raises(CommitLogError, match="no route"):
        await ends(starting, 3)


# Closing


async def test_a_close_ends_following(cluster):
    async def follow():
        return [item async for item in cluster.log.follow(1)]

    await cluster.open()
    following = cluster.begin(follow())
    assert not await ends(following)
    await cluster.log.close()
    assert await ends(following)


async def test_a_close_ends_a_wait_for_records(cluster):
    await cluster.open()
    await cluster.log.request_snapshot()
    waiting = cluster.begin(cluster.log.read_barrier())
    assert not await ends(waiting)
    await cluster.log.close()
    with pytest.raises(NotRunningError, match="was closed"):
        await ends(waiting)


async def test_a_close_leaves_no_task(cluster):
    tasks = asyncio.all_tasks()
    await cluster.open()

    async def hang_and_end_slowly(_member):
        try:
            await hang()
        finally:
            await asyncio.sleep(0.1)

    cluster.store.announce = hang_and_end_slowly
    await asyncio.sleep(1.1)
    closing = cluster.begin(cluster.log.close())

    assert await ends(closing)
    assert asyncio.all_tasks() == tasks


async def test_a_close_leaves_no_open_file_and_no_note_of_an_outage(cluster):
    data_dir = cluster.directory / "node"
    open_for_store(cluster)
    await cluster.start()
    cluster.store.is_deaf = True
    await asyncio.sleep(1.5)
    assert noted_cause(data_dir)

    await cluster.log.close()

    assert noted_cause(data_dir) == ""
    assert open_files_in(data_dir) == []


async def test_a_log_that_is_not_open_does_not_call_its_store(cluster):
    connections = Connections(cluster.store)
    batch = Batch()
    answer = batch.add_many([b"command"])

    await cluster.log.append(batch)
    await cluster.log.close()

    with pytest.raises(NotRunningError, match="the store is closed; nothing was committed"):
        answer.result()
    assert connections.calls == []


@pytest.mark.parametrize(("is_open", "polls"), [(False, True), (True, False), (True, True)])
async def test_only_an_open_store_that_polls_is_hurried(cluster, is_open, polls):
    calls = []
    if polls:
        cluster.store.hurry = lambda: calls.append("hurry")
    if is_open:
        await cluster.open()

    cluster.log.hurry()

    assert calls == (["hurry"] if is_open and polls else [])

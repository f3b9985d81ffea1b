"""What the calls of an open shared log write to its store, and what they report."""

import asyncio

import pytest
from log.scripted_cluster import MOMENT_S, ScriptedCluster, ends

from dengine_sm.contract import LogId
from dengine_sm.errors import CommitLogError
from dengine_sm.log import _records
from dengine_sm.log._records import Activity, Duty, Position, Retention
from dengine_sm.log.contract import Batch

pytestmark = pytest.mark.usefixtures("virtual_time")

SERVES = Duty("custom/1", Activity.SERVES)
HEARTBEAT_S = 1.5
"""Long enough for the next heartbeat."""


@pytest.fixture
async def cluster(tmp_path):
    async with ScriptedCluster(tmp_path) as cluster:
        await cluster.start()
        yield cluster


@pytest.fixture
def log(cluster):
    return cluster.log


async def test_a_batch_is_refused_for_good_unless_it_fits_into_a_record(cluster, log):
    largest = Batch()
    largest.add_many([bytes(log.max_append_bytes)])
    too_large = Batch()
    refusal = too_large.add_many([bytes(log.max_append_bytes), b"x"])

    await log.append(largest)
    await log.append(too_large)

    assert largest.error is None
    assert "nothing was committed" in str(refusal.exception())
    assert refusal.exception().is_lasting
    [record] = cluster.servers.records
    assert len(record.data) <= cluster.store.max_record_bytes


async def test_the_last_log_id_is_that_of_the_newest_entry_that_was_read(cluster, log):
    assert log.last_log_id == LogId.ZERO

    await cluster.mark()

    assert log.last_log_id == LogId(cluster.servers.identity.created_s, 1)
    assert log.first_index == 1


async def test_a_ping_fails_without_the_servers(cluster, log):
    await log.ping()
    cluster.store.is_cut = True

    with pytest.raises(CommitLogError, match="find the end of the log"):
        await log.ping()


# Snapshot marks


@pytest.mark.parametrize("is_own", [False, True])
@pytest.mark.parametrize("is_extra", [False, True])
async def test_a_snapshot_mark_is_read_as_it_was_requested(cluster, log, is_own, is_extra):
    await cluster.mark()
    await cluster.command()

    if is_extra:
        await log.announce_extra_mark()
    if is_own:
        await log.request_own_snapshot()
    else:
        await log.request_snapshot()
    await log.read_barrier()

    assert cluster.servers.records[-1].kind == "mark"
    assert log.is_mark_optional(2) == is_own
    assert log.is_mark_extra() == is_extra
    assert log.bytes_since(2) == 0 < log.bytes_since(1)
    assert not log.is_mark_optional(99)


@pytest.mark.parametrize("first_checksum", ["another node's", "its own"])
async def test_a_skipped_mark_is_reported_to_an_uploader_that_waits(cluster, log, first_checksum):
    mark = await cluster.mark()
    uploader = log.node_name if first_checksum == "its own" else "b"
    await cluster.tell(_records.pack_state(uploader, mark.index, b""))

    log.skip_mark(mark.index)
    log.skip_mark(99)
    await asyncio.sleep(HEARTBEAT_S)

    skipped = "state", _records.pack_skipped(log.node_name, [mark.index])
    assert (skipped in cluster.records_after(mark)) == (uploader == "b")


async def test_a_host_that_skips_a_mark_repeats_its_duty_at_once(cluster, log):
    await log.tell_duty(SERVES)
    assert log.duties() == {log.node_name: SERVES}
    mark = await cluster.mark()

    log.skip_mark(mark.index)
    await asyncio.sleep(MOMENT_S)

    assert cluster.records_after(mark) == [("state", _records.pack_duty(log.node_name, SERVES))]


async def test_a_declined_mark_is_reported_to_a_node_that_has_asked_for_it(cluster, log):
    mark = await cluster.mark()
    await cluster.tell(_records.pack_awaits("b", mark.index))

    log.decline_mark(mark.index)
    log.decline_mark(99)
    await asyncio.sleep(HEARTBEAT_S)

    skipped = "state", _records.pack_skipped(log.node_name, [mark.index])
    assert skipped in cluster.records_after(mark)


async def test_only_snapshots_after_an_index_count_for_a_node(cluster, log):
    cluster.join("b", "c")
    for names in ["bc", "bc", "b"]:
        mark = await cluster.mark()
        for name in names:
            await cluster.tell(_records.pack_state(name, mark.index, b""))

    assert await log.nodes_without_snapshots(2, after_index=0) == [log.node_name]
    assert await log.nodes_without_snapshots(2, after_index=1) == ["c", log.node_name]


@pytest.mark.parametrize(
    ("retained", "up_to", "kept", "trimmed_to"),
    [
        (2, 2, [3, 2], 2),
        (2, 1, [3, 2], None),
        (3, 3, [3, 2, 1], 1),
        (4, 3, [3, 2, 1], None),
    ],
)
async def test_a_purge_keeps_what_is_retained_and_what_is_after_its_index(
    tmp_path, retained, up_to, kept, trimmed_to
):
    async with ScriptedCluster(tmp_path) as cluster:
        cluster.log.count_retained = lambda _: retained
        await cluster.start()
        marks = {index: await cluster.mark() for index in (1, 2, 3)}
        for mark in marks.values():
            await cluster.publish(mark)

        await cluster.log.purge(up_to)

        assert await cluster.published() == kept
        assert cluster.log.first_index == kept[-1] + 1
        assert cluster.servers.trimmed == marks.get(trimmed_to, Position()).sequence


async def test_a_purge_without_a_snapshot_deletes_nothing(cluster, log):
    await cluster.mark()

    await log.purge(1)

    assert cluster.servers.trimmed == 0


# What the log says of its machine


async def test_a_stored_retention_is_read_back(log):
    retention = Retention(set_ns=1, max_age_s=60.0, max_bytes=1000)

    await log.store_retention(retention)
    await log.read_barrier()

    assert log.retention == retention


async def test_the_first_version_is_named_once_and_outranks_the_format(cluster, log):
    assert log.named_version() is None
    await log.name_format("custom/1")
    await log.read_barrier()
    assert log.named_version() == "custom/1"

    await log.name_version("custom/2")
    await log.name_version("custom/3")

    assert log.named_version() == "custom/2"
    assert len(cluster.servers.records) == 2


async def test_a_published_snapshot_makes_naming_needless(cluster, log):
    mark = await cluster.mark()
    await cluster.publish(mark)
    await log.purge(0)

    await log.name_format("custom/1")
    await log.name_version("custom/1")

    assert cluster.records_after(mark) == []


async def test_the_version_entries_are_those_of_the_whole_log(cluster, log):
    await log.request_snapshot()

    await log.version_entries()

    assert log.position.sequence == len(cluster.servers.records)


# The other nodes


async def test_the_other_nodes_are_the_live_ones_without_this_one(cluster, log):
    cluster.join("b", "c")
    cluster.leave("c")

    assert await log.other_nodes() == {"b"}


async def test_a_node_is_alive_only_if_it_answers(cluster, log):
    cluster.join("b")
    assert not await log.is_any_alive(set(), limit_s=1)
    assert cluster.servers.records == []
    assert not await log.is_any_alive({"b"}, limit_s=MOMENT_S)

    asking = cluster.begin(log.is_any_alive({"b"}, limit_s=5))
    assert not await ends(asking)
    await cluster.tell(_records.pack_roll_call("b", is_question=False))

    assert await asking


async def test_the_description_has_each_node_with_its_address_and_its_lag(cluster, log):
    await cluster.mark()
    cluster.join("ahead", address="host:1", position=7)
    log.announce("host:2")
    await asyncio.sleep(MOMENT_S)

    assert await log.describe() == {
        "nodes": [
            {"node": log.node_name, "address": "host:2", "unread_messages": 5},
            {"node": "ahead", "address": "host:1", "unread_messages": 0},
        ]
    }


async def test_the_description_has_a_difference_that_another_live_node_has_found(cluster, log):
    await cluster.tell(_records.pack_duty("b", SERVES, "the answers differ"))
    assert "divergence" not in await log.describe()

    cluster.join("b")

    assert (await log.describe())["divergence"] == "the answers differ"


async def test_the_description_has_a_difference_of_snapshots(cluster, log):
    mark = await cluster.mark()
    await cluster.tell(_records.pack_state("b", mark.index, b"b" * 32))
    await cluster.tell(_records.pack_state("c", mark.index, b"c" * 32))

    assert "the replicas have diverged" in log.divergence
    assert (await log.describe())["divergence"] == log.divergence


async def test_a_node_that_is_cut_off_describes_nothing(cluster, log):
    cluster.store.is_deaf = True
    await asyncio.sleep(5)

    with pytest.raises(CommitLogError, match="cut off from the log: the store: no answer"):
        await log.describe()


async def test_servers_that_hang_are_not_described(cluster, log):
    cluster.store.describe = asyncio.Event().wait

    with pytest.raises(CommitLogError, match="the servers of the store do not answer"):
        await log.describe()

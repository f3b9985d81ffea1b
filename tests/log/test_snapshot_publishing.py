"""Which node of a shared log uploads a snapshot and when, and how the others download it."""

import asyncio
import math
from contextlib import aclosing

import pytest
from log.scripted_cluster import ScriptedCluster, ends

from dengine_sm._base.format_names import KEY_VALUE_FORMAT
from dengine_sm.contract import LogId
from dengine_sm.errors import CommitLogError, DataLossError, SnapshotError
from dengine_sm.log._header import MachineDescription
from dengine_sm.log._records import (
    Activity,
    Duty,
    Position,
    Retention,
    header_in,
    pack_awaits,
    pack_duty,
    pack_retention,
    pack_skipped,
    pack_state,
)
from dengine_sm.log._version_entries import VersionEntry
from dengine_sm.log.store import StoreFullError
from dengine_sm.snapshots import checksum_of

pytestmark = pytest.mark.usefixtures("virtual_time")

CUSTOM = "custom/1"
"""A snapshot format whose checksums the nodes do not compare."""


@pytest.fixture
async def cluster(tmp_path):
    async with ScriptedCluster(tmp_path) as cluster:
        cluster.log.open_for(MachineDescription([KEY_VALUE_FORMAT], "Store"))
        await cluster.start()
        yield cluster


@pytest.fixture
def large_snapshots(monkeypatch):
    """Let the upload of any snapshot be worth a wait of four seconds."""
    monkeypatch.setattr("dengine_sm.log._snapshot_exchange.size_of_files", lambda _: 4 << 20)


def begin_publishing(cluster, mark, **options):
    return cluster.begin(cluster.log.publish_snapshot(*cluster.snapshot(mark, **options)))


async def tell_checksum(cluster, name, mark, **options):
    metadata, _ = cluster.snapshot(mark, **options)
    await cluster.tell(pack_state(name, mark.index, metadata.checksum))


async def version_mark(cluster):
    """Append a command and a version entry, and return the position between the two."""
    await cluster.command()
    await cluster.command(VersionEntry(b"the next version"))
    return Position(cluster.log.position.sequence - 1, cluster.index - 1)


def before_next_upload(cluster, action):
    """Await `action()` when the log under test next begins to write a blob."""
    write_blob = cluster.store.write_blob

    async def act_and_write(chunks):
        cluster.store.write_blob = write_blob
        await action()
        return await write_blob(chunks)

    cluster.store.write_blob = act_and_write


# Who uploads


async def test_a_single_node_uploads_at_once(cluster):
    mark = await cluster.mark()

    assert await ends(begin_publishing(cluster, mark))

    [published] = await cluster.manifest.published()
    assert published.position == mark


async def test_a_node_that_was_not_first_only_tells_its_checksum(cluster):
    mark = await cluster.mark()
    await tell_checksum(cluster, "b", mark)
    metadata, directory = cluster.snapshot(mark)

    await cluster.log.publish_snapshot(metadata, directory)

    told = pack_state(cluster.log.node_name, mark.index, metadata.checksum)
    assert ("state", told) in cluster.records_after(mark)
    assert await cluster.published() == []


async def test_a_snapshot_without_a_mark_is_not_uploaded(cluster):
    await cluster.command()

    assert await ends(begin_publishing(cluster, cluster.log.position))

    assert await cluster.published() == []


@pytest.mark.parametrize("first_node", ["publishes", "declines", "leaves", "hangs"])
async def test_before_a_version_entry_a_node_steps_in_if_the_first_one_fails(cluster, first_node):
    cluster.join("b")
    mark = await version_mark(cluster)
    await tell_checksum(cluster, "b", mark)
    publishing = begin_publishing(cluster, mark)
    assert not await ends(publishing, 9)
    assert not cluster.servers.blobs

    if first_node == "publishes":
        await cluster.publish(mark)
    elif first_node == "declines":
        await cluster.tell(pack_skipped("b", [mark.index]))
    elif first_node == "leaves":
        cluster.leave("b")
    else:
        await asyncio.sleep(1)

    assert await ends(publishing)
    assert await cluster.published() == [mark.index]
    assert len(cluster.servers.blobs) == 1


async def test_publishing_does_not_wait_for_a_node_that_is_stuck_applying(tmp_path):
    async with ScriptedCluster(tmp_path) as cluster:
        await cluster.open()
        await cluster.log.request_snapshot()
        async with aclosing(cluster.log.follow(1)) as items:
            await anext(items)

            publishing = begin_publishing(cluster, cluster.log.position)

            with pytest.raises(CommitLogError, match="no server delivers the log"):
                await ends(publishing, 6)


# The wait for a second checksum


@pytest.mark.parametrize(("other_state", "is_uploaded"), [(b"state", True), (b"diverged", False)])
async def test_the_first_node_uploads_only_if_the_second_checksum_agrees(
    cluster, other_state, is_uploaded
):
    cluster.join("b", "c")
    mark = await cluster.mark()
    publishing = begin_publishing(cluster, mark)
    assert not await ends(publishing, 2.5)

    await tell_checksum(cluster, "b", mark, content=other_state)

    assert await ends(publishing)
    assert bool(await cluster.published()) == is_uploaded


async def test_a_checksum_of_another_format_does_not_prevent_the_upload(cluster):
    cluster.join("b")
    mark = await cluster.mark()
    publishing = begin_publishing(cluster, mark)
    assert not await ends(publishing)

    await cluster.tell(pack_state("b", mark.index, bytes(32) + b"kv/1."))

    assert await ends(publishing)
    assert await cluster.published() == [mark.index]


@pytest.mark.parametrize("is_reproducible", [False, True])
async def test_a_custom_snapshot_waits_for_a_checksum_only_if_it_is_reproducible(
    cluster, is_reproducible
):
    if is_reproducible:
        cluster.log.compare_snapshots(CUSTOM)
    cluster.join("b")
    mark = await cluster.mark()

    publishing = begin_publishing(cluster, mark, format=CUSTOM)

    assert await ends(publishing) != is_reproducible


@pytest.mark.parametrize("other_node", ["skips", "leaves", "awaits it", "stays silent"])
async def test_the_first_node_uploads_alone_if_no_second_checksum_can_come(cluster, other_node):
    cluster.join("b")
    mark = await cluster.mark()
    publishing = begin_publishing(cluster, mark)
    assert not await ends(publishing)

    if other_node == "skips":
        await cluster.tell(pack_skipped("b", [mark.index]))
    elif other_node == "leaves":
        cluster.leave("b")
    elif other_node == "awaits it":
        await cluster.tell(pack_awaits("b", mark.index))
    else:
        assert not await ends(publishing, 4)

    assert await ends(publishing, 1.5)
    assert await cluster.published() == [mark.index]


async def test_a_node_that_has_got_its_awaited_snapshot_is_waited_for_again(cluster):
    cluster.join("b")
    awaited = await cluster.mark()
    await cluster.tell(pack_awaits("b", awaited.index))
    await cluster.publish(awaited)
    await cluster.log.purge(0)

    publishing = begin_publishing(cluster, await cluster.mark())

    assert not await ends(publishing)


@pytest.mark.parametrize("is_optional", [False, True])
async def test_a_host_with_a_duty_is_not_waited_for_at_an_optional_mark(cluster, is_optional):
    cluster.join("b")
    await cluster.tell(pack_duty("b", Duty(CUSTOM, Activity.SERVES)))
    mark = await cluster.mark(is_optional=is_optional)

    assert await ends(begin_publishing(cluster, mark)) == is_optional


async def test_a_node_that_waits_for_a_checksum_gives_way_to_a_newer_snapshot(cluster):
    cluster.join("b")
    publishing = begin_publishing(cluster, await cluster.mark())
    assert not await ends(publishing)

    await cluster.publish(await cluster.mark())

    assert await ends(publishing, 1.5)
    assert len(cluster.servers.blobs) == 1


async def test_a_node_stops_waiting_for_a_checksum_at_a_mark_that_it_has_forgotten(cluster):
    cluster.join("b")
    mark = await cluster.mark()
    publishing = begin_publishing(cluster, mark)
    assert not await ends(publishing)

    for _ in range(8):
        await cluster.mark()

    assert await ends(publishing, 1.5)
    assert await cluster.published() == [mark.index]


# The wait for an earlier upload


async def begin_earlier_upload(cluster):
    """Let the live node `b` become the uploader of a snapshot, and return that one's position."""
    cluster.join("b")
    earlier = await cluster.mark()
    await cluster.tell(pack_state("b", earlier.index, b""))
    return earlier


@pytest.mark.usefixtures("large_snapshots")
@pytest.mark.parametrize(
    "uploader", ["publishes", "fails", "leaves", "takes the next snapshot", "hangs"]
)
async def test_an_upload_begins_when_the_earlier_one_has_ended(cluster, uploader):
    earlier = await begin_earlier_upload(cluster)
    mark = await cluster.mark()
    publishing = begin_publishing(cluster, mark, format=CUSTOM)
    assert not await ends(publishing, 1)

    if uploader == "publishes":
        await cluster.publish(earlier)
    elif uploader == "fails":
        await cluster.tell(pack_skipped("b", [earlier.index]))
    elif uploader == "leaves":
        cluster.leave("b")
    elif uploader == "takes the next snapshot":
        await cluster.tell(pack_state("b", mark.index, b""))
    else:
        assert not await ends(publishing, 2.5)

    assert await ends(publishing, 1)
    assert mark.index in await cluster.published()


@pytest.mark.usefixtures("large_snapshots")
@pytest.mark.parametrize("kind", ["optional", "before a version entry"])
async def test_an_urgent_upload_does_not_wait_for_an_earlier_one(cluster, kind):
    await begin_earlier_upload(cluster)
    if kind == "optional":
        mark = await cluster.mark(is_optional=True)
    else:
        mark = await version_mark(cluster)

    assert await ends(begin_publishing(cluster, mark, format=CUSTOM))

    assert await cluster.published() == [mark.index]


@pytest.mark.usefixtures("large_snapshots")
async def test_an_upload_does_not_wait_for_a_later_one(cluster):
    mark = await cluster.mark()
    await begin_earlier_upload(cluster)

    assert await ends(begin_publishing(cluster, mark, format=CUSTOM))


# The upload


async def test_an_upload_begins_again_if_an_older_snapshot_is_published_meanwhile(cluster):
    older = await cluster.mark()
    mark = await cluster.mark()
    before_next_upload(cluster, lambda: cluster.publish(older))

    assert await ends(begin_publishing(cluster, mark))

    published = await cluster.manifest.published()
    assert [(snapshot.position, snapshot.blob) for snapshot in published] == [(mark, 2), (older, 0)]


@pytest.mark.parametrize("is_newer", [False, True])
async def test_an_upload_is_dropped_if_a_snapshot_as_new_is_published_meanwhile(cluster, is_newer):
    mark = await cluster.mark()
    other = await cluster.mark() if is_newer else mark
    before_next_upload(cluster, lambda: cluster.publish(other))

    assert await ends(begin_publishing(cluster, mark))

    assert await cluster.published() == [other.index]
    assert len(cluster.servers.blobs) == 2


@pytest.mark.parametrize("moment", ["before the checksum", "during the upload"])
async def test_a_conversion_is_not_published_after_another_one(cluster, moment):
    exchange = cluster.log.snapshot_exchange()
    exchange.begin_conversion(0)
    earlier = await cluster.mark()
    mark = await cluster.mark()
    if moment == "before the checksum":
        await cluster.publish(earlier, format=CUSTOM)
    else:
        before_next_upload(cluster, lambda: cluster.publish(earlier, format=CUSTOM))

    with pytest.raises(SnapshotError, match="another host has published its state"):
        await begin_publishing(cluster, mark, format=CUSTOM)

    assert await cluster.published() == [earlier.index]
    assert (await exchange.rival_conversion()).last_included.index == earlier.index


async def test_a_conversion_is_no_rival_of_itself_if_its_commit_gets_no_answer(cluster):
    async def commit_and_hang(*arguments, **options):
        await commit(*arguments, **options)
        await asyncio.Future()

    commit = cluster.log._manifest.commit
    cluster.log._manifest.commit = commit_and_hang
    exchange = cluster.log.snapshot_exchange()
    exchange.begin_conversion(0)

    assert not await ends(begin_publishing(cluster, await cluster.mark(), format=CUSTOM))

    assert (await exchange.rival_conversion(), exchange.conversion) == (None, None)


async def test_a_damaged_snapshot_is_not_published_and_the_other_nodes_are_told(cluster):
    mark = await cluster.mark()
    metadata, directory = cluster.snapshot(mark)
    (directory / "rows").write_bytes(b"damaged")

    with pytest.raises(SnapshotError, match="does not match its checksum"):
        await cluster.log.publish_snapshot(metadata, directory)
    await asyncio.sleep(1.5)

    assert await cluster.published() == []
    skipped = pack_skipped(cluster.log.node_name, [mark.index])
    assert ("state", skipped) in cluster.records_after(mark)


@pytest.mark.parametrize("refused_call", ["write_blob", "swap_manifest"])
async def test_a_full_store_loses_no_records_for_a_snapshot(cluster, refused_call):
    async def refuse(*_):
        raise StoreFullError("full")

    await cluster.publish(await cluster.mark())
    mark = await cluster.mark()
    setattr(cluster.store, refused_call, refuse)

    with pytest.raises(StoreFullError):
        await cluster.log.publish_snapshot(*cluster.snapshot(mark))

    assert cluster.servers.trimmed == 0


async def test_the_uploader_repeats_the_retention_after_the_mark(cluster):
    retention = Retention(set_ns=1, max_age_s=60.0, max_bytes=1000)
    await cluster.tell(pack_retention("b", retention))
    mark = await cluster.mark()

    assert await ends(begin_publishing(cluster, mark))

    repeated = pack_retention(cluster.log.node_name, retention)
    assert ("state", repeated) in cluster.records_after(mark)


async def test_the_uploader_repeats_the_header_if_the_mark_has_moved(cluster):
    cluster.join("b")
    mark = await cluster.mark()
    publishing = begin_publishing(cluster, mark)
    assert not await ends(publishing)

    await cluster.append("mark", b"")
    await tell_checksum(cluster, "b", mark)

    assert await ends(publishing)
    [published] = await cluster.manifest.published()
    assert any(map(header_in, cluster.servers.records[published.position.sequence :]))


# The age of the newest snapshot


async def test_the_age_is_that_of_the_newest_snapshot_that_any_node_has_taken(cluster):
    assert await cluster.log.published_age_s() == math.inf

    await asyncio.sleep(1)
    await cluster.publish(await cluster.mark())
    await asyncio.sleep(2)
    mark = await cluster.mark()
    await asyncio.sleep(1)
    assert await cluster.log.published_age_s() == pytest.approx(3, abs=0.2)

    await tell_checksum(cluster, "b", mark)
    assert await cluster.log.published_age_s() == pytest.approx(1, abs=0.2)


# The download


@pytest.fixture
def target(tmp_path):
    directory = tmp_path / "fetched"
    directory.mkdir()
    return directory


async def test_only_a_newer_snapshot_is_downloaded(cluster, target):
    assert await cluster.log.fetch_snapshot(LogId.ZERO, target) is None
    older = await cluster.publish(await cluster.mark(), content=b"older")
    newest = await cluster.publish(await cluster.mark(), content=b"newest")

    assert await cluster.log.fetch_snapshot(newest.last_included, target) is None
    assert list(target.iterdir()) == []

    assert await cluster.log.fetch_snapshot(older.last_included, target) == newest
    assert checksum_of(target) == newest.checksum


async def test_a_snapshot_that_is_replaced_during_its_download_gives_way(cluster, target):
    await cluster.publish(await cluster.mark(), content=b"replaced")
    mark = await cluster.mark()
    read_blob = cluster.store.read_blob

    async def replace_and_read(reference):
        cluster.store.read_blob = read_blob
        await cluster.publish(mark, content=b"newest")
        await cluster.manifest.delete_before((await cluster.manifest.published())[0])
        async for chunk in read_blob(reference):
            yield chunk

    cluster.store.read_blob = replace_and_read

    fetched = await cluster.log.fetch_snapshot(LogId.ZERO, target)

    assert fetched.last_included.index == mark.index
    assert (target / "rows").read_bytes() == b"newest"


async def test_a_listed_snapshot_without_its_blob_is_lost_data(cluster, target):
    await cluster.publish(await cluster.mark())
    cluster.servers.trim_blobs(1)

    with pytest.raises(DataLossError, match="the published snapshot is incomplete"):
        await cluster.log.fetch_snapshot(LogId.ZERO, target)


async def test_downloads_that_fail_for_seconds_are_an_outage(cluster, target):
    async def refuse():
        await asyncio.sleep(2)
        raise CommitLogError("no permission")

    async def hang(_after):
        await asyncio.Event().wait()

    cluster.store.read = hang  # a read that succeeds would end the outage
    cluster.store.read_manifest = refuse
    for _ in range(2):
        with pytest.raises(CommitLogError):
            await cluster.log.fetch_snapshot(LogId.ZERO, target)

    assert cluster.log.outage == "the store: no permission"

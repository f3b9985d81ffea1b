"""A node of a shared log keeps two snapshots while it gains a third, however it gains them."""

from __future__ import annotations

import asyncio
import copy
import errno
import os
import shutil
from contextlib import closing

import pytest
from support.virtual_time import VirtualStore

from dengine_sm import CommitLogError, DataLossError, NodeBuilder, SimpleStateMachine, StorageError
from dengine_sm.config import HistorySection, NodeConfig, NodeSection
from dengine_sm.kv import Put, encode_command
from dengine_sm.log.shared import SharedLog
from dengine_sm.node._internal import build_as
from dengine_sm.node._role import Purpose, Role
from dengine_sm.node._snapshots.retention import Purger
from dengine_sm.node._state.data_directory import DataDirectory
from dengine_sm.node._state.rebuild import trim_snapshots
from dengine_sm.snapshots import SnapshotStore

pytestmark = pytest.mark.usefixtures("virtual_time")

PUT = encode_command(Put(b"key", b"value"))
NO_HISTORY = HistorySection()


class Counter(SimpleStateMachine):
    count = 0

    def apply(self, command):
        self.count += 1
        return b""

    def query(self, query):
        return b"%d" % self.count

    def save(self, path):
        path.write_text(str(self.count))

    def load(self, path):
        self.count = int(path.read_text())


def node_in(directory, machine="memory", *, log="log", is_temporary=False, history=NO_HISTORY):
    config = NodeConfig(node=NodeSection(data_dir=directory), history=history)
    shared = SharedLog(directory / "log", VirtualStore(log))
    builder = NodeBuilder(config).state_machine(machine).commit_log(shared)
    return build_as(Role(purpose=Purpose.TEMPORARY if is_temporary else Purpose.HOST), builder)


def indexes_in(directory):
    """Return the log indexes of a data directory's snapshots, oldest first."""
    listed = SnapshotStore(directory / "snapshots").list()
    return [snapshot.metadata.last_included.index for snapshot in reversed(listed)]


async def add_snapshot(node):
    await node.propose(PUT)
    metadata = await node.take_snapshot()
    return metadata.last_included.index


async def keep_every_snapshot(service, directory, count=5):
    """Copy each of a node's next snapshots into a data directory, as 0.13.0 kept its downloads."""
    for _ in range(count):
        await add_snapshot(service)
        original = service.config.node.data_dir / "snapshots"
        shutil.copytree(original, directory / "snapshots", dirs_exist_ok=True)
    return indexes_in(directory)


@pytest.mark.slow
@pytest.mark.parametrize("machine", ["file", Counter])
async def test_a_short_client_keeps_two_of_its_downloads(tmp_path, machine):
    taken = []
    async with node_in(tmp_path / "service", machine) as service:
        for _ in range(3):
            for _ in range(3):  # so that the log no longer continues a stored state
                newest = await add_snapshot(service)
            taken.append(newest)

            async with node_in(tmp_path / "job", machine, is_temporary=True) as job:
                await job.propose(PUT)

            assert indexes_in(tmp_path / "job") == taken[-2:]


async def test_a_client_that_fails_to_load_its_downloads_keeps_two(tmp_path, monkeypatch):
    async def fail_to_load(*_):
        raise MemoryError

    async with node_in(tmp_path / "service") as service:
        monkeypatch.setattr("dengine_sm.node._state.rebuild.install_into", fail_to_load)
        taken = []
        for _ in range(3):
            taken.append(await add_snapshot(service))
            with pytest.raises(Exception, match="memory"):
                await node_in(tmp_path / "job", is_temporary=True).start()

    assert indexes_in(tmp_path / "job") == taken[-2:]


@pytest.mark.parametrize("machine", ["memory", "file"])
async def test_a_start_that_downloads_nothing_trims_what_an_earlier_release_has_left(
    tmp_path, machine
):
    history = HistorySection(max_age_s=3600)
    async with node_in(tmp_path / "service", machine, history=history) as service:
        async with node_in(tmp_path / "job", machine, is_temporary=True):
            pass
        left = await keep_every_snapshot(service, tmp_path / "job")
    assert len(left) == 5

    async with node_in(tmp_path / "job", machine, is_temporary=True, history=history) as job:
        assert await job.read(b"key") == b"value"
        assert indexes_in(tmp_path / "job") == left[-2:]
        assert len(job._core.shared._follower.published) == 5


async def test_the_old_snapshots_make_room_before_a_download(tmp_path, monkeypatch):
    async def fill_the_disk(*_):
        raise StorageError(os.strerror(errno.ENOSPC))

    async with node_in(tmp_path / "service") as service:
        left = await keep_every_snapshot(service, tmp_path / "job")
        await add_snapshot(service)

    monkeypatch.setattr(SharedLog, "fetch_snapshot", fill_the_disk)
    with pytest.raises(StorageError, match="No space left"):
        await node_in(tmp_path / "job", is_temporary=True).start()

    assert indexes_in(tmp_path / "job") == left[-2:]


async def test_a_start_trims_snapshots_that_were_never_uploaded(tmp_path, monkeypatch):
    async def do_nothing(*_, **__):
        pass

    with monkeypatch.context() as patch:
        patch.setattr(SharedLog, "publish_snapshot", do_nothing)
        patch.setattr(Purger, "purge_for", do_nothing)
        async with node_in(tmp_path, "file") as node:
            left = [await add_snapshot(node) for _ in range(4)]
    assert indexes_in(tmp_path) == left

    async with node_in(tmp_path, "file"):
        assert indexes_in(tmp_path) == left[-2:]


async def test_a_damaged_snapshot_does_not_count(tmp_path):
    async with node_in(tmp_path / "service") as service:
        left = await keep_every_snapshot(service, tmp_path / "job")
    damaged = sorted(tmp_path.glob("job/snapshots/*/rows.cbor"))[-2]
    damaged.write_bytes(b"damaged")

    async with node_in(tmp_path / "job", is_temporary=True):
        assert indexes_in(tmp_path / "job") == left[-3:]


async def test_failed_uploads_leave_two_snapshots(tmp_path, monkeypatch):
    async def refuse_upload(*_):
        raise CommitLogError("the upload is refused")

    monkeypatch.setattr(VirtualStore, "write_blob", refuse_upload)
    async with node_in(tmp_path) as node:
        for _ in range(4):
            with pytest.raises(CommitLogError, match="refused"):
                await add_snapshot(node)

        assert len(indexes_in(tmp_path)) == 2


async def test_the_snapshots_of_another_log_are_kept(tmp_path):
    async with node_in(tmp_path / "service") as service:
        left = await keep_every_snapshot(service, tmp_path / "job")
    await asyncio.sleep(2)  # a log's term is the second of its creation
    async with node_in(tmp_path / "other", log="other") as other:
        await other.propose_many([PUT] * 10)
        await other.take_snapshot()

    with pytest.raises(CommitLogError, match="is not from"):
        await node_in(tmp_path / "job", log="other").start()

    assert indexes_in(tmp_path / "job") == left


async def test_snapshots_of_entries_that_the_log_has_lost_are_kept(tmp_path):
    async with node_in(tmp_path / "service") as service:
        await add_snapshot(service)
        servers = VirtualStore.logs["log"]
        names = "records", "positions", "trimmed", "blobs", "manifest"
        old_copy = {name: copy.copy(getattr(servers, name)) for name in names}
        left = await keep_every_snapshot(service, tmp_path / "job")
    vars(servers).update(old_copy)

    with pytest.raises(DataLossError):
        await node_in(tmp_path / "job").start()

    assert indexes_in(tmp_path / "job") == left


async def test_a_cache_that_was_set_aside_or_has_replaced_the_locked_one_is_kept(tmp_path, caplog):
    cache = tmp_path / "cache"
    with closing(DataDirectory(cache, is_cache=True)) as directory:
        directory.open(require_data=False)
        async with node_in(tmp_path / "service") as service:
            left = await keep_every_snapshot(service, cache)
            aside = cache.rename(tmp_path / "aside")
            shutil.copytree(aside, cache)

            store = SnapshotStore(directory.snapshots)
            await trim_snapshots(service._core.shared, directory, store)

    assert indexes_in(cache) == indexes_in(aside) == left
    assert "was deleted while the node ran" in caplog.text

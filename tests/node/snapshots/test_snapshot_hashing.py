"""A process hashes a built-in machine's snapshot once, and still finds each later damage."""

import hashlib
import os
import shutil

import pytest
from support import shared_nodes as shared
from support.nodes import node_on
from support.sums import Sum

from dengine_sm import Machine, NodeBuilder, NodeConfig, SnapshotError, command
from dengine_sm.config import NodeSection
from dengine_sm.errors import DataLossError
from dengine_sm.kv import Put, encode_command
from dengine_sm.log.shared import SharedLog
from dengine_sm.node._internal import core_of
from dengine_sm.snapshots import _store, checksum_of, send_files

SIZE = 1 << 19
DAMAGED = "damaged: it does not match its checksum"
VALUE = os.urandom(SIZE)


class Note(Machine):
    data: bytes = b""
    changes: int = 0

    @command
    def put(self, data: bytes) -> None:
        self.data = self.data or data
        self.changes += 1


class LargeSum(Sum):
    def save(self, path):
        path.write_text(str(self.total).ljust(SIZE))


def host_of(directory, name, machine):
    log = SharedLog(directory / name / "log", shared.Unsynced(directory / "log.db"))
    builder = NodeBuilder(NodeConfig(node=NodeSection(data_dir=directory / name))).commit_log(log)
    return (builder.state_machine(machine) if machine else builder).build()


async def change(node, machine=None, data=b"1"):
    if machine is Note:
        await node.execute(Note.put, data)
    else:
        await node.propose(b"1" if machine else encode_command(Put(data[:8], data)))


@pytest.fixture
def passes(monkeypatch):
    """Return a function that tells how often `SIZE` bytes were hashed since its last call."""

    class Counted:
        def __init__(self, data=b""):
            self._hash = sha256()
            self.digest = self._hash.digest
            self.hexdigest = self._hash.hexdigest
            self.update(data)

        def update(self, data):
            if len(data) >= SIZE:  # a snapshot's file is one piece, and nothing else is as large
                sizes.append(len(data))
            self._hash.update(data)

    def passes():
        count = round(sum(sizes) / SIZE)
        sizes.clear()
        return count

    sizes = []
    sha256 = hashlib.sha256
    monkeypatch.setattr(hashlib, "sha256", Counted)
    return passes


def flip_a_bit(directory):
    with (directory / "rows.cbor").open("r+b") as file:
        file.seek(SIZE // 2)
        (byte,) = file.read(1)
        file.seek(SIZE // 2)
        file.write(bytes([byte ^ 1]))


@pytest.mark.parametrize("machine", [None, Note])
async def test_the_uploader_and_a_new_host_hash_a_snapshot_once(tmp_path, machine, passes):
    async with host_of(tmp_path, "a", machine) as uploader:
        await change(uploader, machine, VALUE)
        for _ in range(3):
            await change(uploader, machine)
            passes()
            taken = await uploader.take_snapshot()

            assert passes() == 1
        assert await core_of(uploader).log.newest_published() == taken

        async with host_of(tmp_path, "b", machine) as new:
            await core_of(new).snapshotter.newest.forget_damaged()

            assert passes() == 1
            assert [one.metadata for one in core_of(new).manager.snapshots.list()] == [taken]


async def test_a_restart_hashes_again_because_no_crc_is_saved(tmp_path, passes):
    async with host_of(tmp_path, "a", None) as node:
        await change(node, data=VALUE)
        await node.take_snapshot()
    for state in (tmp_path / "a").glob("state*"):
        shutil.rmtree(state)
    passes()

    async with host_of(tmp_path, "a", None):
        assert passes() == 1


async def test_a_node_that_starts_again_verifies_its_snapshot_again(tmp_path):
    node = node_on(tmp_path, "journal")
    async with node:
        await change(node, data=VALUE)
        taken = await core_of(node).snapshotter.take()
    flip_a_bit(taken.directory)

    async with node:
        await core_of(node).snapshotter.newest.forget_damaged()

        assert core_of(node).snapshotter.newest.snapshot is None


async def test_a_custom_machine_is_hashed_at_each_check(tmp_path, passes):
    async with host_of(tmp_path, "a", LargeSum) as node:
        await change(node, LargeSum)
        taken = await core_of(node).snapshotter.take()
        passes()

        for _ in range(2):
            core_of(node).manager.snapshots.verify(taken)

            assert passes() == 1


async def test_the_public_functions_hash_a_known_snapshot(tmp_path, passes):
    async with node_on(tmp_path) as node:
        await change(node, data=VALUE)
        taken = await core_of(node).snapshotter.take()
        passes()

        checksum_of(taken.directory)
        taken.verify()
        [*send_files(taken.directory, checksum=taken.metadata.checksum)]

        assert passes() == 3


async def test_a_bit_that_flips_before_the_publication_is_found(tmp_path, monkeypatch):
    def flip_and_complete(directory, *others):
        flip_a_bit(directory)
        return complete(directory, *others)

    complete = _store._complete
    monkeypatch.setattr(_store, "_complete", flip_and_complete)
    async with node_on(tmp_path) as node:
        await change(node, data=VALUE)

        with pytest.raises(SnapshotError, match=DAMAGED):
            await node.take_snapshot()
        assert core_of(node).manager.snapshots.list() == []


@pytest.mark.parametrize("is_damaged", [False, True])
async def test_a_flipped_bit_is_found_before_the_log_is_purged(tmp_path, is_damaged, caplog):
    async with node_on(tmp_path) as node:
        await change(node, data=VALUE)
        await change(node)
        first = await core_of(node).snapshotter.take()
        if is_damaged:
            flip_a_bit(first.directory)

        await change(node)
        await node.take_snapshot()

        assert (core_of(node).log.first_index == 1) == is_damaged
        assert (DAMAGED in caplog.text) == is_damaged


async def test_a_flipped_bit_is_found_before_an_upload_is_listed(tmp_path, passes):
    async with host_of(tmp_path, "a", None) as node:
        log = core_of(node).log
        publish = log.publish_snapshot

        async def flip_and_publish(metadata, directory):
            flip_a_bit(directory)
            passes()
            await publish(metadata, directory)

        await change(node, data=VALUE)
        log.publish_snapshot = flip_and_publish

        with pytest.raises(SnapshotError, match=DAMAGED):
            await node.take_snapshot()
        assert passes() == 0
        assert await log.newest_published() is None


async def test_a_flipped_bit_is_found_before_a_rebuild_installs(tmp_path, caplog):
    async with node_on(tmp_path) as node:
        await change(node, data=VALUE)
        taken = await core_of(node).snapshotter.take()
        flip_a_bit(taken.directory)
        manager = core_of(node).manager

        await manager.rebuild("it is a test", until=taken.metadata.last_included.index)

        assert manager.applied.index == 0
        assert DAMAGED in caplog.text


async def test_a_flipped_bit_is_found_between_a_download_and_its_install(
    tmp_path, monkeypatch, caplog
):
    def publish_and_flip(*arguments):
        published = publish(*arguments)
        flip_a_bit(published.directory)
        return published

    async with host_of(tmp_path, "a", None) as uploader:
        await change(uploader, data=VALUE)
        await uploader.take_snapshot()
        publish = _store.SnapshotStore.publish
        monkeypatch.setattr(_store.SnapshotStore, "publish", publish_and_flip)

        with pytest.raises(DataLossError, match="no sound snapshot"):
            await host_of(tmp_path, "b", None).start()
        assert DAMAGED in caplog.text


async def test_a_file_that_is_added_later_is_still_ignored(tmp_path):
    async with node_on(tmp_path) as node:
        await change(node)
        taken = await core_of(node).snapshotter.take()
        (taken.directory / ".DS_Store").write_text("clutter")
        store = core_of(node).manager.snapshots

        store.verify(taken)
        sent = b"".join(store.send_files(taken.directory, checksum=taken.metadata.checksum))

        assert b"clutter" not in sent

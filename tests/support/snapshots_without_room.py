"""Takes snapshots on a small file system that has no room for them; see `run_on_small_disk`."""

from __future__ import annotations

import asyncio
import io
import logging
import os
import re
import shutil
import sys
from pathlib import Path

from dengine_sm import NodeBuilder, SimpleStateMachine, StorageError
from dengine_sm.config import NodeConfig, NodeSection, SnapshotSection
from dengine_sm.kv import Put, encode_command
from support.full_disks import fill_up_to
from support.polling import until_async

MIB = 1 << 20
VALUES = {b"%02d" % number: os.urandom(MIB // 4) for number in range(41)}
FREE_MIB = 20
"""With so much room, the log accepts commands, and a snapshot fails after its first blocks."""
LOGGED = io.StringIO()


class Blobs(SimpleStateMachine):
    """A custom state machine whose snapshot has a MiB for each command."""

    count = 0

    def apply(self, command):
        self.count += 1
        return b""

    def query(self, query):
        return b"%d" % self.count

    def save(self, path):
        path.write_bytes(bytes(self.count * MIB))

    def load(self, path):
        self.count = path.stat().st_size // MIB


def node_on(root, machine, min_log_bytes=1 << 30):
    config = NodeConfig(
        node=NodeSection(data_dir=root / "data"),
        snapshot=SnapshotSection(min_log_bytes=min_log_bytes),
    )
    return NodeBuilder(config).state_machine(machine).build()


def leave_free(root, mib):
    fill_up_to(root / "filler", mib * MIB)


async def refusal_of_snapshot(node):
    try:
        await node.take_snapshot()
    except StorageError as exc:
        return str(exc)
    raise AssertionError("the snapshot has fit")


async def put(node, keys):
    for key in keys:
        await node.propose(encode_command(Put(key, VALUES[key])))


async def expect_all_values(node):
    assert dict((await node.scan()).entries) == VALUES


async def outgrow_with_keys(root, backend):
    first, *others, last = VALUES
    async with node_on(root, backend) as node:
        await put(node, [first])
        await node.take_snapshot()
        await put(node, others)
    kept = os.listdir(root / "data/snapshots")

    async with node_on(root, backend) as node:
        leave_free(root, FREE_MIB)
        expected = "needs 27 MiB of free space, but the disk has (19|20) MiB"
        observed = await refusal_of_snapshot(node)
        assert re.search(expected, observed), observed
        assert os.listdir(root / "data/snapshots") == kept
        await put(node, [last])
        await expect_all_values(node)

    # The node only warns if a snapshot that has become due does not fit.
    async with node_on(root, backend, min_log_bytes=MIB):
        await until_async(lambda: "the snapshot needs 27 MiB" in LOGGED.getvalue())

    # The old snapshot and the log still have everything.
    for path in (root / "data").glob("state-*"):
        shutil.rmtree(path)
    (root / "filler").unlink()
    async with node_on(root, backend) as node:
        await expect_all_values(node)

    async with node_on(root, backend) as node:
        leave_free(root, FREE_MIB)
        needed_mib = int(re.search(r"needs (\d+) MiB", await refusal_of_snapshot(node))[1])
        leave_free(root, needed_mib)
        await node.take_snapshot()


async def outgrow_with_blobs(root):
    async with node_on(root, Blobs) as node:
        await node.propose_many([b"add"] * 2)
        await node.take_snapshot()
        await node.propose_many([b"add"] * FREE_MIB)
        leave_free(root, FREE_MIB)

        expected = "needs more than the (19|20) MiB that are free, and the previous one has 3 MiB"
        observed = await refusal_of_snapshot(node)
        assert re.search(expected, observed), observed
        await node.propose(b"add")

    (root / "filler").unlink()
    async with node_on(root, Blobs) as node:
        assert await node.query_bytes(b"") == b"%d" % (FREE_MIB + 3)


if __name__ == "__main__":
    logging.basicConfig(stream=LOGGED)
    directory, name = Path(sys.argv[1]), sys.argv[2]
    is_custom = name == "custom"
    asyncio.run(outgrow_with_blobs(directory) if is_custom else outgrow_with_keys(directory, name))

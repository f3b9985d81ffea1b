"""A custom machine whose snapshots a test watches, holds up or breaks."""

import asyncio
import os
from collections import defaultdict

import pytest
from support.polling import until_async
from support.wallets import wallet

from dengine_sm import Survives
from dengine_sm.node._internal import core_of
from dengine_sm.node._versions.replayed_answers import _NOTE, ANSWERS
from dengine_sm.snapshots import SnapshotStore, checksum_of


class Script:
    """Makes machines, and directs those that a node uses; a trial's machines are left alone.

    A *host* is the name of a node's data directory in `root`.
    """

    def __init__(self, root):
        self.root = root
        self.saves = []
        """The host of each snapshot that was begun."""
        self.writing = set()
        """The hosts that are writing a snapshot."""
        self.failures = {}
        """By host, the error that ends its snapshots."""
        self.padding_bytes = 0
        """The size of a further file in each snapshot."""
        self._gates = defaultdict(open_gate)

    def host_of(self, machine):
        directory = machine.directory
        if directory.is_relative_to(self.root) and "snapshots" not in directory.parts:
            return directory.relative_to(self.root).parts[0]
        return None

    def hold(self, host):
        self._gates[host].clear()

    def release(self, host):
        self._gates[host].set()

    async def held(self, host, taking):
        """Run the coroutine `taking` until a host is writing its snapshot, and return its task."""
        self.hold(host)
        task = asyncio.create_task(taking)
        await until_async(lambda: host in self.writing)
        return task

    def machine(self, version=1, survives=Survives.NOTHING, **members):
        script = self

        class Scripted(wallet(version, survives, **members)):
            async def generate_snapshot_data(self, directory, last_included):
                await super().generate_snapshot_data(directory, last_included)
                (directory / "padding").write_bytes(bytes(script.padding_bytes))
                if host := script.host_of(self):
                    await script._finish_save(host)
                return checksum_of(directory)

        return Scripted

    async def _finish_save(self, host):
        self.saves.append(host)
        self.writing.add(host)
        try:
            await self._gates[host].wait()
        finally:
            self.writing.discard(host)

        if host in self.failures:
            raise self.failures[host]


def open_gate():
    gate = asyncio.Event()
    gate.set()
    return gate


@pytest.fixture
def script(tmp_path):
    return Script(tmp_path)


def snapshots_of(node):
    return SnapshotStore(core_of(node).directory.snapshots).list()


def stored(node):
    """Return the log indexes of the snapshots in a node's data directory, newest first."""
    return [snapshot.metadata.last_included.index for snapshot in snapshots_of(node)]


async def add_snapshots(node, count=1, command=b"1"):
    """Commit a command and take a snapshot, `count` times."""
    for _ in range(count):
        await node.propose(command)
        await node.take_snapshot()


def make_older(directory, age_s):
    modified_s = directory.stat().st_mtime - age_s
    os.utime(directory, (modified_s, modified_s))


def noted_answers(node):
    """Return the log indexes of the answers whose checksums are in a node's data directory."""
    path = core_of(node).directory.path / ANSWERS
    notes = path.read_bytes()[_NOTE.size :]  # after the header
    return [index for index, _, _ in _NOTE.iter_unpack(notes) if index]

"""A real `SharedLog` without a node, among other nodes whose records the test writes.

It needs the fixture `virtual_time`.
"""

import asyncio
from contextlib import AsyncExitStack
from itertools import count

from support.virtual_time import VirtualStore

from dengine_sm._base.format_names import KEY_VALUE_FORMAT
from dengine_sm._base.system.clock import LogClock, SystemClock
from dengine_sm.contract import LogId, SnapshotMetadata
from dengine_sm.log import _records
from dengine_sm.log._retry import RetryPolicy
from dengine_sm.log._snapshot_manifest import SnapshotManifest
from dengine_sm.log.shared import SharedLog
from dengine_sm.log.store import Member, Place
from dengine_sm.snapshots import checksum_of

MOMENT_S = 0.3
"""Long enough for a few calls to the store, and shorter than any wait that the log gives up."""


class ScriptedCluster(AsyncExitStack):
    """`log` is the log under test. The methods act as the other nodes, directly on the servers."""

    def __init__(self, directory):
        super().__init__()
        self.directory = directory
        self.store = VirtualStore(directory)
        self.servers = self.store.servers
        self.manifest = SnapshotManifest(VirtualStore(directory), RetryPolicy(30), lambda _: 99)
        self.log = SharedLog(directory / "node" / "log", self.store, timeout_s=5)
        self.clock = LogClock(SystemClock())
        self.index = 0
        """The log index of the last command that `command` has appended."""
        self._numbers = count(1)

    async def open(self):
        await self.log.open(self.clock, is_new=False)
        self.push_async_callback(self.log.close)

    async def start(self):
        """Open the log, and follow it as a node does."""

        async def follow():
            async for _ in self.log.follow(self.log.first_index):
                pass

        await self.open()
        self.begin(follow())
        await self.log.read_barrier()

    def begin(self, work):
        """Run a coroutine in a task that ends with the test."""

        async def end():
            task.cancel()
            await asyncio.wait([task])

        task = asyncio.create_task(work)
        self.push_async_callback(end)
        return task

    def join(self, *names, address="", position=0):
        """Make nodes live members, until they `leave`."""
        for name in names:
            member = Member(name, address, position, 0)
            self.servers.members[name] = member, self.servers.now_ms() + 10**9

    def leave(self, name):
        del self.servers.members[name]

    async def append(self, kind, data):
        """Append a record, and wait until the log under test has read it."""
        self.servers.append(next(self._numbers), kind, data, Place())
        await self.log.read_barrier()

    async def tell(self, state):
        await self.append("state", state)

    async def command(self, data=b"command"):
        self.index += 1
        await self.append("log", _records.pack_commands(0, self.clock.stamp(), [data]))

    async def mark(self, *, is_optional=False):
        """Append a command and a snapshot mark, and return the position of that mark."""
        await self.command()
        read = self.log.position.sequence
        await self.append("mark", _records.pack_mark(read, is_optional=is_optional))
        return self.log.position

    def snapshot(self, position, *, content=b"state", format=KEY_VALUE_FORMAT, term=None):
        """Write the files of a snapshot, and return its metadata and its directory."""
        directory = self.directory / f"snapshot-{next(self._numbers)}"
        directory.mkdir()
        (directory / "rows").write_bytes(content)
        last = LogId(term or self.servers.identity.created_s, position.index)
        return SnapshotMetadata(last, checksum_of(directory), format), directory

    async def publish(self, position, **options):
        """Publish a snapshot as another node, and return its metadata."""
        metadata, directory = self.snapshot(position, **options)
        uploaded = await self.manifest.upload(metadata, directory, position)
        assert await self.manifest.commit(uploaded)
        return metadata

    async def published(self):
        """Return the log indexes of the published snapshots, the newest first."""
        return [snapshot.position.index for snapshot in await self.manifest.published()]

    def records_after(self, position):
        """Return the kind and the data of each record after a position."""
        return [(record.kind, record.data) for record in self.servers.records[position.sequence :]]


async def ends(task, within_s=MOMENT_S):
    """Tell whether a task ends within some virtual time; raise its error, if it has one."""
    await asyncio.wait([task], timeout=within_s)
    if task.done():
        task.result()
    return task.done()

"""The simulated store with all faults that its contract allows."""

import asyncio
import math
from contextlib import suppress

from simulation.promises import Promise
from simulation.store import Servers, Store
from simulation.world import now

from dengine_sm.errors import CommitLogError
from dengine_sm.log._snapshot_manifest import _unpack
from dengine_sm.log._version_entries import _CHANGE
from dengine_sm.log.contract import PurgedError
from dengine_sm.log.store import Space, StoreFullError, StoreUnavailableError

REFUSALS = {
    "its login": lambda: StoreUnavailableError("wrong password", is_in_doubt=False),
    "its certificate": lambda: StoreUnavailableError("expired", is_in_doubt=False, is_lasting=True),
    "a permission": lambda: CommitLogError("permission denied", is_lasting=True),
    "with a server's error": lambda: CommitLogError("internal error"),
}
DROP_S = 3.0
"""The longest time after a fault in which a call that began during the fault can still fail."""


def is_version_entry(kind, data):
    return kind == "log" and _CHANGE in data


class DiskFullError(StoreFullError):
    is_of_records = False


class RoughServers(Servers):
    """Servers with limited room, which check that no node deletes what a new node needs."""

    max_bytes = math.inf
    used_bytes = 0
    full_s = -math.inf
    """When they last refused a record for lack of room."""
    version_entry_s = math.inf
    """When they got the first version entry."""

    @property
    def has_version_entry(self):
        return self.version_entry_s < math.inf

    @property
    def published_format(self):
        published = _unpack(self.manifest[0])
        return published[0].metadata.format if published else None

    @property
    def published_index(self):
        return max((one.position.index for one in _unpack(self.manifest[0])), default=0)

    def jump(self, by_s):
        """Set the wall clock. The members keep their ages, as STORE-9 requires."""
        self.skew_s += by_s
        for name, (member, seen_ms) in self.members.items():
            self.members[name] = member, seen_ms + int(by_s * 1000)

    def append(self, key, kind, data, after):
        size = 0 if key in self.positions else len(data)
        if self.used_bytes + size > self.max_bytes * (0.9 if kind == "log" else 1):
            self.full_s = now()
            raise StoreFullError("the records have reached max_bytes")
        position = super().append(key, kind, data, after)
        self.used_bytes += size
        if is_version_entry(kind, data):
            self.version_entry_s = min(self.version_entry_s, now())
        return position

    def arrive_late(self, *request):
        with suppress(StoreFullError):
            super().arrive_late(*request)

    def trim(self, position):
        self.used_bytes -= sum(len(one.data) for one in self.records[self.trimmed : position])
        super().trim(position)
        self._check_snapshots()

    def trim_blobs(self, reference):
        super().trim_blobs(reference)
        self._check_snapshots()

    def swap_manifest(self, data, version):
        super().swap_manifest(data, version)
        self._check_snapshots()

    def _check_snapshots(self):
        published = _unpack(self.manifest[0])
        covered = published[0].position.sequence if published else 0
        Promise.JOINS.check(self.trimmed <= covered, f"a gap after record {covered}")
        for one in published[:2]:
            Promise.JOINS.check(self.blobs[one.blob], f"no blob at record {one.position.sequence}")


class RoughStore(Store):
    """A connection that also hangs, refuses, and is slow. `tell` gets each delicate moment."""

    is_silent = False
    """Whether calls hang, until the store drops the connection."""
    loses_answers = False
    """Whether all requests arrive, but no answer does."""
    hangs_read = False
    """Whether a read that begins now returns only when the store is closed."""
    is_full = False
    refusal = None
    """A key of `REFUSALS`."""
    delay_s = 0.0
    """The longest time that a request or answer takes in addition."""
    transfer_s = 0.0
    """The longest time that each step of an upload or download takes."""

    def __init__(self, servers, distance_s, tell):
        super().__init__(servers, distance_s)
        self._tell = tell

    @property
    def max_bytes(self):
        return self.servers.max_bytes

    async def _travel(self, *, is_answer=False):
        if self.delay_s:
            await asyncio.sleep(self._dice.uniform(0, self.delay_s))
        if self.is_silent:
            await self._hang(lambda: self.is_silent)
        if self.loses_answers and is_answer:
            await asyncio.sleep(self._dice.uniform(0.1, DROP_S))
            raise StoreUnavailableError("no answer")
        if self.refusal and not is_answer:
            await asyncio.sleep(self._dice.uniform(0.01, 0.5))
            raise REFUSALS[self.refusal or "its login"]()

        await super()._travel(is_answer=is_answer)
        if not self._is_open:
            raise StoreUnavailableError("the connection is closed", is_in_doubt=is_answer)

    async def _hang(self, lasts):
        while self._is_open and lasts():
            await asyncio.sleep(self._dice.uniform(0.5, DROP_S))
        raise StoreUnavailableError("the connection was dropped")

    async def _require_room(self):
        if self.is_full:
            await self._travel()
            raise DiskFullError("the disk is full")

    async def _transfer(self):
        await asyncio.sleep(self.transfer_s * self._dice.choice([0.02, 1]) * self._dice.random())

    async def append(self, key, kind, data, after):
        assert len(data) <= self.max_record_bytes
        if is_version_entry(kind, data):
            self._tell("version entry")
        if kind == "log":
            self._tell("large append" if len(data) > 10_000 else "append")
        await self._require_room()
        return await super().append(key, kind, data, after)

    async def read(self, after):
        if self.hangs_read:
            await self._hang(lambda: True)
        return await super().read(after)

    async def write_blob(self, chunks):
        self._tell("upload")
        await self._transfer()
        await self._require_room()
        reference = await super().write_blob(chunks)
        await self._transfer()
        return reference

    async def read_blob(self, reference):
        self._tell("download")
        await self._transfer()
        async for chunk in super().read_blob(reference):
            yield chunk
            if await self._call(self.servers.blobs.__getitem__, reference) is None:
                raise PurgedError("the blob was trimmed")

    async def swap_manifest(self, data, version):
        await self._require_room()
        await super().swap_manifest(data, version)

    async def measure_space(self):
        if self.max_bytes == math.inf:
            return None
        return await self._call(Space, self.servers.used_bytes, self.max_bytes, "max_bytes", True)

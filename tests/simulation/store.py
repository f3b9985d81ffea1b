"""A `LogStore` in memory, whose connections have faults. It works in real time too."""

import asyncio
import math
import random
import time
from contextlib import suppress

from dengine_sm.errors import DataLossError
from dengine_sm.log.contract import PurgedError
from dengine_sm.log.store import Identity, MissingLogError, Record, StoreUnavailableError


class Servers:
    """One log. `loop` delivers the late requests, which outlive their senders."""

    def __init__(self, wall_s=time.time, dice=None, loop=None):
        self._wall_s, self.dice, self.loop = wall_s, dice or random.Random(), loop
        self.skew_s, self.identity = 0.0, None
        self.records, self.positions, self.trimmed, self.readers = [], {}, 0, []
        self.blobs, self.manifest, self.members = [], (b"", 0), {}

    def now_ms(self):
        return int((self._wall_s() + self.skew_s) * 1000)

    def open(self, identity):
        if identity and not self.identity:
            raise MissingLogError("there is no log")
        new = Identity(self.dice.randbytes(8).hex(), self.now_ms() // 1000)
        self.identity = self.identity or new
        return self.identity

    def tail(self, after):
        position, tag = after
        if position > len(self.records) or (tag and self.records[position - 1].tag != tag):
            raise DataLossError(f"record {position} is lost")
        return len(self.records)

    def append(self, key, kind, data, after):
        position = self.tail(after) + 1
        if after.position < self.trimmed:
            raise PurgedError("a duplicate may have been trimmed")
        if self.positions.setdefault(key, position) == position:
            self.records.append(Record(position, key, kind, data, self.now_ms()))
            self.wake_readers()
        return self.positions[key]

    def wake_readers(self):
        for loop, event in self.readers:
            loop.call_soon_threadsafe(event.set)

    def arrive_late(self, *request):
        with suppress(PurgedError):
            self.append(*request)

    def trim(self, position):
        self.trimmed = max(self.trimmed, position)

    def trim_blobs(self, reference):
        self.blobs[:reference] = [None] * reference

    def swap_manifest(self, data, version):
        if self.manifest[1] == version:
            self.manifest = data, version + 1

    def announce(self, member):
        self.members[member.name] = member, self.now_ms()

    def live_members(self):
        ages = [(one, self.now_ms() - seen_ms) for one, seen_ms in self.members.values()]
        return [one._replace(elapsed_ms=one.elapsed_ms + ms) for one, ms in ages if ms < 3000]


class Store:
    """One node's connection to the servers."""

    name, max_record_bytes, max_bytes = "the store", 1 << 20, math.inf
    is_cut = _is_open = False
    is_deaf = False
    """Whether only reads fail."""
    loss = 0.0
    """The share of the requests and answers that are lost, and of the appends that arrive late."""

    def __init__(self, servers, distance_s=0.0):
        self.servers, self.distance_s, self._dice = servers, distance_s, servers.dice

    async def _travel(self, *, is_answer=False):
        await asyncio.sleep(self.distance_s * self._dice.uniform(0.5, 1.5))
        if self.is_cut or self._dice.random() < self.loss:
            if self.distance_s:  # the connection is refused, or times out
                await asyncio.sleep(self._dice.choice([0.01, 0.5, 3]))
            raise StoreUnavailableError("unplugged", is_in_doubt=is_answer)

    async def _call(self, work, *arguments):
        await self._travel()
        result = work(*arguments)
        await self._travel(is_answer=True)
        return result

    async def open(self, identity):
        self._is_open = True
        return await self._call(self.servers.open, identity)

    async def close(self):
        self._is_open = False
        self.servers.wake_readers()

    async def append(self, key, kind, data, after):
        servers, request = self.servers, (key, kind, data, after)
        if self._dice.random() < self.loss:
            delay_s, loop = self._dice.uniform(0, 8), servers.loop
            loop.call_soon_threadsafe(loop.call_later, delay_s, servers.arrive_late, *request)
            raise StoreUnavailableError("no answer")
        return await self._call(servers.append, *request)

    async def read(self, after):
        await self._travel()
        if (servers := self.servers).tail(after) == after.position and self._is_open:
            servers.readers.append(reader := (asyncio.get_running_loop(), asyncio.Event()))
            timer = reader[0].call_later(1 if self.distance_s else 0.05, reader[1].set)
            try:
                await reader[1].wait()
            finally:
                timer.cancel()
                servers.readers.remove(reader)
        if self.is_deaf:
            raise StoreUnavailableError("no answer")
        if after.position < servers.trimmed:
            raise PurgedError("the next record was trimmed")
        records = servers.records[after.position : after.position + 64]
        await self._travel(is_answer=True)
        return records

    async def tail(self, after):
        return await self._call(self.servers.tail, after)

    async def trim(self, position):
        await self._call(self.servers.trim, position)

    async def write_blob(self, chunks):
        reference, parts = len(self.servers.blobs), []
        self.servers.blobs.append(parts)
        async for chunk in chunks:
            await self._call(parts.append, chunk)
        return reference

    async def read_blob(self, reference):
        if (parts := await self._call(self.servers.blobs.__getitem__, reference)) is None:
            raise PurgedError("the blob was trimmed")
        for chunk in parts:
            yield chunk

    async def trim_blobs(self, reference):
        await self._call(self.servers.trim_blobs, reference)

    async def read_manifest(self):
        return await self._call(lambda: self.servers.manifest)

    async def swap_manifest(self, data, version):
        await self._call(self.servers.swap_manifest, data, version)

    async def announce(self, member):
        await self._call(self.servers.announce, member)

    async def members(self):
        return await self._call(self.servers.live_members)

    async def describe(self):
        return {}

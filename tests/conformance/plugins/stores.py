"""The store of `new --log`, and variants: some take liberties, the others break a clause."""

from __future__ import annotations

import asyncio
import inspect
import random
import re
import sqlite3
import time
from contextlib import closing
from functools import partial
from pathlib import Path
from string import Template
from typing import Any

from dengine_sm import CommitLogError, DataLossError
from dengine_sm.log.contract import PurgedError
from dengine_sm.log.store import Identity, LogStore, Member, Place, StoreUnavailableError

ROOT = Path(__file__).parents[3]
PAGE = ROOT / "docs/plugins/logs-and-backup-targets.md"


def template_of(kind, name):
    """Return the module that `dengine-sm new` writes, without its docstring."""
    text = (ROOT / f"dengine_sm/cli/templates/new/{kind}.py.tmpl").read_text()
    return Template(text).substitute(name=name).partition('"""\n\n')[2]


def block_with(text):
    """Return the code block of the guide that contains a text."""
    blocks = re.findall(r"^```py\n(.*?)^```", PAGE.read_text(), re.S | re.M)
    return next(block for block in blocks if text in block)


PLUGIN = template_of("log", "sqlite-log")
_module: dict[str, Any] = {"__name__": __name__}
exec(compile(PLUGIN, "sqlite_log.py", "exec", dont_inherit=True), _module)
SqliteStore = _module["SqliteStore"]

BROKEN: dict[str, tuple[str, type]] = {}


def breaks(clause):
    def register(cls):
        BROKEN[cls.__name__] = clause, cls
        return cls

    return register


class Unsynced(SqliteStore):
    """Faster, and the same while the host runs."""

    def connect(self):
        super().connect()
        self.rows("PRAGMA synchronous = OFF")


class Liberal(Unsynced):
    """Does all that the protocol allows: barriers, lazy trims, no tags in append, lost answers."""

    appends = 0

    def insert(self, key, kind, data, after):
        return super().insert(key, kind, data, Place(min(after.position, self.bounds(Place())[1])))

    async def append(self, *arguments):
        position = await super().append(*arguments)
        self.appends += 1
        if self.appends % 11 == 0:
            raise StoreUnavailableError("the answer was lost")
        return position

    async def tail(self, after):
        def barrier():
            last = self.bounds(after)[1]
            return self.insert(time.time_ns(), "barrier", b"", Place(last))

        return await self.transaction(barrier, mode="IMMEDIATE")

    async def trim(self, position):
        await super().trim(position // 8 * 8)


class Lossy(Unsynced):
    """Loses a share of the requests and answers of every method."""

    rate = 0.3
    chance = random.Random(0)

    def lose(self):
        if self.chance.random() < self.rate / 2:
            raise StoreUnavailableError("the answer was lost")

    def __init__(self, path):
        super().__init__(path)
        for name in LogStore.__dict__:
            if inspect.iscoroutinefunction(method := getattr(self, name, None)):
                setattr(self, name, partial(self.lossy, method))

    async def lossy(self, method, *arguments):
        if method.__name__ != "close":
            self.lose()
        result = await method(*arguments)
        if method.__name__ != "close":
            self.lose()
        return result

    async def read_blob(self, reference):
        self.lose()
        async for chunk in super().read_blob(reference):
            yield chunk
        self.lose()


class LosesStatements(Unsynced):
    """Loses the answers of its servers, so a blob of many chunks hardly ever gets through."""

    rate = 0.1
    chance = random.Random(0)

    async def run(self, work, *arguments):
        result = await super().run(work, *arguments)
        if self.chance.random() < self.rate:
            raise StoreUnavailableError("the answer was lost")
        return result


@breaks("STORE-1")
class LeavesGaps(Unsynced):
    def insert(self, *arguments):
        self.rows("UPDATE log SET last = last + 1 WHERE last = 20")
        return super().insert(*arguments)


@breaks("STORE-1")
class CommitsOutOfOrder(Unsynced):
    """Every other record is visible only after a later one, as with an SQL sequence."""

    is_late = True

    def select(self, after):
        records = super().select(after)
        if self.is_late and len(records) > 1:
            self.is_late = False
            return records[1:]
        return records


@breaks("STORE-1")
class CutsLargeRecords(Unsynced):
    def insert(self, key, kind, data, after):
        return super().insert(key, kind, data[: self.max_record_bytes - 1], after)


@breaks("STORE-1")
class TurnsEmptyDataIntoNull(Unsynced):
    def insert(self, key, kind, data, after):
        return super().insert(key, kind, data or None, after)


@breaks("STORE-1")
class StampsRecordsWhenRead(Unsynced):
    def select(self, after):
        return [one._replace(stored_ms=time.time_ns() // 10**6) for one in super().select(after)]


@breaks("STORE-2")
class DuplicatesOnResend(Unsynced):
    def insert(self, key, *arguments):
        return super().insert(time.time_ns(), *arguments)


@breaks("STORE-2")
class RemembersFewKeys(Unsynced):
    def insert(self, key, kind, data, after):
        old = self.rows("SELECT 1 FROM records, log WHERE key = ? AND position < last - 9", key)
        return super().insert(time.time_ns() if old else key, kind, data, after)


@breaks("STORE-2")
class DuplicatesAfterTrim(Unsynced):
    def insert(self, key, kind, data, after):
        return super().insert(key, kind, data, Place(self.bounds(after)[1]))


@breaks("STORE-2")
class LosesCancelledAppends(Unsynced):
    """Takes a key for stored as soon as it is sent."""

    sent = None

    async def append(self, key, *arguments):
        self.sent = self.sent or {}
        if key not in self.sent:
            self.sent[key] = 1
            await asyncio.sleep(0)
            self.sent[key] = await super().append(key, *arguments)
        return self.sent[key]


@breaks("STORE-3")
class LosesTheManifest(Unsynced):
    def find_or_create(self):
        identity = super().find_or_create()
        self.rows("UPDATE log SET manifest = x''")
        return identity


@breaks("STORE-4")
class AnswersTailFromACache(Unsynced):
    cached = 0

    async def tail(self, after):
        stale, self.cached = self.cached, await super().tail(after)
        return stale


@breaks("STORE-5")
class IgnoresTags(Unsynced):
    def bounds(self, after):
        return super().bounds(Place(after.position))


@breaks("STORE-5")
class WaitsPastTheEnd(Unsynced):
    def select(self, after):
        return [] if after.position > self.bounds(Place())[1] else super().select(after)


@breaks("STORE-6")
class TrimsTooMuch(Unsynced):
    async def trim(self, position):
        await super().trim(position and position + 1)


@breaks("STORE-6")
class SkipsTrimmedRecords(Unsynced):
    def bounds(self, after):
        return 0, super().bounds(after)[1]


@breaks("STORE-6")
class TakesTrimmedForLost(Unsynced):
    async def tail(self, after):
        trimmed, last = await self.transaction(self.bounds, after)
        if after.position < trimmed:
            raise DataLossError("no such record")
        return last


@breaks("STORE-6")
class StartsAgainWhenEmpty(Unsynced):
    async def trim(self, position):
        await super().trim(position)
        await self.sql("UPDATE log SET last = 0, trimmed = 0 WHERE last = trimmed")


@breaks("STORE-7")
class LosesAChunk(Unsynced):
    async def write_blob(self, chunks):
        blob, count = await super().write_blob(chunks)
        return [blob, min(count, 10)]


@breaks("STORE-7")
class SortsChunksAsText(Unsynced):
    async def read_blob(self, reference):
        chunks = [chunk async for chunk in super().read_blob(reference)]
        for number in sorted(range(len(chunks)), key=str):
            yield chunks[number]


@breaks("STORE-7")
class EndsTrimmedBlobsQuietly(Unsynced):
    async def read_blob(self, reference):
        try:
            async for chunk in super().read_blob(reference):
                yield chunk
        except PurgedError:
            return


@breaks("STORE-7")
class TrimsNewerBlobs(Unsynced):
    async def trim_blobs(self, reference):
        await self.sql("DELETE FROM chunks WHERE blob <> ?", reference[0])


@breaks("STORE-7")
class SwapsWithoutComparing(Unsynced):
    async def swap_manifest(self, data, version):
        await self.sql("UPDATE log SET manifest = ?, version = version + 1", data)


@breaks("STORE-8")
class MakesAMissingLogAnew(Unsynced):
    async def open(self, identity):
        return await super().open("")


@breaks("STORE-8")
class HasOneIdentityForAllLogs(Unsynced):
    async def open(self, identity):
        return Identity("log", (await super().open(identity)).created_s)


@breaks("STORE-9")
class SeesOnlyItself(Unsynced):
    member = None

    async def announce(self, member):
        self.member = member

    async def members(self):
        return [self.member] if self.member else []


@breaks("STORE-1")
class KeepsKeysAsFloats(Unsynced):
    """As a store does that passes them through JSON or Lua."""

    def insert(self, key, *arguments):
        return super().insert(min(int(float(key)), 2**63 - 1), *arguments)


@breaks("STORE-1")
class KeepsKeysIn32Bits(Unsynced):
    def insert(self, key, *arguments):
        return super().insert(key % 2**32, *arguments)


@breaks("STORE-1")
class StripsLineEnds(Unsynced):
    def insert(self, key, kind, data, after):
        return super().insert(key, kind, data.removesuffix(b"\r\n"), after)


@breaks("STORE-9")
class IgnoresTheCaseOfNodes(Unsynced):
    async def announce(self, member):
        await super().announce(member._replace(name=member.name.lower()))


@breaks("STORE-10")
class NeverWaits(Unsynced):
    async def read(self, after):
        return await self.transaction(self.select, after)


@breaks("STORE-10")
class NeverWakes(Unsynced):
    async def read(self, after):
        if not (records := await super().read(after)):
            await asyncio.sleep(0.65)
        return records


@breaks("STORE-10")
class BlocksTheLoop(Unsynced):
    async def read(self, after):
        if not (records := await self.transaction(self.select, after)):
            time.sleep(0.3)
        return records


@breaks("STORE-10")
class SpinsWhileItWaits(Unsynced):
    async def read(self, after):
        end_s = time.monotonic() + 0.1
        while time.monotonic() < end_s:
            await asyncio.sleep(0)
        return await self.transaction(self.select, after)


class Careless(Unsynced):
    """Runs some statements also on the logs whose names begin with its own."""

    pattern = "{}*"

    def on_neighbours(self, sql, *arguments):
        found = []
        for path in self.path.parent.glob(self.pattern.format(self.path.name)):
            if path != self.path and path.name.isalnum():
                with closing(sqlite3.connect(path, timeout=60)) as db, db:
                    found += db.execute(sql, arguments).fetchall()
        return found


@breaks("STORE-11")
class TrimsByPrefix(Careless):
    async def trim(self, position):
        await super().trim(position)
        self.on_neighbours("UPDATE log SET trimmed = min(?, last)", position)


@breaks("STORE-11")
class TrimsTheBlobsOfAllLogs(Careless):
    pattern = "*"

    async def trim_blobs(self, reference):
        await super().trim_blobs(reference)
        self.on_neighbours("DELETE FROM chunks WHERE blob < ?", reference[0])


@breaks("STORE-11")
class SwapsEveryManifestOfAVersion(Careless):
    async def swap_manifest(self, data, version):
        await super().swap_manifest(data, version)
        self.on_neighbours("UPDATE log SET manifest = ? WHERE version = ?", data, version)


@breaks("STORE-11")
class ListsMembersByPrefix(Careless):
    async def members(self):
        rows = self.on_neighbours("SELECT name, address, position, 0 FROM members")
        return [*await super().members(), *map(Member._make, rows)]


@breaks("STORE-11")
class SharesKeysWithOtherLogs(Careless):
    def insert(self, key, *arguments):
        stored = self.on_neighbours("SELECT position FROM records WHERE key = ?", key)
        return stored[0][0] if stored else super().insert(key, *arguments)


@breaks("SIZE")
class RemembersAThousandKeys(Unsynced):
    def insert(self, key, kind, data, after):
        old = self.rows("SELECT 1 FROM records, log WHERE key = ? AND position < last - 1024", key)
        return super().insert(time.time_ns() if old else key, kind, data, after)


@breaks("SIZE")
class SearchesOnePageForADuplicate(Unsynced):
    def insert(self, key, kind, data, after):
        sql = "SELECT 1 FROM records WHERE key = ? AND position > ?"
        is_far = self.rows(sql, key, after.position + 1000)
        return super().insert(time.time_ns() if is_far else key, kind, data, after)


@breaks("SIZE")
class TrimsWholeBatches(Unsynced):
    async def trim(self, position):
        await super().trim(position if position < 1000 else -(-position // 250) * 250)


@breaks("SIZE")
class LeavesAHoleWhenItTrims(Unsynced):
    """Marks one batch as trimmed, but deletes all."""

    async def trim(self, position):
        [(trimmed,)] = await self.sql("SELECT trimmed FROM log")
        await super().trim(min(position, trimmed + 500))
        await self.sql("DELETE FROM records WHERE position <= ?", position)


@breaks("SIZE")
class ReadsOnePageOfChunks(Unsynced):
    def read_blob(self, reference):
        return super().read_blob([reference[0], min(reference[1], 1024)])


@breaks("SIZE")
class ComparesBlobNumbersAsText(Unsynced):
    async def trim_blobs(self, reference):
        await self.sql("DELETE FROM chunks WHERE CAST(blob AS TEXT) < ?", str(reference[0]))


@breaks("SIZE")
class AnswersAtMostFourMegabytes(Unsynced):
    def select(self, after):
        records = super().select(after)
        if sum(len(one.data) for one in records) > 4 << 20:
            raise CommitLogError("the answer is too large")
        return records


@breaks("NODES")
class KeepsBlobsOnOneNode(Unsynced):
    blobs = ()

    async def write_blob(self, chunks):
        self.blobs = [*self.blobs, b"".join([chunk async for chunk in chunks])]
        return [len(self.blobs) - 1]

    async def read_blob(self, reference):
        yield self.blobs[reference[0]]


class Remote(Unsynced):
    """Depends on a network: it exchanges a byte with an echo server after each transaction."""

    timeout_s = greeting_timeout_s = 0.3

    def __init__(self, path, port):
        super().__init__(path)
        self.port, self.connection, self.lock = port, None, asyncio.Lock()

    async def exchange(self):
        async with self.lock:
            try:
                timeout_s = self.timeout_s if self.connection else self.greeting_timeout_s
                if self.connection is None:
                    self.connection = await asyncio.open_connection("127.0.0.1", self.port)
                reader, writer = self.connection
                writer.write(b"x")
                await asyncio.wait_for(reader.readexactly(1), timeout_s)
            except (TimeoutError, EOFError):
                self.on_timeout()
                raise StoreUnavailableError("no answer") from None
            finally:
                if self.thread is None:  # it was closed meanwhile
                    self.disconnect()

    def disconnect(self):
        if self.connection is not None:
            self.connection[1].close()
        self.connection = None

    def on_timeout(self):
        self.disconnect()

    async def transaction(self, *arguments, **keywords):
        result = await super().transaction(*arguments, **keywords)
        await self.exchange()
        return result

    async def close(self):
        await super().close()
        self.disconnect()


@breaks("STORE-12")
class KeepsADeadConnection(Remote):
    def on_timeout(self):
        pass


@breaks("STORE-12")
class WaitsForTheGreeting(Remote):
    greeting_timeout_s = None


@breaks("STORE-12")
class RepeatsUnderANewKey(Remote):
    async def append(self, key, *arguments):
        return await super().append(time.time_ns(), *arguments)


@breaks("STORE-12")
class DeniesALostAnswer(Remote):
    async def append(self, *arguments):
        try:
            return await super().append(*arguments)
        except StoreUnavailableError as exc:
            raise CommitLogError(str(exc)) from exc


def install(directory, code=PLUGIN):
    info = directory / "sqlite_log-1.0.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: sqlite-log\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text("[dengine_sm]\nsqlite-log = sqlite_log\n")
    (directory / "sqlite_log.py").write_text(code)

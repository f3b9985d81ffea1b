"""Storage engines with one plausible mistake each, which loses data or stops a node."""

from __future__ import annotations

import os
import sqlite3
import threading
import time
import zlib
from contextlib import closing, suppress
from functools import partial
from itertools import islice
from types import MappingProxyType
from typing import ClassVar

from conformance.plugins import layered
from conformance.plugins.engines import CreatedInSteps, DictEngine, DictView, OnDisk, Paged
from conformance.plugins.machines import JournalEngine

from dengine_sm import Survives
from dengine_sm.conformance._checks import idle_readers, isolation
from dengine_sm.conformance._engine import faults as engine_faults
from dengine_sm.conformance._engine import long_views, operations, past, races, shared_readers
from dengine_sm.kv import MemoryEngine, state_id


def _failing_writes(trial):
    with engine_faults.failing_writes(trial):
        pass


def _hold(trial):
    operations.run_on_engine(trial, lambda _, engine: list(long_views.hold(engine, 1, 2100)))


def _run(name, module=operations):
    return lambda trial: operations.run_on_engine(trial, getattr(module, name))


PARTS = {
    "many_writes": ("APPLY-4", _run("many_writes")),
    "large_writes": ("APPLY-4", _run("large_writes")),
    "large_values": ("APPLY-4", _run("large_values")),
    "old_state": ("APPLY-4", past.change_old_rows),
    "steady_state": ("APPLY-4", past.overwrite_few_rows),
    "each_write": ("SNAP-1", _run("each_write_beside_a_view", past)),
    "paused_reads": ("READ-1", _run("paused_reads", races)),
    "paused_writes": ("READ-1", _run("paused_writes", races)),
    "paused_flushes": ("READ-1", _run("paused_flushes", races)),
    "edges": ("READ-3", _run("edges")),
    "ranges": ("READ-2", _run("ranges")),
    "old_views": ("SNAP-1", _run("old_views")),
    "other_threads": ("READ-1", _run("other_threads")),
    "concurrent_writes": ("READ-1", _run("concurrent_writes")),
    "kill_during_writes": ("CRASH-1", engine_faults.kill_during_writes),
    "failing_writes": ("CRASH-4", _failing_writes),
    "fail_reads": ("READ-4", engine_faults.fail_reads),
    "leak_views": ("START-2", engine_faults.leak_views),
    "neighbours": ("START-2", isolation.engines),
    "shared_readers": ("SHARE-1", shared_readers.shared_readers),
    "idle_readers": ("READ-1", idle_readers.files_stay_small),
    "held_views": (None, _hold),  # only a test class starts it
}
"""The parts of the kit that test an engine, each with the clause whose check runs it."""
BROKEN_ENGINES: dict[type, str] = {
    layered.DropsDeletionsAboveOldRows: "old_state",
    layered.CancelsADeletionWithANewerRow: "old_state",
    layered.DropsEmptyValuesAboveOldRows: "old_state",
    layered.DropsDeletionsAfterFlushes: "old_state",
    layered.DeletesInTheSharedBuffer: "each_write",
    layered.CachesAnAbsentRowLate: "paused_reads",
    layered.ClearsItsCacheBeforeTheWrite: "paused_writes",
    layered.EmptiesItsBufferTooEarly: "paused_writes",
}


def found_by(part):
    def register(engine):
        BROKEN_ENGINES[engine] = part
        return engine

    return register


def require(condition):
    if not condition:
        raise ValueError("limit exceeded")


@found_by("idle_readers")
class KeepsOldRowsForAnIdleReader(DictEngine):
    has_been_read = False

    def __init__(self, directory):
        super().__init__(directory)
        self.versions = directory / "versions"

    def get(self, key):
        self.has_been_read = True
        return super().get(key)

    def write(self, rows):
        with self.versions.open("ab" if self.has_been_read else "wb") as file:
            file.writelines(filter(None, rows.values()))
        super().write(rows)


@found_by("steady_state")
class CachesByPlaceInItsFile(DictEngine):
    """A compaction begins the file anew, but the cache still has the rows at its old offsets."""

    def open(self):
        super().open()
        self.places, self.cache, self.size = {}, {}, 0

    def write(self, rows):
        super().write(rows)

        if self.size > (1 << 20) + 2 * sum(map(len, self.rows.values())):
            rows, self.size = self.rows, 0
        for key, value in rows.items():
            self.places[key] = self.size
            self.size += len(key) + len(value or b"")

    def get(self, key):
        if (value := self.rows.get(key)) is None:
            return None
        return self.cache.setdefault((key, self.places[key], len(value)), value)


@found_by("steady_state")
class KeepsAVersionInOneByte(DictEngine):
    def open(self):
        super().open()
        self.versions, self.cache = {}, {}

    def write(self, rows):
        super().write(rows)
        self.versions |= {key: (self.versions.get(key, 0) + 1) % 256 for key in rows}

    def get(self, key):
        if key not in self.cache or self.cache[key][0] != self.versions.get(key):
            self.cache[key] = self.versions.get(key), self.rows.get(key)
        return self.cache[key][1]


@found_by("steady_state")
class NeverUpdatesAHotRow(DictEngine):
    def open(self):
        super().open()
        self.reads, self.hot = {}, {}

    def write(self, rows):
        super().write(rows)
        self.reads |= dict.fromkeys(rows, 0)

    def get(self, key):
        self.reads[key] = self.reads.get(key, 0) + 1
        if self.reads[key] == 1000:
            self.hot[key] = self.rows.get(key)
        return self.hot.get(key, self.rows.get(key))


@found_by("many_writes")
class DropsRowsWhenItCompacts(DictEngine):
    writes = 0

    def write(self, rows):
        self.writes += 1
        if self.writes % 1000 == 0:
            self.rows = {}
        super().write(rows)


@found_by("many_writes")
class CachesAbsentKeys(DictEngine):
    def open(self):
        super().open()
        self.absent = set()

    def get(self, key):
        if key not in self.rows:
            self.absent.add(key)
        return None if key in self.absent else self.rows[key]


@found_by("many_writes")
class IgnoresWritesThatOnlyDelete(DictEngine):
    def write(self, rows):
        if any(value is not None for value in rows.values()):
            super().write(rows)


@found_by("many_writes")
class NeverRevivesADeletedKey(DictEngine):
    deleted = frozenset()

    def write(self, rows):
        self.deleted |= {key for key in self.rows.keys() & rows if rows[key] is None}
        super().write({**rows, **dict.fromkeys(self.deleted)})


@found_by("many_writes")
class OverwritesInPlace(DictEngine):
    def write(self, rows):
        old = self.rows.get
        super().write({key: row and row + old(key, b"")[len(row) :] for key, row in rows.items()})


@found_by("many_writes")
class LosesDeletesWhenReopened(JournalEngine):
    survives = Survives.KILL

    def write(self, rows):
        super().write({key: row for key, row in rows.items() if row is not None})
        MemoryEngine.write(self, {key: row for key, row in rows.items() if self.get(key) != row})


@found_by("many_writes")
class RefusesAnEmptyWrite(DictEngine):
    def write(self, rows):
        require(rows)
        super().write(rows)


@found_by("many_writes")
class EmptiesItsArgument(DictEngine):
    def write(self, rows):
        super().write(rows)
        rows.clear()


@found_by("large_writes")
class HasTooFewParameters(DictEngine):
    def write(self, rows):
        require(2 * len(rows) <= 65_535)
        super().write(rows)


@found_by("large_writes")
class DeletesInOneStatement(DictEngine):
    def write(self, rows):
        require(sum(row is None for row in rows.values()) <= 32_766)
        super().write(rows)


@found_by("large_writes")
class EvictsOldRows(DictEngine):
    def write(self, rows):
        super().write(rows)
        self.rows = dict(list(self.rows.items())[-20_000:])


@found_by("large_writes")
class ScansOnePage(DictEngine):
    class View(DictView):
        def scan(self, start, stop):
            return islice(super().scan(start, stop), 10_000)


@found_by("large_writes")
class GetsAtMost999Keys(DictEngine):
    def get_many(self, keys):
        require(len(keys) <= 999)
        return super().get_many(keys)


@found_by("large_writes")
class GetsRepeatedKeysOnce(DictEngine):
    def get_many(self, keys):
        return super().get_many([*dict.fromkeys(keys)])


@found_by("large_values")
class LimitsTheBytesOfAWrite(DictEngine):
    def write(self, rows):
        require(sum(len(row or b"") for row in rows.values()) < 10_000_000)
        super().write(rows)


@found_by("large_values")
class KeepsOldChunksOfAValue(DictEngine):
    def write(self, rows):
        old = {key: row for key, row in self.rows.items() if len(rows.get(key) or b"") > 100_000}
        super().write(rows | {key: rows[key] + row[len(rows[key]) :] for key, row in old.items()})


@found_by("large_values")
class TakesAShortPageForTheLast(DictEngine):
    class View(DictView):
        def scan(self, start, stop):
            size = 0
            for key, row in super().scan(start, stop):
                if (size := size + len(row)) < 4 << 20:
                    yield key, row


@found_by("edges")
class LimitsKeysAfterCompression(DictEngine):
    def write(self, rows):
        require(all(len(zlib.compress(key)) <= 2700 for key in rows if len(key) > 2000))
        super().write(rows)


@found_by("edges")
class LimitsValuesAfterCompression(DictEngine):
    def write(self, rows):
        require(all(len(zlib.compress(row)) < 1 << 16 for row in rows.values() if row))
        super().write(rows)


@found_by("edges")
class DeclaresOneByteTooMany(DictEngine):
    max_key_bytes = 512

    def write(self, rows):
        require(all(len(key) < 512 for key in rows))
        super().write(rows)


class Folding(DictEngine):
    """Takes keys for equal if `fold` does."""

    def write(self, rows):
        stored = {self.fold(key): key for key in self.rows}
        super().write({stored.setdefault(self.fold(key), key): row for key, row in rows.items()})


@found_by("edges")
class IgnoresTrailingSpaces(Folding):
    fold = staticmethod(lambda key: key.rstrip(b" ") if key[:1] == b"a" else key)


@found_by("edges")
class IndexesAPrefixOfKeys(Folding):
    fold = staticmethod(lambda key: key[:3072])


@found_by("edges")
class IndexesAChecksumOfKeys(Folding):
    fold = staticmethod(zlib.crc32)


@found_by("edges")
class EndsKeysAtNul(Folding):
    fold = staticmethod(lambda key: key.partition(b"\0")[0])


@found_by("edges")
class TakesKeysForNumbers(Folding):
    fold = staticmethod(lambda key: int(key) if key.isdigit() else key)


@found_by("edges")
class SortsSignedBytes(DictEngine):
    class View(DictView):
        def scan(self, start, stop):
            return iter(sorted(super().scan(start, stop), key=lambda row: row[0][0] ^ 128))


@found_by("edges")
class HasATombstoneValue(DictEngine):
    def write(self, rows):
        super().write({key: None if row == b"\0" * 4 else row for key, row in rows.items()})


@found_by("edges")
class ScansNoEmptyValues(DictEngine):
    class View(DictView):
        def scan(self, start, stop):
            return (row for row in super().scan(start, stop) if row[1])


@found_by("edges")
class ReturnsBuffers(DictEngine):
    def get(self, key):
        return memoryview(self.rows[key]) if key in self.rows else None


@found_by("edges")
class CannotDeleteAnAbsentKey(DictEngine):
    def write(self, rows):
        require(all(row is not None or key in self.rows for key, row in rows.items()))
        super().write(rows)


@found_by("ranges")
class SkipsKeysBetweenPages(DictEngine):
    class View(DictView):
        def scan(self, start, stop):
            while page := list(islice(super().scan(start, stop), 1000)):
                yield from page
                start = page[-1][0] + b"\1"


@found_by("ranges")
class EndsAtAPageOfTombstones(DictEngine):
    def write(self, rows):
        self.rows = self.rows | rows

    class View(DictView):
        def scan(self, start, stop):
            rows = super().scan(start, stop)
            while page := [row for row in islice(rows, 500) if row[1] is not None]:
                yield from page


@found_by("ranges")
class TakesAnEmptyStopForNone(DictEngine):
    class View(DictView):
        def scan(self, start, stop):
            return super().scan(start, stop or None)


@found_by("ranges")
class SharesOneCursor(DictEngine):
    class View(DictView):
        def scan(self, start, stop):
            self.cursor = super().scan(start, stop)
            return iter(lambda: next(self.cursor, None), None)


@found_by("old_views")
class KeepsFewVersions(DictEngine):
    versions = ()

    def write(self, rows):
        self.versions = (*self.versions[-100:], self.rows)
        super().write(rows)

    class View(DictView):
        def scan(self, start, stop):
            if not any(rows is self.rows for rows in self.engine.versions):
                self.rows = self.engine.rows
            return super().scan(start, stop)


@found_by("old_views")
class PinsAtTheFirstRead(DictEngine):
    class View(DictView):
        def __init__(self, engine):
            self.engine = engine

        def __getattr__(self, name):
            self.rows = self.engine.rows
            return self.rows


@found_by("old_views")
class SharesOneView(DictEngine):
    shared = None

    def view(self):
        self.shared = self.shared or DictView(self)
        self.shared.rows = self.rows
        return self.shared


@found_by("old_views")
class EndsViewsWhenItFlushes(DictEngine):
    views = ()

    def view(self):
        self.views = (*self.views, super().view())
        return self.views[-1]

    def flush(self):
        for view in self.views:
            view.rows = self.rows


@found_by("other_threads")
class FlushesInItsOwnThreadOnly(DictEngine):
    def open(self):
        super().open()
        self.thread = threading.current_thread()

    def flush(self):
        require(self.thread is threading.current_thread())


@found_by("other_threads")
class BindsViewsToTheirThread(DictEngine):
    class View(DictView):
        def __init__(self, engine):
            super().__init__(engine)
            self.thread = threading.current_thread()

        def close(self):
            require(self.thread is threading.current_thread())


@found_by("paused_flushes")
class HidesItsRowsDuringAFlush(DictEngine):
    def flush(self):
        buffer, self.rows = self.rows, {}
        self.rows = buffer.copy()


@found_by("concurrent_writes")
class ShowsLargeWritesInParts(DictEngine):
    part_rows = 2000

    def open(self):
        super().open()
        self.was_viewed = threading.Event()
        earlier = set(threading.enumerate())
        self.new_threads = lambda: set(threading.enumerate()) - earlier

    def view(self):
        view = super().view()
        self.was_viewed.set()
        return view

    def write(self, rows):
        if len(rows) > self.part_rows and self.rows and self.new_threads():
            super().write(dict(islice(rows.items(), self.part_rows)))
            for _ in range(2):  # the first view may be older than the part
                self.was_viewed.clear()
                self.was_viewed.wait(1)
        super().write(rows)


class PinsNothing(DictEngine):
    class View(DictView):
        def get(self, key):
            return self.engine.get(key)


class WritesNotAfterAView(ShowsLargeWritesInParts):
    def write(self, rows):
        require(not (self.rows and self.was_viewed.wait(None if self.new_threads() else 0)))
        DictEngine.write(self, rows)


class WritesNotBesideAView(ShowsLargeWritesInParts):
    """As a database that is locked by its readers, a write fails if a view is opened meanwhile."""

    def write(self, rows):
        self.was_viewed.clear()
        if len(rows) > 1 and self.new_threads():
            self.was_viewed.wait()
            raise OSError("locked")
        DictEngine.write(self, rows)


@found_by("large_writes")
class ShowsHugeWritesInParts(ShowsLargeWritesInParts):
    part_rows = 20_000


@found_by("kill_during_writes")
class CommitsLargeWritesInParts(OnDisk):
    rest = None

    def write(self, rows):
        # The second part waits for the next write, so that no kill can miss the gap.
        items = list(rows.items())
        super().write((self.rest or {}) | dict(items[:2000]))
        self.rest = dict(items[2000:])


@found_by("failing_writes")
class SwallowsIOErrorsOfWrites(OnDisk):
    def open(self):
        super().open()
        self._writer.execute("PRAGMA busy_timeout = 0")

    def write(self, rows):
        try:
            super().write(rows)
        except Exception as exc:
            if isinstance(exc, OSError):
                raise


@found_by("fail_reads")
class TakesAnErrorForAbsent(OnDisk):
    def _connect(self):
        connection = super()._connect()
        connection.execute("PRAGMA busy_timeout = 0")
        return connection

    def open(self):
        super().open()
        self.file = os.open(self._path.with_name("index"), os.O_RDWR | os.O_CREAT)

    def get(self, key):
        with suppress(OSError):
            os.pread(self.file, 1, 0)
            return super().get(key)


@found_by("fail_reads")
class EndsAScanAtAnError(Paged):
    page_rows = 10

    def pages(self, scan, start, stop):
        with suppress(Exception):
            yield from super().pages(scan, start, stop)


@found_by("fail_reads")
class ClaimsChecksums(OnDisk):
    has_checksums = True


@found_by("leak_views")
class NeverFreesAReaderSlot(DictEngine):
    slots = 1024

    def view(self):
        self.slots -= 1
        require(self.slots >= 0)
        return super().view()


@found_by("leak_views")
class LeaksTheCursorOfAnUnfinishedScan(DictEngine):
    class View(DictView):
        def scan(self, start, stop):
            cursor = os.open(os.devnull, os.O_RDONLY)
            yield from super().scan(start, stop)
            os.close(cursor)


@found_by("old_views")
class PoolsAConnectionWithAnOpenCursor(DictEngine):
    """As in SQLite, the cursor keeps the connection's transaction open."""

    stale = None

    class View(DictView):
        cursors = 0

        def scan(self, start, stop):
            self.cursors += 1
            try:
                yield from super().scan(start, stop)
            finally:
                self.cursors -= 1
                self.engine.stale = None

        def close(self):
            if self.cursors:
                self.engine.stale = self.rows

    def get(self, key):
        return (self.stale or self.rows).get(key)


@found_by("held_views")
class RenewsOldViews(DictEngine):
    """As with a transaction that times out, and is begun again."""

    lifetime_s = 0.9

    class View(DictView):
        def __init__(self, engine):
            super().__init__(engine)
            self.end_s = time.monotonic() + engine.lifetime_s

        def get(self, key):
            return (self.engine if time.monotonic() > self.end_s else super()).get(key)


class RenewsViewsAfterFiveSeconds(RenewsOldViews):
    lifetime_s = 5


@found_by("held_views")
class EndsIdleCursors(DictEngine):
    class View(DictView):
        def scan(self, start, stop):
            for row in super().scan(start, stop):
                used_s = time.monotonic()
                yield row
                if time.monotonic() > used_s + 0.9:
                    return


@found_by("held_views")
class KeepsTwoThousandVersions(DictEngine):
    writes = 0

    def write(self, rows):
        self.writes += 1
        super().write(rows)

    class View(DictView):
        def __init__(self, engine):
            super().__init__(engine)
            self.writes = engine.writes

        def get(self, key):
            require(self.engine.writes - self.writes < 2000)
            return super().get(key)


@found_by("large_writes")
class KeepsFewOldRows(DictEngine):
    class View(DictView):
        def get(self, key):
            is_too_old = len(self.rows) - len(self.engine.rows) > 10_000
            return (self.engine if is_too_old else super()).get(key)


@found_by("failing_writes")
class CachesRowsBeforeTheCommit(OnDisk):
    def open(self):
        super().open()
        self.cache = {}

    def write(self, rows):
        self.cache.update(rows)
        super().write(rows)

    def get(self, key):
        return self.cache[key] if key in self.cache else super().get(key)


@found_by("failing_writes")
class CachesAFailedBulkWrite(OnDisk):
    def open(self):
        super().open()
        self.cache = {}

    def write(self, rows):
        try:
            super().write(rows)
        except Exception:
            self.cache = dict(rows) if len(rows) > 1000 else {}
            raise

    def get(self, key):
        return self.cache[key] if key in self.cache else super().get(key)


class Sharing(OnDisk):
    """Its shared reader has a mistake in `Reader`."""

    class Reader:
        def __init__(self, engine, reader):
            self.engine, self.reader = engine, reader

        def view(self):
            return self.reader.view()

        def close(self):
            self.reader.close()

    def open_shared_reader(self):
        return self.Reader(self, super().open_shared_reader())


class SharesAStaleState(Sharing):
    """Found through `SharesOneOldView` of `broken.py`."""

    class Reader(Sharing.Reader):
        rows = None

        def view(self):
            if self.rows is None:
                with closing(super().view()) as view:
                    self.rows = dict(view.scan(b"", None))
            return DictView(self)


@found_by("shared_readers")
class SharesTornViews(Sharing):
    class Reader(Sharing.Reader):
        def view(self):
            view = super().view()
            view.scan = partial(self.in_pages, view.scan)
            return view

        def in_pages(self, scan, start, stop):
            yield from (first := [*islice(scan(start, stop), 100)])
            with closing(super().view()) as later:
                yield from later.scan(first[-1][0] + b"\0", stop) if first else ()


@found_by("shared_readers")
class DeletesTheLogAsTheLastReader(Sharing):
    class Reader(Sharing.Reader):
        def close(self):
            super().close()
            with (
                closing(sqlite3.connect(self.engine._path, timeout=0)) as connection,
                suppress(sqlite3.OperationalError),  # another connection is open
            ):
                connection.executescript("PRAGMA locking_mode = exclusive; BEGIN EXCLUSIVE")
                self.engine._log.unlink()


class OnOneServer(DictEngine):
    """Sound: its rows are in a table of a dict that all instances share."""

    survives = Survives.KILL
    server: ClassVar[dict] = {}

    def __init__(self, directory):
        self.directory = directory

    def table(self):
        return state_id(self.directory)

    @property
    def rows(self):
        return self.server.get(self.name, {})

    @rows.setter
    def rows(self, rows):
        self.server[self.name] = rows

    def open(self):
        self.name = self.table()

    def destroy_state(self):
        self.server.pop(self.table(), None)


@found_by("neighbours")
class NamesItsTableByTheLastPartOfThePath(OnOneServer):
    def table(self):
        return self.directory.name


@found_by("neighbours")
class DestroysByPrefix(OnOneServer):
    def table(self):
        return str(self.directory)

    def destroy_state(self):
        for name in [name for name in self.server if name.startswith(self.table())]:
            del self.server[name]


@found_by("neighbours")
class DestroysUnusedTablesByPrefix(DestroysByPrefix):
    in_use = set()  # noqa: RUF012 - of the server

    def open(self):
        super().open()
        self.in_use.add(self.table())

    def close(self):
        super().close()
        self.in_use.discard(self.table())

    def destroy_state(self):
        for name in self.server.keys() - self.in_use:
            if name.startswith(self.table()):
                del self.server[name]


@found_by("neighbours")
class DestroysAllTables(OnOneServer):
    def destroy_state(self):
        self.server.clear()


@found_by("neighbours")
class DestroysOneBatchOfRows(OnOneServer):
    def destroy_state(self):
        self.name = self.table()
        self.rows = dict(sorted(self.rows.items())[1000:])


@found_by("neighbours")
class KeepsItsCacheWhenDestroyed(OnOneServer):
    cache = MappingProxyType({})

    def write(self, rows):
        super().write(rows)
        self.cache = self.cache | rows

    def get(self, key):
        return self.cache.get(key) or super().get(key)


@found_by("neighbours")
class DestroysFilesByPrefix(OnDisk):
    """Unlike the rows of `OnOneServer`, its files survive a kill."""

    def destroy_state(self):
        directory = self._path.parent
        for path in directory.parent.glob(f"{directory.name}*/{self._path.name}*"):
            path.unlink()


class NeverOpensAfterAPowerFailure(CreatedInSteps):
    """Rewrites its mark in place with every flush."""

    def flush(self):
        mark = self.path.with_name("CURRENT")
        super().flush()
        for text in ("", "journal"):
            with mark.open("w") as file:
                file.write(text)
                file.flush()
                os.fsync(file.fileno())


@found_by("paused_reads")
class FillsItsCacheAfterTheLock(DictEngine):
    def __init__(self, directory):
        super().__init__(directory)
        self.cache, self.cache_lock = {}, threading.Lock()

    def get(self, key):
        with self.cache_lock:
            value = self.cache.get(key) or super().get(key)
        self.cache.update({key: value})
        return value

    def write(self, rows):
        with self.cache_lock:
            super().write(rows)
            self.cache.clear()


class SkipsWrites(JournalEngine):
    """Leaves every 25th write out of its journal."""

    survives, writes = Survives.KILL, 0

    def append(self, data):
        self.writes += 1
        if self.writes % 25:
            super().append(data)

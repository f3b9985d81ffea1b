"""Machines that are broken on purpose, each in one way, with the clause that they break."""

from __future__ import annotations

import asyncio
import json
import os
import random
import shutil
import threading
import time
from contextlib import suppress
from datetime import datetime
from functools import partial
from pathlib import Path
from types import MappingProxyType

import attrs
from conformance.plugins import broken_engines, custom
from conformance.plugins.machines import JournalEngine
from dengine_sm_sqlite import SQLiteEngine

from dengine_sm import (
    ApplyResult,
    CorruptionError,
    LogId,
    NotRunningError,
    Outcome,
    ScanResult,
    SnapshotError,
    StorageError,
    Survives,
)
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.entries import EntryBlock
from dengine_sm.files import storage_errors
from dengine_sm.kv import KeyValueStateMachine, MemoryEngine
from dengine_sm.kv._state import DUE
from dengine_sm.snapshots import checksum_of
from dengine_sm.storage._rows import STATE


class Machine(KeyValueStateMachine):
    """The sound machine that most of the others change in one place."""

    clause = ""
    survives = Survives.NOTHING
    Engine: type = MemoryEngine

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, self.Engine(directory))


class MakesAFileWhenConstructed(Machine):
    clause = "START-1"

    def __init__(self, directory):
        super().__init__(directory)
        (directory / "created").touch()


class LeaksADescriptor(Machine):
    clause = "START-2"

    def start(self):
        os.open("/dev/null", os.O_RDONLY)
        super().start()


class LeaksAThread(Machine):
    clause = "START-2"

    def start(self):
        threading.Thread(target=threading.Event().wait, daemon=True).start()
        super().start()


class BeginsAgainWhenStartedTwice(Machine):
    clause = "START-2"

    def start(self):
        super().stop()
        super().start()


class IsEmptyWhileStopped(Machine):
    clause = "START-3"

    def get(self, key):
        try:
            return super().get(key)
        except NotRunningError:
            return None


class ReversesResults(Machine):
    clause = "APPLY-1"

    async def apply_chunk(self, chunk):
        return list(reversed(await super().apply_chunk(chunk)))


class SkipsResultsOfEmptyEntries(Machine):
    clause = "APPLY-1"

    async def apply_chunk(self, chunk):
        results = await super().apply_chunk(chunk)
        return [result for entry, result in zip(chunk, results, strict=True) if entry.data]


class AnnouncesTheChunkTooEarly(Machine):
    clause = "APPLY-2"
    announced: LogId | None = None

    async def apply_chunk(self, chunk):
        self.announced = LogId(chunk[-1].term, chunk[-1].index)
        time.sleep(0.0005)
        try:
            return await super().apply_chunk(chunk)
        finally:
            self.announced = None

    def last_applied(self):
        return self.announced or super().last_applied()


class KeepsAFailedChunk(Machine):
    clause = "APPLY-3"
    survives = Survives.KILL

    class Engine(JournalEngine):
        def write(self, rows):
            MemoryEngine.write(self, rows)
            super().write(rows)


class AppliesBackwards(Machine):
    clause = "APPLY-4"

    async def apply_chunk(self, chunk):
        turned = EntryBlock(chunk.first_index, chunk.term, chunk.times, chunk.payloads[::-1])
        results = [*await super().apply_chunk(turned)][::-1]
        return [attrs.evolve(one, index=at) for at, one in enumerate(results, chunk.first_index)]


class RaisesOnMalformedCommands(Machine):
    clause = "APPLY-5"

    async def apply_chunk(self, chunk):
        for entry in chunk:
            if entry.data and entry.data[0] >> 5 != 4:
                raise ValueError("not a CBOR array")
        return await super().apply_chunk(chunk)


class AuditsCommandsAsJson(Machine):
    """Deep nesting raises `RecursionError`, which is no `ValueError`."""

    clause = "APPLY-5"

    async def apply_chunk(self, chunk):
        for entry in chunk:
            with suppress(ValueError):
                json.loads(entry.data)
        return await super().apply_chunk(chunk)


class AcceptsEverything(Machine):
    clause = "APPLY-5"

    async def apply_chunk(self, chunk):
        return [ApplyResult(one.index, Outcome.APPLIED) for one in await super().apply_chunk(chunk)]


class WritesAChunkInTwoSteps(Machine):
    clause = "CRASH-1"
    survives = Survives.KILL

    class Engine(JournalEngine):
        second = MappingProxyType({})

        def write(self, rows):
            # The second step waits for the next write, so that no kill can miss the gap.
            rows = dict(rows)
            first = {STATE: rows.pop(STATE)} if STATE in rows else {}
            super().write(self.second | first)
            MemoryEngine.write(self, rows)
            self.second = rows

        def close(self):
            super().write(self.second)
            self.second = {}
            super().close()


class KeepsABufferWhenItFlushes(Machine):
    clause = "CRASH-2"
    survives = Survives.KILL

    class Engine(JournalEngine):
        buffer = b""

        def append(self, data):
            self.buffer += data

        def flush(self):
            pass

        def close(self):
            super().append(self.buffer)
            self.buffer = b""
            super().close()


class NeverSyncs(Machine):
    clause = "CRASH-3"
    survives = Survives.POWER_LOSS

    class Engine(JournalEngine):
        def flush(self):
            pass


class HidesAFullDisk(Machine):
    clause = "CRASH-4"
    survives = Survives.KILL

    class Engine(JournalEngine):
        def append(self, data):
            with suppress(StorageError):
                super().append(data)


class WritesLargeChunksInParts(Machine):
    clause = "CRASH-4"
    survives = Survives.KILL

    class Engine(SQLiteEngine):
        def write(self, rows):
            items = list(rows.items())
            for at in range(0, len(items), 1000):
                super().write(dict(items[at : at + 1000]))


class RaisesAnotherErrorOnAFullDisk(Machine):
    clause = "CRASH-4"
    survives = Survives.KILL
    Engine = JournalEngine

    async def apply_chunk(self, chunk):
        try:
            return await super().apply_chunk(chunk)
        except StorageError as exc:
            raise RuntimeError("cannot write") from exc


class TakesAFullDiskForCorruption(Machine):
    clause = "CRASH-4"
    survives = Survives.KILL

    class Engine(JournalEngine):
        def append(self, data):
            try:
                super().append(data)
            except StorageError:
                raise RuntimeError("the commit has failed") from None


class SnapshotsTheStateOfLater(Machine):
    clause = "SNAP-1"

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        await asyncio.sleep(0)
        return await super().generate_snapshot_data(new_snapshot_dir, last_included)


class ForgetsDeadlinesWhenItInstalls(Machine):
    clause = "SNAP-2"

    class Engine(MemoryEngine):
        def write(self, rows):
            if STATE not in rows:
                rows = {key: row for key, row in rows.items() if not key.startswith(DUE)}
            super().write(rows)


class AddsTheTimeToItsSnapshots(Machine):
    clause = "SNAP-3"

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        await super().generate_snapshot_data(new_snapshot_dir, last_included)
        (new_snapshot_dir / "time").write_text(str(time.time_ns()))
        return checksum_of(new_snapshot_dir)


class CollectsItsSnapshotInMemory(Machine):
    clause = "SNAP-4"
    survives = Survives.KILL

    Engine = SQLiteEngine

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        # Three times, because the check allows as much as applying takes.
        everything = [self.scan_prefix(b"") for _ in range(3)]
        checksum = await super().generate_snapshot_data(new_snapshot_dir, last_included)
        assert everything
        return checksum


class FetchesAllRowsOfAScan(Machine):
    clause = "SNAP-4"
    survives = Survives.KILL

    class Engine(SQLiteEngine):
        def view(self):
            view = super().view()
            view.scan = lambda start, stop, scan=view.scan: iter(list(scan(start, stop)))
            return view


class KeepsACancelledFileOpen(Machine):
    clause = "SNAP-5"

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        file = os.open(new_snapshot_dir / "progress", os.O_CREAT)
        await super().generate_snapshot_data(new_snapshot_dir, last_included)
        os.close(file)
        return checksum_of(new_snapshot_dir)


class InstallsAnything(Machine):
    clause = "SNAP-5"

    async def apply_snapshot_from_file(self, metadata, snapshot_path):
        with suppress(SnapshotError):
            await super().apply_snapshot_from_file(metadata, snapshot_path)


class WritesRowByRow(Machine):
    clause = "READ-1"

    class Engine(MemoryEngine):
        def write(self, rows):
            for key, value in rows.items():
                super().write({key: value})
                time.sleep(0)  # lets readers look
                time.sleep(0)


class NamesTheIdAfterTheScan(Machine):
    clause = "READ-2"

    def scan_prefix(self, prefix, **more):
        found = super().scan_prefix(prefix, **more)
        if threading.current_thread() is not threading.main_thread():
            time.sleep(0.0005)  # so that something is applied meanwhile
        return ScanResult(found.entries, self.last_applied())


class IncludesTheStartOfARange(Machine):
    clause = "READ-2"

    def scan_prefix(self, prefix, *, start_after=None, **more):
        return super().scan_prefix(prefix, start_after=start_after and start_after[:-1], **more)


class ForgetsThatARangeIsCut(Machine):
    clause = "READ-2"

    def scan_prefix(self, prefix, **more):
        return attrs.evolve(super().scan_prefix(prefix, **more), is_cut=False)


class TakesEmptyForAbsent(Machine):
    clause = "READ-3"

    def get(self, key):
        return super().get(key) or None


class CutsLongValues(Machine):
    clause = "READ-3"
    survives = Survives.KILL

    class Engine(SQLiteEngine):
        has_checksums = True

        def write(self, rows):
            super().write({key: row and row[:65536] for key, row in rows.items()})


class ServesDamagedRows(Machine):
    clause = "READ-4"
    survives = Survives.KILL

    class Engine(JournalEngine):
        def is_sound(self, frame, crc):
            return True


with suppress(ModuleNotFoundError):  # RocksDB does not install on every Python
    from dengine_sm_rocksdb import RocksDBEngine

    class TakesDamagedForAbsent(Machine):
        clause = "READ-4"
        survives = Survives.KILL

        class Engine(RocksDBEngine):
            def open(self):
                super().open()
                del self.get

            def get(self, key):
                with suppress(Exception):
                    return super().get(key)


class SharesOneOldView(Machine):
    clause = "SHARE-1"
    survives = Survives.KILL
    Engine = broken_engines.SharesAStaleState


class SkipsADamagedBlock(Machine):
    clause = "READ-4"
    survives = Survives.KILL

    class Engine(JournalEngine):
        def frame_at(self, data, at):
            frame = super().frame_at(data, at)
            if frame or at + 8 > len(data):
                return frame
            behind = at
            while behind < at // 32768 * 32768 + 32768 and behind + 8 <= len(data):
                behind += 8 + int.from_bytes(data[behind : behind + 4], "big")
            return b"\xa0".ljust(behind - at - 8)  # as if nothing had been written


class AnswersWithAHash(Machine):
    clause = "DET-1"

    async def apply_chunk(self, chunk):
        results = await super().apply_chunk(chunk)
        return [
            attrs.evolve(one, value=b"%d" % (hash(entry.data) % 9))
            for entry, one in zip(chunk, results, strict=True)
        ]


class LooksAround(Machine):
    clause = "DET-2"

    async def apply_chunk(self, chunk):
        time.time()
        datetime.now()
        random.random()
        random.Random()
        os.environ.get("HOME")
        Path("/etc/hostname").exists()
        open("/dev/null").close()
        await asyncio.to_thread(time.monotonic)
        return await super().apply_chunk(chunk)


class ExpiresByTheWallClock(Machine):
    clause = "DET-3"

    async def apply_chunk(self, chunk):
        times = [(time_ms, time_ms) for time_ms, _ in chunk.times]
        return await super().apply_chunk(
            EntryBlock(chunk.first_index, chunk.term, times, chunk.payloads)
        )


class KnowsNoDeadline(Machine):
    clause = "DET-3"

    def next_deadline(self):
        return None


class IsNeverEmpty(Machine):
    clause = "APPLY-2"

    def is_empty(self):
        return False


class KnowsOnlyTheLatestTerm(Machine):
    clause = "APPLY-2"

    def entry_term(self, entry_id):
        return self.last_applied().term


class MovesItsIdWhenToldTo(Machine):
    clause = "APPLY-2"
    told: LogId | None = None

    def update_last_applied(self, last_applied):
        self.told = last_applied

    def last_applied(self):
        return max(self.told or LogId.ZERO, super().last_applied())


class KeepsTheFirstSnapshotMetadata(Machine):
    clause = "SNAP-1"

    def update_last_snapshot_metadata(self, snapshot_metadata):
        super().update_last_snapshot_metadata(self.snapshot_metadata() or snapshot_metadata)


class ResetsByRestarting(Machine):
    clause = "SNAP-2"
    survives = Survives.KILL
    Engine = JournalEngine

    async def reset(self):
        self.stop()
        self.start()


class SavesNoHardState(KeepsABufferWhenItFlushes):
    class Engine(KeepsABufferWhenItFlushes.Engine):
        def flush(self):
            JournalEngine.append(self, self.buffer)
            self.buffer = b""

    def save_hard_state(self):
        self.last_applied()


class SyncsOnlyWhenBlocking(Machine):
    clause = "CRASH-3"
    survives = Survives.POWER_LOSS
    Engine = JournalEngine

    async def flush_async(self):
        self.last_applied()


BROKEN = {
    name: machine
    for name, machine in globals().items()
    if getattr(machine, "clause", "") and isinstance(machine, type)
}


def broken_subject(name: str) -> Subject:
    """Return a machine as the kit sees it, here and in other processes."""
    return Subject(BROKEN[name], BROKEN[name].survives, load=partial(broken_subject, name))


class Careful:
    """Lets a bank pass the whole kit but for its mistake: it refuses when stopped, wraps errors."""

    def start(self):
        try:
            with storage_errors(self.directory, "open the bank"):
                self.directory.mkdir(exist_ok=True)
                if (copy := self.directory / "copy").exists():
                    if copy.read_bytes() != (self.directory / "bank").read_bytes():
                        raise ValueError("it differs from the copy that stop() has made")
                    copy.unlink()
                super().start()
        except ValueError as exc:
            raise CorruptionError(f"the bank is damaged: {exc}") from exc

    def stop(self):
        try:
            super().stop()
            with suppress(OSError):
                shutil.copy(self.directory / "bank", self.directory / "new")
                (self.directory / "new").replace(self.directory / "copy")
        finally:
            self.state = None

    def flush(self):
        self.now()
        with storage_errors(self.directory, "write the bank"):
            super().flush()

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        self.now()
        return await super().generate_snapshot_data(new_snapshot_dir, last_included)


class StaysAbortedAfterAnOverdraft(custom.Bank):
    """Rejects the next valid command too, within the same millisecond: a brief trace."""

    _is_aborted, _elapsed_ms = False, 0

    async def apply_chunk(self, chunk):
        self._times = (entry.elapsed_ms for entry in chunk)
        return await super().apply_chunk(chunk)

    def outcome(self, accounts, data):
        before, self._elapsed_ms = self._elapsed_ms, next(self._times)
        self._is_aborted &= before == self._elapsed_ms
        return super().outcome(accounts, data)

    def execute(self, accounts, command):
        if self._is_aborted:
            super().execute(dict(accounts), command)
            self._is_aborted = False
            raise custom.RefusedError
        super().execute(accounts, command)

    def is_balance(self, balance):
        self._is_aborted |= -6 < balance < 0
        return super().is_balance(balance)


BANKS = custom.BANKS | {"StaysAbortedAfterAnOverdraft": StaysAbortedAfterAnOverdraft}


def careful_bank_subject(name: str) -> Subject:
    """Return a machine with its own commands, here and in other processes."""
    bank = type(name, (Careful, BANKS[name]), {})
    return Subject(bank, bank.survives, bank.workload, partial(careful_bank_subject, name))

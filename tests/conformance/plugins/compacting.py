"""Plugins that compact their files only after a long history, each with its mistaken variants."""

import json
import os
from contextlib import suppress
from functools import partial

import cbor2
from conformance.plugins.engines import DictEngine
from conformance.plugins.segments import Queues
from support.tallies import KEYS, Tally

from dengine_sm import ApplyResult, LogId, Outcome, Survives, in_thread
from dengine_sm.conformance import Workload
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.files import sync_path


class JournalTally(Tally):
    """Appends the state after each chunk; a thread compacts the journal at 300 records."""

    async def start(self):
        self.path, self.spare = self.directory / "journal", self.directory / "spare"
        self.path.touch()
        lines = self.path.read_text().splitlines()
        last, counts = json.loads(lines[-1]) if lines else ((0, 0), {})
        self.state, self.records = (LogId(*last), counts), len(lines)

    async def apply_chunk(self, chunk):
        results = await super().apply_chunk(chunk)
        self.append(self.path, "a")
        self.records += 1
        if self.records >= 300:
            self.records = 1
            await in_thread(self.compact)
        elif self.records == 1:
            await in_thread(int)  # the thread is older than the compaction
        return results

    def append(self, path, mode):
        with path.open(mode) as file:
            last, counts = self.state
            file.write(json.dumps([[last.term, last.index], counts]) + "\n")

    def compact(self):
        self.append(self.spare, "w")
        self.spare.replace(self.path)


class CompactsInPlace(JournalTally):
    def compact(self):
        self.append(self.path, "w")


class DeletesBeforeItRenames(JournalTally):
    def compact(self):
        self.append(self.spare, "w")
        self.path.unlink()
        self.spare.rename(self.path)


class TripsOverItsSpareFile(JournalTally):
    def compact(self):
        self.append(self.spare, "x")
        self.spare.replace(self.path)


class SyncedTally(JournalTally):
    def flush(self):
        sync_path(self.path)
        sync_path(self.directory)

    async def stop(self):
        self.flush() if self.state else None
        await super().stop()

    async def start(self):
        with suppress(FileNotFoundError), (self.directory / "journal").open("r+b") as file:
            file.truncate(file.read().partition(b"\0")[0].rfind(b"\n") + 1)  # a torn tail
        await super().start()

    def compact(self):
        self.append(self.spare, "w")
        self.sync_spare()
        self.spare.replace(self.path)
        sync_path(self.directory)

    def sync_spare(self):
        sync_path(self.spare)


class RenamesAnUnsyncedFile(SyncedTally):
    def sync_spare(self):
        pass


def tally_subject(machine):
    workload = Workload("tally", KEYS, {"all": lambda one: one.get_many(KEYS)}, is_bounded=True)
    return Subject(machine, Survives.KILL, workload, partial(tally_subject, machine))


class CheckpointEngine(DictEngine):
    """Appends each write to a journal, which becomes a checkpoint at 100 kB."""

    survives = Survives.KILL

    def __init__(self, directory):
        self.checkpoint, self.journal = directory / "checkpoint", directory / "journal"

    def open(self):
        self.rows = {}
        for path in self.checkpoint, self.journal:
            self.replay(path)

    def replay(self, path):
        path.touch()
        for rows in cbor2.loads(b"\x9f" + path.read_bytes() + b"\xff"):
            super().write(rows)

    def write(self, rows):
        with self.journal.open("ab") as file:
            file.write(cbor2.dumps(rows))
        super().write(rows)
        if self.is_full():
            self.compact()

    def is_full(self):
        return self.journal.stat().st_size > 100_000

    def compact(self):
        (spare := self.journal.with_name("spare")).write_bytes(cbor2.dumps(self.rows))
        self.switch_to(spare)

    def switch_to(self, spare):
        spare.replace(self.checkpoint)
        os.truncate(self.journal, 0)


class EmptiesItsJournalFirst(CheckpointEngine):
    def switch_to(self, spare):
        os.truncate(self.journal, 0)
        spare.replace(self.checkpoint)


class AppendsToItsSpareFile(CheckpointEngine):
    """Brings back the rows that were deleted since a killed compaction."""

    mode = "ab"

    def compact(self):
        with (spare := self.journal.with_name("spare")).open(self.mode) as file:
            file.write(cbor2.dumps(self.rows))
        self.switch_to(spare)


class NeedsANewSpareFile(AppendsToItsSpareFile):
    mode, writes = "xb", 0

    def is_full(self):
        self.writes += 1
        return self.writes % 200 == 0


class NeedsANewSegment(CheckpointEngine):
    """Begins a new file after 200 writes, and trips over one that its manifest does not list."""

    def open(self):
        self.manifest = self.journal.with_name("manifest")
        self.manifest.touch()
        self.rows, self.writes = {}, 0
        for number in range(self.manifest.stat().st_size + 1):
            self.journal = self.journal.with_name(f"{number}.log")
            self.replay(self.journal)

    is_full = NeedsANewSpareFile.is_full

    def compact(self):
        self.journal = self.journal.with_name(f"{int(self.journal.stem) + 1}.log")
        self.journal.touch(exist_ok=False)
        with self.manifest.open("a") as file:
            file.write("+")


class CompactsOneRowTooFew(CheckpointEngine):
    def compact(self):
        self.rows = dict(sorted(self.rows.items())[:-1])
        super().compact()


class Tokens(Queues):
    """Journals its grants and revocations, and compacts after 150 chunks and when it stops."""

    survives, mode = Survives.KILL, "w"

    def start(self):
        self.path, self.chunks = self.directory / "journal", 0
        self.path.touch()
        last, tokens = (0, 0), {}
        for line in self.path.read_text().splitlines():
            last, changes = json.loads(line)
            tokens |= changes
        self.state = LogId(*last), {name: True for name in tokens if tokens[name]}

    def stop(self):
        if self.state:
            self.compact()
        self.state = None

    def flush(self):
        pass

    def apply(self, chunk):
        words = [one.data.decode("latin-1").partition(" ") for one in chunk]
        changes = {name: verb == "grant" for verb, _, name in words}
        self.store(self.path, "a", [(chunk[-1].term, chunk[-1].index), changes])

        tokens = self.now()[1] | changes
        self.state = chunk[-1].log_id, {name: True for name in tokens if tokens[name]}
        self.chunks += 1
        if self.is_full():
            self.compact()
        return [ApplyResult(one.index, Outcome.APPLIED) for one in chunk]

    def is_full(self):
        return self.chunks % 150 == 0

    def store(self, path, mode, record):
        with path.open(mode) as file:
            file.write(json.dumps(record) + "\n")

    def compact(self):
        self.store(spare := self.directory / "spare", self.mode, self.whole())
        spare.replace(self.path)


class RevivesTokens(Tokens):
    mode = "a"


class RevivesTokensAtOnce(RevivesTokens):
    def is_full(self):
        return self.path.read_text().count("\n") > 150


def tokens_subject(machine):
    workload = Workload("tokens", [b"grant a", b"revoke a"], {"a": lambda one: one.get(b"a")})
    return Subject(machine, Survives.KILL, workload, partial(tokens_subject, machine))

"""Plugins that compact their files only after a long history, each with its mistaken variants."""

import json
import os
from contextlib import suppress
from functools import partial

import cbor2
from conformance.engines import DictEngine
from support.tallies import KEYS, Tally

from dengine_sm import LogId, Survives, in_thread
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
            path.touch()
            for rows in cbor2.loads(b"\x9f" + path.read_bytes() + b"\xff"):
                super().write(rows)

    def write(self, rows):
        with self.journal.open("ab") as file:
            file.write(cbor2.dumps(rows))
        super().write(rows)
        if self.journal.stat().st_size > 100_000:
            (spare := self.journal.with_name("spare")).write_bytes(cbor2.dumps(self.rows))
            self.switch_to(spare)

    def switch_to(self, spare):
        spare.replace(self.checkpoint)
        os.truncate(self.journal, 0)


class EmptiesItsJournalFirst(CheckpointEngine):
    def switch_to(self, spare):
        os.truncate(self.journal, 0)
        spare.replace(self.checkpoint)

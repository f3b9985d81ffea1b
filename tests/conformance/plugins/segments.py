"""An engine and a machine on a log of segments, with mistakes in code that seldom meets a fault."""

import json
import os
import threading
import zlib
from contextlib import nullcontext
from functools import partial

import cbor2
from conformance.plugins.engines import DictEngine, subject_of

from dengine_sm import (
    ApplyResult,
    BaseStateMachine,
    LogId,
    NotRunningError,
    Outcome,
    Survives,
    in_thread,
)
from dengine_sm.conformance import Workload
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.files import storage_errors, sync_path
from dengine_sm.snapshots import checksum_of


def framed(record):
    data = cbor2.dumps(record)
    return len(data).to_bytes(4) + zlib.crc32(data).to_bytes(4) + data


class Segments:
    """Appends records to numbered files. After four files, a checkpoint replaces them."""

    def __init__(self, directory, most_bytes, mistake):
        self.directory, self.most_bytes, self.mistake = directory, most_bytes, mistake
        self.lock, self.is_dirty = threading.RLock(), True

    def replay(self):
        self.number = 0
        if (checkpoint := self.directory / "checkpoint").exists():
            self.number, record = cbor2.loads(checkpoint.read_bytes())
            yield record
        for path in sorted(self.directory.glob("*.log")):
            if int(path.stem) >= self.number:
                self.number, data, at = int(path.stem), path.read_bytes(), 0
                while frame := data[at + 8 : at + 8 + int.from_bytes(data[at : at + 4])]:
                    if zlib.crc32(frame).to_bytes(4) != data[at + 4 : at + 8]:
                        break
                    yield cbor2.loads(frame)
                    at += 8 + len(frame)
                os.truncate(path, at)
        self.open_segment()
        sync_path(self.directory)

    def open_segment(self):
        self.file = (self.directory / f"{self.number:06}.log").open("ab")

    def append(self, record, whole):
        with self.lock, storage_errors(self.directory, "write"):
            if self.file.tell() > self.most_bytes:
                self.roll_over()
                if self.number % 4 == 0:
                    self.compact(whole)
            self.file.write(framed(record))
            self.file.flush()
            self.is_dirty = True

    def roll_over(self):
        if self.mistake != "unsynced_segment":
            os.fsync(self.file)
        self.file.close()
        self.number += 1
        self.open_segment()
        if self.mistake != "unsynced_directory":
            sync_path(self.directory)

    def compact(self, whole):
        (spare := self.directory / "spare").write_bytes(cbor2.dumps([self.number, whole]))
        if self.mistake != "unsynced_checkpoint":
            sync_path(spare)
        spare.replace(self.directory / "checkpoint")
        sync_path(self.directory)
        for path in sorted(self.directory.glob("*.log"))[:-1]:
            path.unlink()

    def flush(self):
        with nullcontext() if self.mistake == "syncs_a_closed_segment" else self.lock:
            if self.is_dirty:
                self.is_dirty = False
                os.fsync(self.file)
        if self.mistake == "clean_too_late":
            self.is_dirty = False

    def close(self, whole=None):
        if whole:
            self.roll_over()
            self.compact(whole)
        with self.file:
            os.fsync(self.file)


class SegmentEngine(DictEngine):
    survives, mistake = Survives.POWER_LOSS, ""

    def __init__(self, directory):
        self.log = Segments(directory, 1 << 20, self.mistake)

    def open(self):
        rows = {key: row for record in self.log.replay() for key, row in record.items()}
        self.rows = {key: row for key, row in rows.items() if row is not None}

    def write(self, rows):
        self.log.append(rows, self.rows)
        super().write(rows)

    def flush(self):
        self.log.flush()

    def close(self):
        self.log.close()


class Queues(BaseStateMachine):
    """Keeps queues of jobs. A job that is retried three times moves to the queue `dead`."""

    snapshot_format, survives, state, mistake = "queues/1", Survives.POWER_LOSS, None, ""

    def start(self):
        if self.state is None:
            self.log, last, queues = Segments(self.directory, 1 << 16, self.mistake), (0, 0), {}
            for record in self.log.replay():
                last = record[0]
                queues.update(record[1])
            self.state = LogId(*last), queues

    def stop(self):
        if self.state is not None:
            whole, self.state = self.whole(), None
            self.log.close(whole if self.mistake == "rare_change_not_logged" else None)

    def flush(self):
        self.now()
        self.log.flush()

    def now(self):
        if (state := self.state) is None:
            raise NotRunningError("stopped")
        return state

    def whole(self):
        last, queues = self.now()
        return (last.term, last.index), queues

    def last_applied(self):
        return self.now()[0]

    def len(self):
        return len(self.now()[1])

    def get(self, key):
        jobs = self.now()[1].get(key.decode("latin-1"))
        return None if jobs is None else json.dumps(jobs).encode()

    async def apply_chunk(self, chunk):
        return self.apply(chunk)

    def apply(self, chunk):
        queues, changed = dict(self.now()[1]), set()
        results = [ApplyResult(one.index, self.execute(queues, changed, one.data)) for one in chunk]
        self.commit(chunk[-1].log_id, queues, changed)
        return results

    def commit(self, last, queues, changed):
        changes = {name: queues[name] for name in changed}
        self.log.append([(last.term, last.index), changes], self.whole())
        self.state = last, queues
        if self.mistake == "rare_change_not_synced" and "dead" in changed:
            self.log.is_dirty = False

    def execute(self, queues, changed, data):
        match data.decode("latin-1").split():
            case []:
                return Outcome.APPLIED
            case ["push", name, job] if len(queues.get(name, ())) < 20:
                queues[name] = [[job, 0], *queues.get(name, ())]
            case ["pop", name] if queues.get(name):
                queues[name] = queues[name][1:]
            case ["turn", name] if queues.get(name):
                queues[name] = [[job, 0] for job, _ in reversed(queues[name])]
            case ["drop", name, job] if name in queues:
                queues[name] = [one for one in queues[name] if one[0] != job]
            case ["retry", name] if queues.get(name):
                (job, tries), *rest = queues[name]
                if tries < 3:
                    queues[name] = [[job, tries + 1], *rest]
                else:
                    self.bury(queues, changed, name)
            case _:
                return Outcome.REJECTED
        changed.add(name)
        return Outcome.APPLIED

    def bury(self, queues, changed, name):
        if self.mistake != "rare_change_in_place":
            queues[name] = [*queues[name]]
        queues["dead"] = [queues[name].pop(0)]
        if self.mistake not in ("rare_change_not_logged", "rare_change_not_stored"):
            changed.add("dead")

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        queues = self.now()[1]
        await in_thread(lambda: (new_snapshot_dir / "queues").write_text(json.dumps(queues)))
        return checksum_of(new_snapshot_dir)

    async def apply_snapshot_from_file(self, metadata, snapshot_path):
        self.now()
        queues = json.loads((snapshot_path / "queues").read_text())
        if self.mistake == "rare_change_not_loaded":
            queues.pop("dead", None)
        self.commit(metadata.last_included, queues, queues)


class QueuesInOneFile(Queues):
    """Writes its whole state in `flush`, if that has changed."""

    survives, is_dirty = Survives.KILL, False

    def start(self):
        if self.state is None:
            path = self.directory / "queues"
            last, queues = json.loads(path.read_text()) if path.exists() else ((0, 0), {})
            self.state = LogId(*last), queues

    def stop(self):
        if self.state is not None:
            self.is_dirty = True
            self.flush()
        self.state = None

    def commit(self, last, queues, changed):
        if self.mistake == "dirty_too_early":
            self.is_dirty = True
            self.state = last, queues.copy()
            return
        if self.mistake == "id_before_state":
            self.state = last, self.now()[1]
        self.state = last, queues.copy()
        self.is_dirty = True

    def flush(self):
        if self.is_dirty:
            self.is_dirty = False
            whole = self.whole()
            if self.mistake == "torn_flush":
                whole = whole[0], self.now()[1]
            (self.directory / "spare").write_text(json.dumps(whole))
            if self.mistake != "never_renames":
                (self.directory / "spare").replace(self.directory / "queues")
            if self.mistake == "clean_too_late":
                self.is_dirty = False


class QueuesInAThread(QueuesInOneFile):
    async def apply_chunk(self, chunk):
        return await in_thread(self.apply, chunk)


WORKLOAD = Workload(
    "queues",
    [b"push a x", b"push a y", b"push b z", b"retry a", b"turn a", b"drop a x", b"pop a"],
    {name: lambda one, name=name: one.get(name.encode()) for name in ("a", "b", "dead")},
)


def subject_with(plugin, mistake):
    """Return the subject for a plugin that makes a mistake, or none if that is empty."""
    variant, load = type(plugin.__name__, (plugin,), {}), partial(subject_with, plugin, mistake)
    variant.__module__, variant.mistake = __name__, mistake
    if plugin is SegmentEngine:
        return Subject(subject_of(variant).create, plugin.survives, None, load)
    return Subject(variant, plugin.survives, WORKLOAD, load)

"""Editions of a custom machine with a deadline, and one that keeps its state on a server."""

import json
import os
import time
from pathlib import Path

from dengine_sm import (
    ApplyResult,
    BaseStateMachine,
    LogId,
    NotRunningError,
    Outcome,
    QueryError,
    Rejected,
    SimpleStateMachine,
)
from dengine_sm.kv import state_id
from dengine_sm.snapshots import checksum_of


class Locker(SimpleStateMachine):
    """Adds numbers, and answers with the total. After `timer`, a deadline adds a bonus."""

    snapshot_format = "locker/1"
    bonus, reason, factor = 1000, "closed", 1

    def __init__(self):
        self.total, self.due_ms = 0, None

    def apply(self, command):
        if command == b"refuse":
            raise Rejected(self.reason)
        if command == b"timer":
            self.due_ms = self.entry.elapsed_ms + 1
            return None
        if not command.isdigit():
            return command
        self.total += self.factor * int(command)
        return b"%d" % self.total

    def next_deadline(self):
        return self.due_ms

    def on_deadline(self):
        self.total += self.bonus
        self.due_ms = None

    def query(self, query):
        if query == b"wrong" or (query == b"positive" and not self.total):
            raise QueryError("there is nothing")
        if query == b"long":
            return b"x" * 500 + b"%d" % self.total
        return b"%d" % (self.total // 1000 if query == b"bonuses" else self.total)

    def save(self, path):
        path.write_text(json.dumps([self.total, self.due_ms]))

    def load(self, path):
        self.total, self.due_ms = json.loads(path.read_text())


class EditedRule(Locker):
    factor = 7


class EditedDeadline(Locker):
    bonus = 7000


class EditedReason(Locker):
    reason = "edited"


class Raising(Locker):
    def apply(self, command):
        return 1 / 0 if command == b"13" else super().apply(command)


class Second(Locker):
    """Counts each number of its own version ten times."""

    snapshot_format = "locker/2"
    readable_formats = same_commands_as = ("locker/1",)

    @property
    def factor(self):
        return 1 if self.entry.format == "locker/1" else 10


class ForgetsTheOldRule(Second):
    factor = 10


class SecondWithEditedDeadline(Second):
    bonus = 7000


class WithoutOldRules(Locker):
    snapshot_format, readable_formats, factor = "locker/2", ("locker/1",), 10


class WithRandomId(WithoutOldRules):
    """Draws an id when it converts the state, and answers `id` with it."""

    id = "new"

    def apply(self, command):
        return self.id.encode() if command == b"id" else super().apply(command)

    def save(self, path):
        path.write_text(json.dumps([self.total, self.due_ms, self.id]))

    def load(self, path):
        self.total, self.due_ms, self.id, *_ = *json.loads(path.read_text()), os.urandom(8).hex()


class Counting(Second):
    """Counts the commands that it has applied since it has loaded an old snapshot."""

    count = 0

    def apply(self, command):
        self.count += 1
        return b"%d" % self.count if command == b"count" else super().apply(command)

    def save(self, path):
        path.write_text(json.dumps([self.total, self.due_ms, self.count]))

    def load(self, path):
        self.total, self.due_ms, self.count, *_ = *json.loads(path.read_text()), 0


class Stalling(Locker):
    """With `$LOCKER_STALL`, it creates that file in `load`, and then waits for good."""

    def load(self, path):
        super().load(path)
        if self.total and (signal := os.environ.get("LOCKER_STALL")):
            Path(signal).touch()
            time.sleep(1000)


class OnServer(BaseStateMachine):
    """Counts commands in a row of a server, for which the folder `$LOCKER_SERVER` stands.

    With `$LOCKER_STALL`, it creates that file at the command `stall`, and then waits for good.
    """

    snapshot_format = "on-server/1"
    is_started = False

    @property
    def row(self):
        return Path(os.environ["LOCKER_SERVER"]) / state_id(self.directory)

    def start(self):
        if not self.row.exists():
            self.row.write_text("[0, 0, 0]")
        self.is_started = True

    def stop(self):
        self.is_started = False

    def destroy_state(self):
        if "LOCKER_STALLS_REMOVAL" in os.environ and Path(os.environ["LOCKER_STALL"]).exists():
            time.sleep(1000)
        self.row.unlink(missing_ok=True)

    def read(self):
        if not self.is_started:
            raise NotRunningError("the machine is stopped")
        return json.loads(self.row.read_text())

    def write(self, text):
        (new := self.directory / "new-row").write_text(text)
        new.replace(self.row)

    def last_applied(self):
        return LogId(*self.read()[:2])

    async def apply_chunk(self, chunk):
        count, results = self.read()[2], []
        for entry in chunk:
            if entry.data == b"stall" and (signal := os.environ.get("LOCKER_STALL")):
                Path(signal).touch()
                while True:
                    time.sleep(0.01)
            count += bool(entry.data)
            results.append(ApplyResult(entry.index, Outcome.APPLIED, b"%d" % count))
        self.write(json.dumps([chunk[-1].term, chunk[-1].index, count]))
        return results

    def handle_query(self, query):
        return b"%d" % self.read()[2]

    def get(self, key):
        self.read()

    def len(self):
        return self.read()[2]

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        (new_snapshot_dir / "state").write_text(json.dumps(self.read()))
        return checksum_of(new_snapshot_dir)

    async def apply_snapshot_from_file(self, metadata, snapshot_path):
        self.write((snapshot_path / "state").read_text())

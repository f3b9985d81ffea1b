"""The custom state machines whose snapshots `pauses.py` measures."""

from __future__ import annotations

import hashlib
import json
import pickle
from pathlib import Path

from dengine_sm import SimpleStateMachine

ROWS_PER_FILL = 10_000


class Record:
    """A small object, which the garbage collector tracks, unlike `bytes`."""

    def __init__(self, value: bytes) -> None:
        self.value = value


def rows_from(first: int, count: int, value_bytes: int) -> dict[bytes, bytes]:
    """Return rows with distinct values."""
    noise = hashlib.shake_128(b"%d" % first).digest(count + value_bytes)
    return {
        b"key%d" % (first + number): noise[number : number + value_bytes] for number in range(count)
    }


def records_from(first: int, count: int, value_bytes: int) -> dict[bytes, Record]:
    """Return the same rows, with each value in an object."""
    return {key: Record(value) for key, value in rows_from(first, count, value_bytes).items()}


class Rows(SimpleStateMachine):
    """A dict, whose commands have the three arguments of `rows_from`."""

    snapshot_format = "rows/1"

    def __init__(self) -> None:
        self.rows: dict[bytes, bytes | Record] = {}

    def apply(self, command: bytes) -> None:
        self.rows.update(rows_from(*map(int, command.split())))

    def query(self, query: bytes) -> bytes:
        return b"%d" % len(self.rows)

    def save(self, path: Path) -> None:
        with path.open("wb") as file:
            pickle.dump(self.rows, file)

    def load(self, path: Path) -> None:
        with path.open("rb") as file:
            self.rows = pickle.load(file)


class ForkableRows(Rows):
    """The same dict, which a child saves."""

    has_forkable_state = True


class Records(Rows):
    """A dict of small objects."""

    def apply(self, command: bytes) -> None:
        self.rows.update(records_from(*map(int, command.split())))


class ForkableRecords(Records):
    """A dict of small objects, which a forked child saves."""

    has_forkable_state = True


class JsonRows(Rows):
    """A dict of small dicts, which is saved as JSON."""

    def __init__(self) -> None:
        self.records: dict[str, dict[str, object]] = {}

    def apply(self, command: bytes) -> None:
        for key, value in rows_from(*map(int, command.split())).items():
            self.records[key.decode()] = {"size": len(value), "text": value[::2].hex()}

    def save(self, path: Path) -> None:
        path.write_text(json.dumps(self.records))

    def load(self, path: Path) -> None:
        self.records = json.loads(path.read_text())

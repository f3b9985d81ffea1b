"""An excerpt of a state: the schema, the size of each field, the tasks and the timers.

It leaves out the items of the fields, so it stays small as the data grows. Effects keep it current
like a whole state. A node records one in the log now and then, as two entries that every release
rejects, so a tool reads only the end of the log:

    KEY_MAGIC, 32 random bytes
    MAGIC, 8 bytes that name that key entry, and encrypted with it:
        zlib of CBOR [rows, [key of a value that was too long, ...], facts]

`rows` also has each absent row that the excerpt covers, as null. `facts` are the node's.

A node may stall, and append its excerpt after a purge. So it reads the rows only once the key is in
the log: if they have a value that a purge has erased since, that purge has erased the key too.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Iterable, Iterator, Mapping
from hashlib import sha256, shake_256
from typing import Any

from dengine_sm._base.codec import decode_any, encode
from dengine_sm.application._containers import layout
from dengine_sm.application._containers.containers import StateDict, length_in
from dengine_sm.application._containers.table import Table
from dengine_sm.application._model.scope import OwnRows
from dengine_sm.application._model.tasks import Tasks
from dengine_sm.application._runtime import effects
from dengine_sm.application._runtime.effects import Progress
from dengine_sm.contract import Entry
from dengine_sm.errors import CorruptionError, StorageError
from dengine_sm.storage._memory import estimated_bytes
from dengine_sm.storage._overlay import Overlay
from dengine_sm.storage._rows import DATA, STATE, Rows

MAGIC, KEY_MAGIC = b"\xffX1", b"\xffK1"
_HEAD_BYTES = len(MAGIC) + 8
MOST_JOBS = 5000
"""With more tasks and timers, recording them would slow the service, so a node records nothing."""

# The format fixes these two: readers take a container for complete if they find its header.
_TABLES = layout.NEW_TASKS, layout.FAILING_TASKS
_DICTS = (
    layout.TIMERS,
    layout.PARKED,
    layout.SIGNATURES,
    layout.CRASHED_TIMERS,
    layout.CRASHED_SIGNATURES,
    layout.TASK_SIGNATURES,
)
_OWN = frozenset(
    key for key in vars(layout).values() if type(key) is bytes and key.startswith(DATA)
) - {layout.USERS}
_FIELDS = layout.field_key("")
_LONGEST_FIELD = 1024
_SAMPLED_ROWS = 1 << 14


class LeftOutError(StorageError):
    """A row was asked for that only the whole state has."""


class Excerpt:
    """Rows that raise `LeftOutError` for what they omit, so that no reader takes it for absent."""

    def __init__(self) -> None:
        self.facts: Any = None
        """Those of the recorded excerpt that this one continues, if any."""
        self.has_missed = False
        """Whether `LeftOutError` was raised; application code may have caught it."""
        self._rows, self._own, self._too_long = OwnRows(), _OWN, set[bytes]()
        self.held = self._rows.get
        """Like `get`, but takes an omitted row for absent."""
        self._prefixes: dict[bytes, Iterable[bytes]] = {}
        self._all_prefixes: tuple[bytes, ...] = ()
        self._sizes: dict[bytes, int] = {}
        """Of the omitted rows whose key has a checksum that `_one_in` divides."""
        self._one_in = 1

    @classmethod
    def unpack(cls, entry: bytes, key_entry: bytes) -> Excerpt:
        """Return the excerpt in two log entries.

        Raises:
            CorruptionError: it is something else.
        """
        excerpt = cls()
        try:
            plain = _with_keystream(entry[_HEAD_BYTES:], key_entry)
            rows, too_long, excerpt.facts = decode_any(zlib.decompress(plain))
        except (zlib.error, ValueError, TypeError) as exc:
            raise CorruptionError(f"an excerpt in the log is not readable: {exc}") from exc
        excerpt._own = frozenset(key for key in rows if key in _OWN)
        excerpt.write(rows)
        excerpt._too_long.update(too_long)
        return excerpt

    @property
    def progress(self) -> Progress:
        """The position in the log."""
        return Progress.unpack(self._rows.get(STATE))

    @property
    def size_bytes(self) -> int:
        """An estimate of the memory that all written rows would take, with the omitted ones."""
        held = estimated_bytes([*self._rows.values()])
        return held + self._one_in * sum(self._sizes.values())

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a row, or None."""
        if not self._covers(key) or key in self._too_long:
            raise self._left_out(key)
        return self._rows.get(key)

    def scan(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of a range before `DATA`, which are all there."""
        if stop is None or stop > DATA:
            raise self._left_out(start)
        return self._rows.scan(start, stop)

    def close(self) -> None:
        """Do nothing; an excerpt serves as a read view."""

    def _left_out(self, key: bytes) -> LeftOutError:
        self.has_missed = True
        return LeftOutError(f"the row {key!r:.80} is not in the excerpt of the state")

    def _covers(self, key: bytes) -> bool:
        return key < DATA or key.startswith((_FIELDS, *self._all_prefixes)) or key in self._own

    def write(self, changes: Mapping[bytes, bytes | None]) -> None:
        """Take the rows of an effect, or the next ones of a snapshot."""
        # Headers come first, because an effect may have one after its items. In a snapshot, they
        # sort before their items.
        for key in (*_TABLES, *_DICTS):
            if key in changes:
                self._rows.write({key: changes[key]})
                self._prefixes[key] = _prefixes_in(Overlay(self._rows), key)
                self._all_prefixes = tuple(p for some in self._prefixes.values() for p in some)
        covered, kept = (b"\0", _FIELDS, *self._all_prefixes), {}
        for key, row in changes.items():
            if key.startswith(covered) or key in self._own or key in self._rows:
                kept[key] = row
            elif not zlib.crc32(key) % self._one_in:
                self._note_size(key, row)
        self._rows.write(kept)
        self._too_long.difference_update(kept)

    def _note_size(self, key: bytes, row: bytes | None) -> None:
        if row is None:
            self._sizes.pop(key, None)
            return
        self._sizes[key] = estimated_bytes([row])
        if len(self._sizes) > _SAMPLED_ROWS:
            self._one_in = one_in = 2 * self._one_in
            self._sizes = {k: size for k, size in self._sizes.items() if not zlib.crc32(k) % one_in}

    def apply(self, entries: Iterable[Entry]) -> None:
        """Follow the log."""
        for _ in effects.commits(self._rows, self.write, entries):
            pass


def _prefixes_in(rows: Overlay, key: bytes) -> Iterable[bytes]:
    if key in _TABLES:
        return Table[Any, Any](rows, key)._trees()[0].values()
    prefix = StateDict[Any, Any](rows, key)._prefix()
    return [prefix] if prefix else []


class _Noting:
    """Rows that remember what was read."""

    def __init__(self, rows: Rows) -> None:
        self._rows, self.scan = rows, rows.scan
        self.read: dict[bytes, bytes | None] = dict(rows.scan(b"", DATA))

    def get(self, key: bytes) -> bytes | None:
        if key not in self.read:
            self.read[key] = self._rows.get(key)
        return self.read[key]


def _may_pack(state: Rows) -> bool:
    progress, jobs = Progress.unpack(state.get(STATE)), (layout.TIMERS, layout.CRASHED_TIMERS)
    count = sum(length_in(state.get(key)) for key in (*jobs, *_TABLES))
    return bool(progress.base) and progress.parts <= 1 and count <= MOST_JOBS


def new_key_entry(state: Rows) -> bytes | None:
    """Return a key; None while a large effect is incomplete or there are too many jobs."""
    return KEY_MAGIC + os.urandom(32) if _may_pack(state) else None


def pack(state: Rows, facts: Any, key_entry: bytes) -> tuple[bytes, int] | None:
    """Return the excerpt of a state that has applied the key, and the number of its rows.

    Returns:
        None where `new_key_entry` would.
    """
    if not _may_pack(state):
        return None
    # Only point reads: the memory engine would sort all its keys for a scan.
    noting = _Noting(state)
    rows = Overlay(noting)
    fields = [*map(layout.field_key, layout.read(rows, layout.SCHEMA)["fields"])]
    for key in (*sorted(_OWN), *fields):
        rows.get(key)
    for key in _DICTS:
        held = StateDict[Any, Any](rows, key)
        for step in (1, -1):  # a walk reads only the near end of a gap
            for _, item in held._walk(rows.pin(), step):
                rows.get(item)
    tasks = Tasks(rows)
    for table in (tasks.new, tasks.failing):
        for prefix in table._trees()[0].values():
            table._tree(prefix, {}).span()
        [*table.items()]
    too_long = [key for key in fields if len(noting.read[key] or b"") > _LONGEST_FIELD]
    read = {key: row for key, row in noting.read.items() if key not in too_long}
    plain = zlib.compress(encode([read, too_long, facts]), 1)
    return _head_for(key_entry) + _with_keystream(plain, key_entry), len(read)


def newest_among(entries: Iterable[bytes]) -> Excerpt | None:
    """Return the first excerpt whose key follows it, given the entries from the newest back."""
    by_head: dict[bytes, bytes] = {}
    for entry in entries:
        if entry.startswith(MAGIC):
            by_head[entry[:_HEAD_BYTES]] = entry
        elif entry.startswith(KEY_MAGIC) and (found := by_head.get(_head_for(entry))):
            return Excerpt.unpack(found, entry)
    return None


def _head_for(key_entry: bytes) -> bytes:
    return (MAGIC + sha256(key_entry).digest())[:_HEAD_BYTES]


def _with_keystream(data: bytes, key_entry: bytes) -> bytes:
    """Encrypt or decrypt; each key is used once."""
    stream = shake_256(key_entry).digest(len(data))
    return (int.from_bytes(data) ^ int.from_bytes(stream)).to_bytes(len(data))

"""Replays `kv/1` commands on a `kv-portable/1` snapshot, and writes the result as `kv/3`.

The rules are those of the first 0.1 preview, since today's machine accepts and rejects other
commands. The keys are kept in a scratch database, because a state may be larger than the memory.
"""

from __future__ import annotations

import sqlite3
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import zip_longest
from pathlib import Path
from typing import Any

import cbor2

from dengine_sm._base.codec import decode, decode_next, encode
from dengine_sm._base.concurrency.threads import in_thread
from dengine_sm.contract import LogId, SnapshotMetadata
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import DataLossError, SnapshotError, StorageError
from dengine_sm.kv._machine import read_snapshot
from dengine_sm.kv._state import ATTACHED, DUE, HEADER, LEASE, State, lease_bytes, stored_key
from dengine_sm.storage._rows import STATE, blocks_of
from dengine_sm.storage._snapshot_file import encoded_blocks, write_snapshot

OLD_FORMAT = "kv-portable/1"
NEW_FORMAT = "kv/3"

_MAX_KEY_BYTES, _MAX_VALUE_BYTES, _MAX_SESSIONS = 64 << 10, 16 << 20, 4096
_SESSION_MS = 3_600_000
_LATEST_MS = (1 << 63) - 1
_SCHEMA = """
    PRAGMA journal_mode = OFF;
    PRAGMA synchronous = OFF;
    PRAGMA cache_size = -65536;
    CREATE TABLE keys (key BLOB PRIMARY KEY, deadline INTEGER, value BLOB);
    CREATE TABLE bookkeeping (key BLOB PRIMARY KEY, value BLOB);
"""
_PUT = "INSERT OR REPLACE INTO keys VALUES (?, ?, ?)"
_GET = "SELECT value FROM keys WHERE key = ? AND coalesce(deadline > ?, 1)"
_LIVE = """
    SELECT key, CASE WHEN :values THEN value END, deadline - :now FROM keys
    WHERE coalesce(deadline > :now, 1) ORDER BY key
"""


def parse(data: bytes) -> list[Any] | None:
    """Return the fields of a `kv/1` command; None for anything else."""
    try:
        fields = decode(data)
    except ValueError:
        return None
    if not _is_plain(fields):
        return None
    match fields:
        case [5, int(session), int(sequence), change]:
            is_valid = 0 < session < 1 << 64 and 0 < sequence < 1 << 64 and _is_change(change)
        case _:
            is_valid = fields == [4] or _is_change(fields)
    return fields if is_valid else None


def _is_plain(fields: Any) -> bool:
    """Tell whether a value is a list that has only integers, bytes, lists and None.

    This rules out `True` and `1.0`, which a `match` pattern would take for 1.
    """
    return type(fields) is list and {*map(type, fields)} <= {int, bytes, list, type(None)}


def _is_change(fields: Any) -> bool:
    match fields:
        case (
            [1, bytes(), bytes(), int() | None]
            | [2, bytes()]
            | [3, bytes(), bytes() | None, bytes() | None]
        ):
            return _is_plain(fields)
    return False


class KeyValueReplay:
    """Rebuilds a key-value state of the first 0.1 preview from its snapshot and its log.

    Args:
        scratch: an existing directory, for a file that `close` deletes.
    """

    def __init__(self, scratch: Path) -> None:
        self.last = LogId.ZERO
        self.clock_ms = 0
        self._sessions: OrderedDict[int, tuple[int, bool]] = OrderedDict()
        """The newest sequence number of each session, and whether that command succeeded. The least
        recently used session is first.
        """
        self._has_own = self._has_other = False
        self._path = scratch / "replay.sqlite"
        self._path.unlink(missing_ok=True)
        with self._errors():
            self._db = sqlite3.connect(self._path, check_same_thread=False)
            self._db.executescript(_SCHEMA)

    def close(self) -> None:
        """Delete the scratch database."""
        self._db.close()
        self._path.unlink(missing_ok=True)

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.Error as exc:
            raise StorageError(f"{self._path}: cannot convert: {exc}", path=self._path) from exc

    @property
    def is_foreign(self) -> bool:
        """Whether the data belongs to another kind of machine.

        That is so if the log had commands, but none of a key-value store, and no snapshot was
        loaded.
        """
        return self._has_other and not self._has_own

    def load(self, snapshot: Path) -> None:
        """Load an unpacked snapshot as the state on which the log is replayed.

        Raises:
            SnapshotError: the snapshot does not have the format `kv-portable/1`.
        """
        path = snapshot / "entries.cbor"
        try:
            with open(path, "rb") as file, self._errors():
                self._load_header(decode_next(file))
                count = 0
                while len(block := decode_next(file)) == 3:
                    keys, values, timed = block
                    deadlines = {at: min(deadline, _LATEST_MS) for at, deadline in timed}
                    column = map(deadlines.get, range(len(keys)))
                    self._db.executemany(_PUT, zip(keys, column, values, strict=True))
                    count += len(keys)
        except (OSError, cbor2.CBORError, ValueError, TypeError) as exc:
            raise SnapshotError(f"{path}: not {OLD_FORMAT}: {exc}", path=path) from exc
        if block != [count]:
            raise SnapshotError(f"{path}: has {count} keys, expected {block!r:.40}", path=path)
        self._has_own = True

    def _load_header(self, header: Any) -> None:
        name, version, last, self.clock_ms, *rest = header
        if f"{name}/{version}" != OLD_FORMAT:
            raise ValueError(f"it is {name}/{version}")
        self.last = LogId(*last)
        by_use = sorted(rest[0] if rest else (), key=lambda session: session[3])
        for session, sequence, succeeded, _ in by_use:
            self._sessions[session] = sequence, bool(succeeded)

    def apply(self, block: EntryBlock) -> None:
        """Apply the entries that are after `last`.

        Raises:
            DataLossError: entries between `last` and the block are missing.
        """
        applied = self.last.index
        if block.first_index > applied + 1:
            raise DataLossError(f"entries {applied + 1} to {block.first_index - 1} are missing")
        with self._errors():
            for at in range(applied + 1 - block.first_index, len(block)):
                self.clock_ms = max(self.clock_ms, block.times[at][0])
                if command := parse(block.payloads[at]):
                    self._has_own = True
                    self._execute(command, block.first_index + at)
                elif block.payloads[at]:
                    self._has_other = True
                self.last = block.last_id

    def _execute(self, command: list[Any], index: int) -> None:
        sessions = self._sessions
        match command:
            case [4]:
                if len(sessions) >= _MAX_SESSIONS:
                    sessions.popitem(last=False)
                sessions[index] = 0, False
            case [5, session, sequence, change]:
                if session in sessions and sequence > sessions[session][0]:
                    sessions[session] = sequence, self._change(change)
                    sessions.move_to_end(session)
            case _:
                self._change(command)

    def _change(self, command: list[Any]) -> bool:
        key, value, deadline = command[1], None, None
        match command:
            case [1, _, value, ttl_ms]:
                if ttl_ms is not None:
                    if ttl_ms < 1:
                        return False
                    deadline = min(self.clock_ms + ttl_ms, _LATEST_MS)
            case [3, _, expected, value]:
                row = self._db.execute(_GET, (key, self.clock_ms)).fetchone()
                if (row[0] if row else None) != expected:
                    return False
        if len(key) > _MAX_KEY_BYTES or len(value or b"") > _MAX_VALUE_BYTES:
            return False
        if value is None:
            self._db.execute("DELETE FROM keys WHERE key = ?", (key,))
        else:
            self._db.execute(_PUT, (key, deadline, value))
        return True

    async def write(self, directory: Path, now_ms: int) -> SnapshotMetadata:
        """Write a snapshot into an empty directory, read it back and compare it.

        Args:
            directory: gets the snapshot, whose elapsed time is 0.
            now_ms: wall-clock time; keys keep what is left of their TTL at that time.
        """
        now_ms = max(now_ms, self.clock_ms)
        with self._errors():
            hashed = await write_snapshot(directory, encoded_blocks(blocks_of(self._rows(now_ms))))
            await in_thread(self._compare, directory, now_ms)
        return SnapshotMetadata(self.last, hashed.checksum, NEW_FORMAT)

    def _live(self, now_ms: int, values: bool = True) -> Iterator[tuple[bytes, bytes, int | None]]:
        return self._db.execute(_LIVE, {"now": now_ms, "values": values})

    def _rows(self, now_ms: int) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of `kv/3` in key order; every key is at revision 1."""
        self._db.execute("DELETE FROM bookkeeping")
        self._db.executemany("INSERT INTO bookkeeping VALUES (?, ?)", self._bookkeeping(now_ms))
        yield from self._db.execute("SELECT key, value FROM bookkeeping ORDER BY key")
        leases = self.last.index
        for key, value, ttl_ms in self._live(now_ms):
            leases += ttl_ms is not None
            yield stored_key(key), HEADER.pack(1, 0, 1, 0 if ttl_ms is None else -leases) + value

    def _bookkeeping(self, now_ms: int) -> Iterator[tuple[bytes, bytes]]:
        # The old session ids were log indexes. New ids begin after the last index, so no id is used
        # twice.
        state = State(self.last.term, self.last.index, now_ms, private_leases=self.last.index)
        state.sessions = state.leases = len(self._sessions)
        for session, newest in self._sessions.items():
            yield from _lease_rows(-session, _SESSION_MS, *newest, None)
        for key, _, ttl_ms in self._live(now_ms, values=False):
            state.keys += 1
            if ttl_ms is not None:
                state.leases += 1
                state.private_leases += 1
                yield from _lease_rows(-state.private_leases, ttl_ms)
                yield ATTACHED + lease_bytes(-state.private_leases) + stored_key(key), b""
        yield STATE, state.pack()

    def _compare(self, directory: Path, now_ms: int) -> None:
        for expected, observed in zip_longest(self._live(now_ms), read_snapshot(directory)):
            if expected != observed:
                key = (expected or observed)[0]
                raise SnapshotError(f"{directory}: the converted data differs at {key!r:.80}")


def _lease_rows(lease: int, ttl_ms: int, *newest: Any) -> Iterator[tuple[bytes, bytes]]:
    yield LEASE + lease_bytes(lease), encode([ttl_ms, ttl_ms, *newest])
    yield DUE + ttl_ms.to_bytes(8, "big") + lease_bytes(lease), b""

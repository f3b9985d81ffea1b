"""The layout of the rows that the key-value machine stores in its engine.

The left column has the parts of each row's key, in key order, and the right one says what the row
holds. 00 and 01 are bytes, and a quoted letter stands for itself. `key` is a user's key, and
`stored` is its *stored key*, which has one of the last two forms.

    00 "S"                          the bookkeeping, see `State`
    00 "U"                          the latest `SetUsers`
    00 "a" lease stored             a key that is attached to a lease
    00 "h" revision number          earlier rows of changed keys, see `_history.py`
    00 "l" lease                    [ttl_ms, deadline_ms], and the newest command of a session
    00 "t" deadline lease           orders the deadlines
    01 key                          a user's key that is empty or begins with 00 or 01
    key                             any other user's key

The row of a user's key has the key's revisions, version and lease before its value. The history is
an undo log: it records the row that each changed key had before. That is enough to rebuild every
earlier state, and a new key's value is not stored twice.

A lease that a client has granted has a positive number. The machine itself creates a *private
lease*, with a negative number, for each session and for each key with a time to live of its own.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Iterator
from operator import attrgetter

import attrs

from dengine_sm._base.codec import decode, decode_prefix, encode
from dengine_sm.contract import LogId
from dengine_sm.kv._commands import Limits
from dengine_sm.kv._results import KeyValue
from dengine_sm.storage._deadlines import NEVER, Deadlines
from dengine_sm.storage._rows import DATA, Rows

USERS = b"\x00U"
ATTACHED = b"\x00a"
HISTORY = b"\x00h"
AFTER_HISTORY = b"\x00i"
LEASE = b"\x00l"
FIRST_PRIVATE_LEASE = LEASE + b"\x80"
DUE = b"\x00t"
DEADLINES = Deadlines(DUE)
USER = DATA
PLAIN = b"\x02"
"""A user's key that sorts at or after this byte is stored as it is, without the prefix `USER`."""
PURGE_KEY = b"\0dengine-sm purge"
"""The key that a purge puts and deletes, just before it compacts the whole history."""

ROW_OVERHEAD_BYTES = len(ATTACHED) + 8
"""The most bytes that the key of a bookkeeping row adds to a user's stored key."""

HEADER = struct.Struct(">QQQq")
"""The header before each value: the key's revision, its age, its version and its lease.

The age is the number of revisions between the key's creation and its latest change. So the headers
of new keys differ only in the revision.
"""
HEADER_BYTES = HEADER.size


class Refused(Exception):  # noqa: N818  # a refusal is not an error of the machine
    """A command or read that the state refuses; the reason is one of those in `_results.py`."""

    def __init__(self, reason: bytes) -> None:
        super().__init__(reason.decode(errors="replace"))
        self.reason = reason


def stored_key(key: bytes) -> bytes:
    """Convert a client's key to the key of its row, which sorts after all bookkeeping rows."""
    return key if key >= PLAIN else USER + key


def stored_range(key: bytes, end: bytes) -> tuple[bytes, bytes | None]:
    """Return the start and the stop of a range's stored keys; `end` is as in `Range`."""
    start = stored_key(key)
    if not end:
        return start, start + b"\0"
    return start, None if end == b"\0" else stored_key(end)


def user_key(stored: bytes) -> bytes:
    """Convert a key as the engine stores it back to the key that the client has given."""
    return stored if stored >= PLAIN else stored[1:]


def lease_bytes(lease: int) -> bytes:
    """Return a lease's id as the 8 bytes in row keys, where negative (private) ids sort last."""
    return (lease & NEVER).to_bytes(8, "big")


def after(prefix: bytes) -> bytes | None:
    """Return the first key that sorts after all keys with a prefix; None if there is none."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else None


def end_of_prefix(prefix: bytes) -> bytes:
    """Return the `end` with which a `Range` that starts at `prefix` has all keys of that prefix."""
    return after(prefix) or b"\0"


def key_value(stored: bytes, row: bytes) -> KeyValue:
    """Return the `KeyValue` of a stored key and its row."""
    revision, age, version, lease = HEADER.unpack_from(row)
    value = row[HEADER_BYTES:]
    return KeyValue(user_key(stored), value, revision - age, revision, version, lease)


def revision_in(row: bytes) -> int:
    """Return the revision that has written the row of a user's key."""
    return int.from_bytes(row[:8], "big")


def next_headers(rows: list[bytes], revisions: list[int]) -> tuple[bytes, ...] | None:
    """Compute the `HEADER` that each key gets from a put; None if any of the keys has a lease.

    `rows` has the present row of each key, which is empty for an absent key. `revisions` has the
    revision of each put. Each header field is computed for all rows at once, in half the time of a
    loop over the rows.
    """
    layout = f"{HEADER_BYTES}s" * len(rows)
    # The array serves only to split and join columns of 8 bytes, so its byte order does not matter.
    fields = array("Q", struct.pack(layout, *rows))
    # One field of all rows is read as one long integer. Adding two such integers adds the fields
    # row by row, because no field overflows.
    changed, ages, versions, leases = (
        int.from_bytes(fields[field::4], "big") for field in range(4)
    )
    if leases:
        return None
    # A new key counts as last changed at its own put's revision, so that its age comes out as 0.
    if not all(rows):
        changed += _column([0 if row else now for row, now in zip(rows, revisions, strict=True)])

    now = _column(revisions)
    ones = int.from_bytes((1).to_bytes(8, "big") * len(rows), "big")
    for field, column in enumerate((now, now - changed + ages, versions + ones)):
        fields[field::4] = array("Q", column.to_bytes(8 * len(rows), "big"))

    return struct.unpack(layout, fields)


def _column(numbers: list[int]) -> int:
    return int.from_bytes(struct.pack(f">{len(numbers)}Q", *numbers), "big")


@attrs.define
class State:
    """The store's log position, times, revisions, counts and limits.

    They are stored as the one row `STATE`, which every chunk writes together with its data.
    """

    term: int = 0
    index: int = 0
    time_ms: int = 0
    elapsed_ms: int = 0
    revision: int = 1
    compacted: int = -1
    """The oldest revision that can be read."""
    middle: int = -1
    """The revision that divides the history into an older and a newer part. When the newer part
    exceeds half of `history_bytes`, the history before this revision is dropped.
    """
    recent_bytes: int = 0
    """The bytes of history that were recorded after the revision `middle`. When they exceed half of
    `history_bytes`, the history before `middle` is dropped.
    """
    keys: int = 0
    leases: int = 0
    """The number of leases, including the private leases of sessions and of keys with a TTL."""
    private_leases: int = 0
    """How many private leases were ever created; the next one gets its id from this count. A
    private lease is one that the machine creates itself, for a session or for a key with a time to
    live.
    """
    sessions: int = 0
    limits: Limits = attrs.field(factory=Limits)

    def pack(self) -> bytes:
        """Return the bookkeeping encoded as the row `STATE`."""
        *numbers, limits = _fields_of(self)
        return encode((*numbers, *_limits_of(limits)))

    @classmethod
    def unpack(cls, row: bytes | None) -> State:
        """Decode the row `STATE`; for None, return the bookkeeping of an empty store.

        Raises:
            ValueError: the row is something else.
        """
        if row is None:
            return cls()
        fields = decode(row)
        if type(fields) is not list or len(fields) != 16 or {*map(type, fields)} != {int}:
            raise ValueError(f"not the bookkeeping of a key-value state: {row!r:.80}")
        state = cls(*fields[:12])
        state.limits = Limits(*fields[12:])
        return state

    def copy(self) -> State:
        """Return a copy that can be changed without affecting this object."""
        return State(*_fields_of(self))

    @property
    def last_applied(self) -> LogId:
        """The id of the last entry applied."""
        return LogId(self.term, self.index)


_fields_of = attrgetter(*(field.name for field in attrs.fields(State)))
_limits_of = attrgetter(*(field.name for field in attrs.fields(Limits)))


class Unexpired:
    """Reads the stored rows, but hides the keys whose lease has expired.

    Such keys stay stored until a later log entry deletes them, and reads must not see them
    meanwhile.
    """

    def __init__(self, rows: Rows, elapsed_ms: int) -> None:
        self._rows = rows
        self._elapsed_ms = elapsed_ms

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a row, or None."""
        row = self._rows.get(key)
        return None if row is None or self._is_due(key, row) else row

    def scan(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of a range, in key order."""
        return (row for row in self._rows.scan(start, stop) if not self._is_due(*row))

    def _is_due(self, key: bytes, row: bytes) -> bool:
        if key < USER or not (lease := HEADER.unpack_from(row)[3]):
            return False
        lease_row = self._rows.get(LEASE + lease_bytes(lease))
        return lease_row is None or bool(decode_prefix(lease_row)[1] <= self._elapsed_ms)

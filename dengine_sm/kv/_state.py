"""The rows of an engine under the key-value machine, and how to read them.

In key order; "stored" is a user's key as the engine has it:

    00 "S"                          the bookkeeping, see `State`
    00 "U"                          the latest `SetUsers`
    00 "a" lease stored             a key that is attached to a lease
    00 "h" revision number          earlier rows of changed keys, see `HistoryRow`
    00 "l" lease                    [ttl_ms, deadline_ms], and the newest command of a session
    00 "t" deadline lease           orders the deadlines
    01 key                          a user's key that is empty or begins with 00 or 01
    key                             any other user's key

The row of a user's key has the key's revisions, version and lease before its value. The history is
an undo log: it records the row that each changed key had before. That is enough to rebuild every
earlier state, and a new key's value is not stored twice.

A lease has a positive number. A key with a time to live of its own has a private lease, and so has
a session; their numbers are negative.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from operator import attrgetter, eq, gt, lt, ne
from typing import Any, TypeAlias

import attrs

from dengine_sm._base.codec import decode, decode_prefix, encode
from dengine_sm.contract import LogId
from dengine_sm.errors import CorruptionError
from dengine_sm.kv._commands import Compare, Limits, Range
from dengine_sm.kv._results import COMPACTED, FUTURE_REVISION, Event, KeyValue, RangeAnswer
from dengine_sm.storage._deadlines import NEVER, Deadlines
from dengine_sm.storage._overlay import Patched
from dengine_sm.storage._rows import DATA, STATE, Rows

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

ROW_OVERHEAD_BYTES = len(ATTACHED) + 8
"""The most bytes that the key of a bookkeeping row adds to a user's stored key."""

HEADER = struct.Struct(">QQQq")
"""The header before each value: the key's revision, its age, its version and its lease.

The age is the number of revisions between the key's creation and its latest change. So the headers
of new keys differ only in the revision.
"""
HEADER_BYTES = HEADER.size
_LEASE_FIELD, _NO_LEASE = slice(24, 32), bytes(8)

HISTORY_ROW_BYTES = 1 << 20
_HISTORY_ROW_RECORDS = 1024

Record: TypeAlias = tuple[int, bytes, bytes | None]
"""A record of the history: the revision, the stored key, and the key's previous row or None."""


class Refused(Exception):  # noqa: N818  # no error of the machine
    """A command or read that the state refuses; the reason is one of those in `_results.py`."""

    def __init__(self, reason: bytes) -> None:
        super().__init__(reason.decode(errors="replace"))
        self.reason = reason


def stored_key(key: bytes) -> bytes:
    """Return a user's key as the engine has it."""
    return key if key >= PLAIN else USER + key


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
    """Return the end of the range of all keys with a prefix, as `Range` has it."""
    return after(prefix) or b"\0"


def key_value(stored: bytes, row: bytes) -> KeyValue:
    """Return the `KeyValue` of a stored key and its row."""
    revision, age, version, lease = HEADER.unpack_from(row)
    value = row[HEADER_BYTES:]
    return KeyValue(user_key(stored), value, revision - age, revision, version, lease)


def next_headers(rows: list[bytes], revisions: list[int]) -> tuple[bytes, ...] | None:
    """Compute the `HEADER` that each key gets from a put; None if any of the keys has a lease.

    `rows` has the present row of each key, which is empty for an absent key. `revisions` has the
    revision of each put. Each header field is computed for all rows at once, in half the time of a
    loop over the rows.
    """
    layout = f"{HEADER_BYTES}s" * len(rows)
    fields = array("Q", struct.pack(layout, *rows))  # only to cut and join the columns
    # One field of all rows is read as one long integer. Adding two such integers adds the fields
    # row by row, because no field overflows.
    changed, ages, versions, leases = (int.from_bytes(fields[at::4], "big") for at in range(4))
    if leases:
        return None
    if not all(rows):  # a new key has the age 0
        changed += _column([0 if row else now for row, now in zip(rows, revisions, strict=True)])
    now, ones = _column(revisions), int.from_bytes((1).to_bytes(8, "big") * len(rows), "big")
    for at, column in enumerate((now, now - changed + ages, versions + ones)):
        fields[at::4] = array("Q", column.to_bytes(8 * len(rows), "big"))
    return struct.unpack(layout, fields)


def _column(numbers: list[int]) -> int:
    return int.from_bytes(struct.pack(f">{len(numbers)}Q", *numbers), "big")


@attrs.define
class State:
    """The bookkeeping of a state: one row, changed together with the data."""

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
        found = self._rows.get(LEASE + lease_bytes(lease))
        return found is None or bool(decode_prefix(found)[1] <= self._elapsed_ms)


def first_due(rows: Rows, state: State) -> tuple[int, bytes]:
    """Return the earliest deadline in a state, and its lease; `NEVER` if there is none."""
    return next(DEADLINES.scan(rows), (NEVER, b"")) if state.leases else (NEVER, b"")


def rows_in(rows: Rows, key: bytes, end: bytes) -> Iterable[tuple[bytes, bytes]]:
    """Return the users' rows of a range; `end` is as in `Range`."""
    start = stored_key(key)
    if not end:
        row = rows.get(start)
        return () if row is None else ((start, row),)
    stop = None if end == b"\0" else stored_key(end)
    return () if stop is not None and stop <= start else rows.scan(start, stop)


def check_revision(revision: int, state: State) -> None:
    """Refuse a revision that cannot be read; 0 is the newest."""
    if revision > state.revision:
        raise Refused(FUTURE_REVISION)
    if revision and revision < state.compacted:
        raise Refused(COMPACTED)


def read_range(
    rows: Rows, state: State, request: Range, max_bytes: int = NEVER
) -> tuple[RangeAnswer, int, int]:
    """Answer a `Range` inside a committed transaction, with etcd's rules for limits and sorting.

    Returns:
        Three values. The first is the answer. The second is `max_bytes` minus the size of the keys
        and values that were read; if it is negative, the answer has no entries, and has `more` set.
        The third measures the work: the number of keys examined, plus the number of changes that
        had to be undone to read an earlier revision.
    """
    check_revision(request.revision, state)
    later = 0
    if 0 < request.revision < state.revision:
        rows, later = at_revision(rows, request.revision)
    found = iter(rows_in(rows, request.key, request.end))
    if request.count_only:
        count = sum(1 for _ in found)
        return RangeAnswer(state.revision, count, False, ()), max_bytes, later + count
    filters = (
        (request.min_mod_revision, request.max_mod_revision, _mod_revision),
        (request.min_create_revision, request.max_create_revision, _create_revision),
    )
    has_filter = any(least or most for least, most, _ in filters)
    limit = request.limit
    is_cut_first = limit and request.sort_order == "none" and not has_filter
    is_short = request.keys_only and request.sort_target != "value"
    row_end = HEADER_BYTES if is_short else None
    left = max_bytes
    entries = []
    for stored, row in islice(found, min(limit, 1 << 62) + 1 if is_cut_first else None):
        entries.append(key_value(stored, row[:row_end]))
        left -= len(stored) + len(row[:row_end])
        if left < 0:
            return RangeAnswer(state.revision, 0, True, ()), left, later + len(entries)
    count = len(entries) + sum(1 for _ in found)
    for least, most, number_of in filters if has_filter else ():
        entries = [one for one in entries if least <= number_of(one) <= (most or NEVER)]
    if request.sort_order != "none" or request.sort_target != "key":
        entries.sort(key=SORT_KEYS[request.sort_target], reverse=request.sort_order == "descend")
    more = 0 < limit < len(entries)
    if more:
        del entries[limit:]
    if request.keys_only:
        entries = [attrs.evolve(one, value=b"") for one in entries]
    return RangeAnswer(state.revision, count, more, tuple(entries)), left, later + count


_mod_revision = attrgetter("mod_revision")
_create_revision = attrgetter("create_revision")
SORT_KEYS: Mapping[str, Any] = {
    "key": attrgetter("key"),
    "version": attrgetter("version"),
    "create": _create_revision,
    "mod": _mod_revision,
    "value": attrgetter("value"),
}
_TARGETS: Mapping[str, Callable[[KeyValue], Any]] = {**SORT_KEYS, "lease": attrgetter("lease")}
_RELATIONS: Mapping[str, Callable[[Any, Any], bool]] = {"=": eq, "!=": ne, "<": lt, ">": gt}


def compare_rows(rows: Rows, compare: Compare) -> tuple[bool, int]:
    """Return whether a comparison holds, and how many keys it has looked at."""
    relation, value_of = _RELATIONS[compare.relation], _TARGETS[compare.target]
    compared = rows_in(rows, compare.key, compare.end)
    found = [relation(value_of(key_value(*row)), compare.operand) for row in compared]
    if not found:  # an absent key has no value, and 0 for all else
        return compare.target != "value" and relation(0, compare.operand), 0
    return all(found), len(found)


# The history


def history_key(revision: int, number: int = 0) -> bytes:
    """Return the key of a history row: its last record's revision, and number in that revision."""
    return HISTORY + revision.to_bytes(8, "big") + number.to_bytes(4, "big")


class HistoryRow:
    """Collects records of the history, and stores them in one row as three columns.

    The columns are the revisions, the keys and the previous rows. Consecutive revisions are stored
    as only the first one. If all keys are new, the previous rows are stored as a single None.

    Args:
        pack: makes the row from the columns; the memory engine keeps them as they are.
    """

    def __init__(self, pack: Callable[[Any], Any] = encode) -> None:
        self._pack = pack
        self.revisions: list[int] = []
        self._keys: list[bytes] = []
        self._before: list[bytes | None] = []
        self._number = 0
        self._bytes = 0

    def copy(self) -> HistoryRow:
        """Return a copy to which records can be added without affecting this object."""
        copy = HistoryRow(self._pack)
        copy.revisions, copy._keys, copy._before = [*self.revisions], [*self._keys], [*self._before]
        copy._number, copy._bytes = self._number, self._bytes
        return copy

    def add(self, revision: int, number: int, stored: bytes, row: bytes | None) -> bool:
        """Add a record, and tell whether the row is full."""
        self.revisions.append(revision)
        self._keys.append(stored)
        self._before.append(row)
        self._number = number
        self._bytes += len(stored) + len(row or b"")
        return self._bytes >= HISTORY_ROW_BYTES or len(self._keys) >= _HISTORY_ROW_RECORDS

    def add_many(self, revisions: list[int], keys: list[bytes], rows: list[bytes | None]) -> bool:
        """Add one history record for each key; return True if it is time to call `take_row`.

        Each record must be the only change of its revision. Only the number of records counts
        towards a full row here, so the caller has to make sure that they are small.
        """
        self.revisions += revisions
        self._keys += keys
        self._before += rows
        self._number = 0
        return len(self._keys) >= _HISTORY_ROW_RECORDS

    def take_row(self) -> tuple[bytes, Any]:
        """Return the key and the value of the collected row, and begin an empty one."""
        key = history_key(self.revisions[-1], self._number)
        first, last = self.revisions[0], self.revisions[-1]  # no revision is without a record
        revisions = first if last + 1 - first == len(self._keys) else tuple(self.revisions)
        before = tuple(self._before) if any(self._before) else None
        row = self._pack((revisions, tuple(self._keys), before))
        self.__init__(self._pack)  # type: ignore[misc]  # begins anew
        return key, row


def records_since(rows: Rows, revision: int) -> Iterator[Record]:
    """Yield what changed at a revision and later, in order."""
    row: Any
    for _, row in rows.scan(history_key(max(revision, 0)), AFTER_HISTORY):
        revisions, keys, before = row if type(row) is tuple else decode_prefix(row)
        if type(revisions) is int:
            revisions = range(revisions, revisions + len(keys))
        before = before or [None] * len(keys)
        first = bisect_left(revisions, revision)
        yield from zip(revisions[first:], keys[first:], before[first:], strict=True)


def _history_rows(rows: Rows, state: State) -> Iterator[tuple[bytes, bytes]]:
    """Yield the retained history, regrouped into rows that are the same on every replica."""
    history = HistoryRow()
    latest, number, revisions = 0, 0, 0
    for changed_at, stored, before in records_since(rows, state.compacted):
        number = number + 1 if changed_at == latest else 0
        revisions += not number
        latest = changed_at
        if history.add(changed_at, number, stored, before):
            yield history.take_row()
    if history.revisions:
        yield history.take_row()
    # The first change makes revision 2.
    _expect_count("revisions", state.revision + 1 - max(state.compacted, 2), revisions)


def _all_rows(rows: Rows, state: State) -> Iterator[tuple[bytes, bytes]]:
    yield from rows.scan(b"", HISTORY)
    yield from _history_rows(rows, state)
    yield from rows.scan(AFTER_HISTORY, None)


def complete_rows(rows: Rows) -> Iterator[tuple[bytes, bytes]]:
    """Yield all rows in key order; the history is regrouped, so equal states give equal rows.

    Raises:
        CorruptionError: rows are missing or repeated; known only at the end.
    """
    state = State.unpack(rows.get(STATE))
    kinds: Counter[bytes] = Counter()
    latest, keys, leased = b"", 0, 0
    for key, row in _all_rows(rows, state):
        if key <= latest:
            raise CorruptionError(f"the row {key!r:.80} is out of order")
        latest = key
        if key < USER:
            kinds[key[:2]] += 1
        else:
            keys += 1
            leased += row[_LEASE_FIELD] != _NO_LEASE
        yield key, row
    _expect_count("keys", state.keys, keys)
    _expect_count("leases", state.leases, kinds[LEASE])
    _expect_count("deadlines", state.leases, kinds[DUE])
    _expect_count("keys attached to leases", leased, kinds[ATTACHED])


def _expect_count(what: str, expected: int, observed: int) -> None:
    if expected != observed:
        raise CorruptionError(f"the state should have {expected} {what}, a scan finds {observed}")


def at_revision(rows: Rows, revision: int) -> tuple[Rows, int]:
    """Return the rows as they were at a revision, and the number of changes since then."""
    before: dict[bytes, bytes | None] = {}
    later = 0
    for _, stored, row in records_since(rows, revision + 1):
        before.setdefault(stored, row)
        later += 1
    return Patched(rows, before), later


def read_events(rows: Rows, state: State, revision: int, key: bytes, end: bytes) -> list[Event]:
    """Return what changed in a range at a revision and later, in order.

    Raises:
        Refused: the history does not reach back so far.
    """
    return latest_events(rows, [*in_range(kept_records(rows, state, revision), key, end)])


def kept_records(rows: Rows, state: State, revision: int) -> Iterator[Record]:
    """Return the history's records from a revision on; the revision 0 means all that are kept.

    Raise `Refused` if that revision has been compacted.
    """
    if revision and revision < state.compacted:
        raise Refused(COMPACTED)
    return records_since(rows, max(revision, state.compacted))


def in_range(records: Iterable[Record], key: bytes, end: bytes) -> Iterator[Record]:
    """Return the records of a range; `end` is as in `Range`."""
    start = stored_key(key)
    stop = None if end == b"\0" else stored_key(end) if end else start + b"\0"
    return (one for one in records if start <= one[1] and (stop is None or one[1] < stop))


def latest_events(rows: Rows, records: list[Record]) -> list[Event]:
    """Return history records as events; the records must include each key's latest change."""
    keys = dict.fromkeys(stored for _, stored, _ in records)
    return events_of(records, {stored: rows.get(stored) for stored in keys})


def events_of(records: list[Record], later: dict[bytes, bytes | None]) -> list[Event]:
    """Convert history records to events, which have each key's row before and after the change.

    A record has only the row from before its change. So the caller passes `later`, which maps each
    key to its row after the last of the records. This function modifies `later`.
    """
    events = []
    for changed_at, stored, before in reversed(records):
        after, later[stored] = later[stored], before
        events.append(
            Event(
                changed_at,
                user_key(stored),
                None if after is None else key_value(stored, after),
                None if before is None else key_value(stored, before),
            )
        )
    events.reverse()
    return events

"""Lets the time in which no node runs count for the keys with a TTL of their own.

A key's deadline is in the log's elapsed time, which stands still meanwhile. What a command does is
frozen, and hosts of 0.15.0 have to write the same snapshots, so no deadline can be moved. Instead,
a starting node notes the downtime, and deletes each key that much earlier, by a logged command.

The *notes* are granted leases without keys, so every release keeps them in its snapshots. Their ids
and their TTLs of millions of years begin with fixed bits, and the remaining bits hold two numbers:

    id      TTL
    0       the number of the first private lease that counts downtime. Earlier ones are data of
            up to 0.14.0. The first put with a TTL is answered only after this note is committed.
    N       the elapsed time that the log would have reached at this grant without the downtime. The
            difference counts for the private leases up to the number N.

`_state.py` describes private leases. Those of sessions count no downtime.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, suppress
from itertools import accumulate, groupby, takewhile
from operator import attrgetter
from typing import NamedTuple, TypeAlias

from dengine_sm._base.codec import decode, decode_prefix
from dengine_sm.kv._commands import (
    Command,
    Compare,
    CompareAndSwap,
    Delete,
    GrantLease,
    InSession,
    Put,
    Range,
    RevokeLease,
    Transaction,
    decode_command,
    encode_command,
)
from dengine_sm.kv._ranges import rows_in
from dengine_sm.kv._state import (
    ATTACHED,
    DEADLINES,
    HEADER,
    LEASE,
    USER,
    State,
    after,
    lease_bytes,
    revision_in,
    user_key,
)
from dengine_sm.storage._rows import Rows

NOTE_TTL_MS = 0x7D5E << 48
"""The least TTL of a note. The API of etcd grants no lease that is nearly as long."""
_FIRST_ID = 0x7D5E77 << 40
FIRST_NOTE = LEASE + lease_bytes(_FIRST_ID)
"""The row of the note that says which keys count downtime."""
AFTER_NOTES = LEASE + lease_bytes(_FIRST_ID + (1 << 40))
_LEAST_MS = 100
"""A shorter downtime is not noted."""
_PAGE_ROWS = 512
_PAGE_BYTES = 4 << 20
"""`Downtime.deletes_in` examines this many rows or bytes at a time."""

Bounds: TypeAlias = tuple[bytes, bytes]
"""The `key` and the `end` of a range, as in `Range`."""


class _Examined(NamedTuple):
    key: bytes
    revision: int
    has_expired: bool


def first_note(number: int) -> bytes:
    """Return the command that lets downtime count from the private lease with this number on."""
    return encode_command(GrantLease(NOTE_TTL_MS + number, _FIRST_ID))


def may_be_note(lease: int) -> bool:
    """Tell whether a note can have this id. A client may have chosen it too."""
    return lease >> 40 == _FIRST_ID >> 40


def is_note(lease: int, ttl_ms: int) -> bool:
    """Tell whether a lease is a note, and not a client's."""
    return may_be_note(lease) and ttl_ms >> 48 == NOTE_TTL_MS >> 48


class NewNote(NamedTuple):
    """A downtime that is measured, and has yet to be noted in the log."""

    last: int
    """The number of the last private lease before the downtime."""
    downtime_ms: int

    def commands(self, elapsed_ms: int) -> list[bytes]:
        """Return the commands that note the downtime, if they are proposed at this elapsed time.

        They may be repeated, also by another node that has started from the same state.
        """
        lease = _FIRST_ID + self.last
        ttl_ms = NOTE_TTL_MS + min(elapsed_ms + self.downtime_ms, (1 << 48) - 1)
        return [encode_command(RevokeLease(lease)), encode_command(GrantLease(ttl_ms, lease))]


class Notes:
    """The notes of one state, from its rows between `FIRST_NOTE` and `AFTER_NOTES`.

    `new` counts as if it were among them.
    """

    def __init__(self, rows: Iterable[tuple[bytes, bytes]], new: NewNote | None = None) -> None:
        self.first = 0
        """The number of the first private lease that counts downtime; 0 if none does."""
        self.downtimes_ms: dict[int, int] = {}
        """Each downtime, by the number of the last private lease before it, in rising order."""

        for key, row in rows:
            lease = int.from_bytes(key.removeprefix(LEASE), "big")
            ttl_ms, deadline_ms = decode(row)
            if not is_note(lease, ttl_ms):
                continue

            noted = ttl_ms - NOTE_TTL_MS
            if lease == _FIRST_ID:
                self.first = noted
            else:
                granted_ms = deadline_ms - ttl_ms
                self.downtimes_ms[lease - _FIRST_ID] = max(0, noted - granted_ms)

        if new is not None:
            self.downtimes_ms = dict(
                sorted({**self.downtimes_ms, new.last: new.downtime_ms}.items())
            )

        self._lasts = [*self.downtimes_ms]
        self._sums_ms = [*accumulate(reversed(self.downtimes_ms.values()), initial=0)][::-1]

    @classmethod
    def read(cls, rows: Rows, new: NewNote | None = None) -> Notes:
        """Find the notes of a state."""
        return cls(rows.scan(FIRST_NOTE, AFTER_NOTES), new)

    def counts(self, lease: int) -> bool:
        """Tell whether downtime counts for a lease; the caller has to leave sessions out."""
        return 0 < self.first <= -lease

    def downtime_ms(self, lease: int) -> int:
        """Return the downtime that counts for a lease; the caller has to leave sessions out."""
        if not self.counts(lease):
            return 0
        return self._sums_ms[bisect_left(self._lasts, -lease)]


class Downtime:
    """Reads a key-value state for the node, which proposes the commands that these methods return.

    Args:
        view: opens a view of the state.
    """

    def __init__(self, view: Callable[[], AbstractContextManager[tuple[Rows, State]]]) -> None:
        self._view = view

    def note(self, measure: Callable[[int, int], int]) -> NewNote | None:
        """Prepare the note of the downtime since the last entry; None if no key needs one.

        `measure` gets the wall-clock and elapsed time of that entry, and returns the downtime.
        """
        with self._view() as (rows, state):
            notes = Notes.read(rows)
            last = state.private_leases

            # The note must not replace a client's lease, so the last key may miss this downtime.
            while last not in notes.downtimes_ms and _has_lease(rows, _FIRST_ID + last):
                last -= 1

            if not _has_key(rows, notes.first, last):
                return None
            if (downtime_ms := measure(state.time_ms, state.elapsed_ms)) < _LEAST_MS:
                return None

        # If no key was put since the last downtime, the new note replaces that one's.
        return NewNote(last, downtime_ms + notes.downtimes_ms.get(last, 0))

    def due_until(self, until_ms: int, limit: int | None = None) -> list[tuple[int, int]] | None:
        """List the private leases that a downtime makes due by an elapsed time, the earliest first.

        Each item has the due time and the lease's id. The result is None if no downtime is noted.
        The search ends once it has found `limit` leases, which need not be the earliest.
        """
        with self._view() as (rows, _):
            notes = Notes.read(rows)
            if not notes.downtimes_ms:
                return None

            last_ms = until_ms + notes.downtime_ms(-notes.first)
            due: list[tuple[int, int]] = []
            for deadline_ms, owner in DEADLINES.scan(rows):
                if deadline_ms > last_ms or len(due) == limit:
                    break
                lease = int.from_bytes(owner, "big", signed=True)
                due_ms = deadline_ms - notes.downtime_ms(lease)
                if due_ms < deadline_ms and due_ms <= until_ms:
                    due.append((due_ms, lease))

        return sorted(due)

    def deletes(self, leases: Sequence[int]) -> list[bytes]:
        """Return the commands that delete the keys of private leases, unless those change."""
        commands = []
        with self._view() as (rows, _):
            for lease in leases:
                attached = ATTACHED + lease_bytes(lease)
                for attachment, _ in rows.scan(attached, after(attached)):
                    stored = attachment.removeprefix(attached)
                    key = user_key(stored)
                    is_unchanged = Compare(key, "mod", "=", revision_in(rows.get(stored) or b""))
                    commands.append(encode_command(Transaction((is_unchanged,), (Delete(key),))))

        return commands

    def deletes_in(
        self, ranges: Iterable[Bounds], new: NewNote | None
    ) -> tuple[list[bytes], list[Bounds]]:
        """Examine one page of the keys in some ranges; `new` counts as if it were noted.

        Returns:
            The commands that delete the page's expired keys, and the ranges to examine after these
            commands. Those include the deleted ranges, because a command deletes nothing if one of
            its keys has changed meanwhile.
        """
        unexamined = deque(ranges)
        commands = []
        deleted = []
        with self._view() as (rows, state):
            for examined in _examine_page(rows, _Expiry(rows, state, new), unexamined):
                for has_expired, neighbours in groupby(examined, attrgetter("has_expired")):
                    if has_expired:
                        command, bounds = _delete_of([*neighbours])
                        commands.append(command)
                        deleted.append(bounds)

        return commands, [*deleted, *unexamined]

    def count_unexpired(self, new: NewNote | None) -> int:
        """Count the keys that have not expired, without waiting for the deletes of the others."""
        with self._view() as (rows, state):
            expiry = _Expiry(rows, state, new)
            return sum(not expiry.has_passed(row) for _, row in rows.scan(USER, None))

    def ranges_of(self, commands: Iterable[bytes]) -> list[Bounds]:
        """Return the ranges whose keys can affect what encoded commands do or answer."""
        ranges: list[Bounds] = []
        for command in commands:
            with suppress(ValueError):  # the machine rejects such a command
                ranges += ranges_in(decode_command(command))
        return ranges

    def revocations(self) -> list[bytes]:
        """Return the commands that drop the notes of downtimes whose keys are all gone."""
        with self._view() as (rows, _):
            notes = Notes.read(rows)
            lasts = takewhile(lambda n: not _has_key(rows, notes.first, n), notes.downtimes_ms)
            return [encode_command(RevokeLease(_FIRST_ID + last)) for last in lasts]


def ranges_in(request: Command | Range | Compare) -> Iterator[Bounds]:
    """Yield the ranges whose present keys a command or a read uses, in either of its branches."""
    match request:
        case Put() | CompareAndSwap():
            yield request.key, b""
        case Range() if request.revision > 0:
            pass  # no delete changes an earlier revision
        case Range() | Delete() | Compare():
            yield request.key, request.end
        case Transaction():
            for part in (*request.compares, *request.success, *request.failure):
                yield from ranges_in(part)
        case InSession():
            yield from ranges_in(request.command)


class _Expiry:
    """Tells which keys of a state have expired, if the noted downtimes count."""

    def __init__(self, rows: Rows, state: State, new: NewNote | None) -> None:
        self._rows = rows
        self._notes = Notes.read(rows, new)
        self._elapsed_ms = state.elapsed_ms

    def has_passed(self, row: bytes) -> bool:
        """Tell whether the key with this row has expired."""
        lease = HEADER.unpack_from(row)[3]
        lease_row = self._rows.get(LEASE + lease_bytes(lease)) if lease else None
        if lease_row is None:
            return False

        deadline_ms: int = decode_prefix(lease_row)[1]
        return deadline_ms - self._notes.downtime_ms(lease) <= self._elapsed_ms


def _examine_page(rows: Rows, expiry: _Expiry, ranges: deque[Bounds]) -> Iterator[list[_Examined]]:
    """Yield the keys of each range, in order, until a page is full; `ranges` keeps the rest."""
    rows_left = _PAGE_ROWS
    bytes_left = _PAGE_BYTES
    while ranges:
        key, end = ranges.popleft()
        examined: list[_Examined] = []
        for stored, row in rows_in(rows, key, end):
            if rows_left <= 0 or bytes_left <= 0:
                ranges.appendleft((user_key(stored), end))
                yield examined
                return

            examined.append(_Examined(user_key(stored), revision_in(row), expiry.has_passed(row)))
            rows_left -= 1
            bytes_left -= len(stored) + len(row)

        yield examined


def _delete_of(neighbours: Sequence[_Examined]) -> tuple[bytes, Bounds]:
    """Return a command that deletes adjacent keys unless their range gets a put, and that range."""
    key = neighbours[0].key
    end = neighbours[-1].key + b"\0" if len(neighbours) > 1 else b""
    newest = max(one.revision for one in neighbours)

    is_unchanged = Compare(key, "mod", "<", newest + 1, end)
    return encode_command(Transaction((is_unchanged,), (Delete(key, end),))), (key, end)


def _has_lease(rows: Rows, lease: int) -> bool:
    return rows.get(LEASE + lease_bytes(lease)) is not None


def _has_key(rows: Rows, first: int, last: int) -> bool:
    """Tell whether any private lease with a number from `first` to `last` has a key."""
    if not 0 < first <= last:
        return False

    # The ids are negative, so the last lease sorts first.
    attachments = rows.scan(ATTACHED + lease_bytes(-last), after(ATTACHED + lease_bytes(-first)))
    return next(attachments, None) is not None

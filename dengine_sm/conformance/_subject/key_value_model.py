"""A reference model of the key-value machine, written as simply as possible in dicts and lists.

A *private* lease is one that the machine creates itself, for a session or for a key with a TTL. Its
number is negative. A lease is *due* if its deadline has passed, but the model has not ended it yet.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable, Mapping
from operator import eq, gt, lt, ne
from typing import Any

import attrs

from dengine_sm.contract import Entry, Outcome
from dengine_sm.kv import _results
from dengine_sm.kv._commands import (
    Change,
    Compact,
    Compare,
    CompareAndSwap,
    Configure,
    Delete,
    GrantLease,
    InSession,
    KeepAlive,
    Limits,
    OpenSession,
    Put,
    Range,
    RevokeLease,
    SetUsers,
    Transaction,
    changes_a_key_twice,
    decode_command,
    encode_command,
    is_in_range,
)
from dengine_sm.kv._results import (
    Answer,
    DeleteAnswer,
    Event,
    KeyValue,
    LeaseAnswer,
    PutAnswer,
    RangeAnswer,
    TransactionAnswer,
    encode_answer,
)

_SESSION_MS = 3_600_000
_EXPIRE_PER_ENTRY = 128
_SEARCHED_RANGES = 16
_ROW_BYTES = 32
_RECORD_BYTES = 128
_ANSWER_BYTES = 32 << 20
_KEPT_ANSWER_BYTES = 256 << 10
_MOST_ROWS = 1 << 20
_ATTRIBUTES = {"create": "create_revision", "mod": "mod_revision"}


class _RefusedError(Exception):
    """Raised when the model rejects a command; its argument is the value of the result."""


@attrs.define
class _Lease:
    ttl_ms: int
    deadline_ms: int
    newest: tuple[int, bool, bytes | None] | None = None
    """For a session, the sequence number, success and result value of its newest command. It is
    None for any other lease.
    """


class KeyValueModel:
    """The reference model of the key-value machine; it keeps every key at every revision."""

    def __init__(self) -> None:
        self.revision = 1
        self.compacted = -1
        self.keys: dict[bytes, KeyValue] = {}
        self.leases: dict[int, _Lease] = {}
        self.events: list[Event] = []
        self._past: dict[bytes, list[tuple[int, KeyValue | None]]] = {}
        self._limits = Limits()
        self._users = SetUsers()
        self._now = 0
        self._private_leases = 0
        self._middle = -1
        self._recent_bytes = 0
        self._has_changed = False
        """Whether the present command has changed a key already, and so has begun a new revision.
        """
        self._left = 0
        """The number of bytes that the present transaction may still return."""
        self._rows_read = self._ranges = 0

    # What reads must return

    def live(self) -> dict[bytes, KeyValue]:
        """Return the entries of all keys in key order, except those whose lease has expired."""
        due = {number for number, lease in self.leases.items() if lease.deadline_ms <= self._now}
        return {key: entry for key, entry in sorted(self.keys.items()) if entry.lease not in due}

    def next_deadline(self) -> int | None:
        """Return the elapsed time at which something expires next."""
        return min((lease.deadline_ms for lease in self.leases.values()), default=None)

    def range(self, request: Range) -> RangeAnswer:
        """Return the expected answer to a `Range` request."""
        self._check_revision(request.revision)
        revision = request.revision or self.revision
        keys: Mapping[bytes, KeyValue] = self.live()
        if revision < self.revision:
            past_keys: dict[bytes, KeyValue] = {}
            for key, versions in sorted(self._past.items()):
                rows = [row for begun, row in versions if begun <= revision]
                if rows and (latest := rows[-1]):
                    past_keys[key] = latest
            keys = past_keys

        matches = [
            entry for key, entry in keys.items() if is_in_range(key, request.key, request.end)
        ]
        count = len(matches)
        if request.count_only:
            return RangeAnswer(self.revision, count, False, ())

        bounds = [
            (request.min_mod_revision, request.max_mod_revision, "mod_revision"),
            (request.min_create_revision, request.max_create_revision, "create_revision"),
        ]
        is_filtered = any(low or high for low, high, _ in bounds)
        if request.limit and request.sort_order == "none" and not is_filtered:
            matches = matches[: request.limit + 1]

        is_short = request.keys_only and request.sort_target != "value"
        self._left -= sum(_size(entry.key, b"" if is_short else entry.value) for entry in matches)
        for low, high, name in bounds:
            matches = [
                entry for entry in matches if low <= getattr(entry, name) <= (high or 1 << 63)
            ]

        name = _ATTRIBUTES.get(request.sort_target, request.sort_target)
        matches.sort(
            key=lambda entry: getattr(entry, name), reverse=request.sort_order == "descend"
        )
        more = bool(request.limit) and len(matches) > request.limit
        entries = matches[: request.limit or None]
        if request.keys_only:
            entries = [attrs.evolve(entry, value=b"") for entry in entries]
        return RangeAnswer(self.revision, count, more, tuple(entries))

    # Entries

    def apply(self, entry: Entry) -> tuple[Outcome, bytes | None]:
        """Apply a log entry, and return the outcome and the value that the machine must return."""
        self._now = max(self._now, entry.elapsed_ms)
        self._expire_some()
        self._has_changed = False
        self._left = _ANSWER_BYTES
        self._rows_read = 0
        self._ranges = 0
        succeeded = True
        value = None
        if entry.data:
            try:
                command = decode_command(entry.data)
            except ValueError:
                succeeded = False
            else:
                succeeded, value = self._attempt(command)

        if self._recent_bytes > self._limits.history_bytes // 2:
            self._compact(self._middle)
            self._middle = self.revision
            self._recent_bytes = 0

        return Outcome.APPLIED if succeeded else Outcome.REJECTED, value

    def _attempt(self, command: Any) -> tuple[bool, bytes | None]:
        try:
            if isinstance(command, InSession):
                return self._execute_once(command)
            return True, self._execute(command)
        except _RefusedError as refusal:
            return False, refusal.args[0]

    def _execute(self, command: Any) -> bytes | None:
        match command:
            case Configure():
                self._limits = Limits(*attrs.astuple(command))
                return None
            case SetUsers(revision):
                if revision != self._users.revision + 1:
                    raise _RefusedError(encode_command(self._users))
                self._users = command
                return None
            case OpenSession():
                sessions = sum(lease.newest is not None for lease in self.leases.values())
                if sessions >= self._limits.max_sessions:
                    raise _RefusedError(None)
                session = self._new_private_lease(_SESSION_MS, (0, True, None))
                return (-session).to_bytes(8, "big")

        return self._change(command)

    def _execute_once(self, command: InSession) -> tuple[bool, bytes | None]:
        """Run a session's command at most once; a repeat of the newest gets its stored result."""
        self._expire([-command.session_id])
        session = self.leases.get(-command.session_id)
        if session is None or session.newest is None:
            return False, _results.SESSION_UNKNOWN
        if command.sequence < session.newest[0]:
            return False, _results.SEQUENCE_PASSED
        if command.sequence > session.newest[0]:
            self._left = _KEPT_ANSWER_BYTES
            session.newest = (command.sequence, *self._attempt(command.command))
            session.deadline_ms = self._now + _SESSION_MS
        return session.newest[1:]

    def _change(self, command: Change) -> bytes | None:
        match command:
            case Transaction():
                if changes_a_key_twice(command):
                    raise _RefusedError(_results.DUPLICATE_KEY)
                chosen = self._choose(command)
                before = {name: copy.copy(value) for name, value in vars(self).items()}
                try:
                    return encode_answer(self._transact(chosen))
                except _RefusedError:
                    vars(self).update(before)
                    raise
            case GrantLease() | KeepAlive() | RevokeLease():
                return encode_answer(self._change_lease(command))
            case Compact(revision):
                self._check_revision(revision)
                if revision <= self.compacted:
                    raise _RefusedError(_results.COMPACTED)
                self._compact(revision)
            case CompareAndSwap(key, expected, new):
                self._check(Put(key, new or b""))
                if (self.keys[key].value if key in self.keys else None) != expected:
                    raise _RefusedError(None)
                self._operate(Delete(key) if new is None else Put(key, new))
            case Put() | Delete():
                self._check(command)
                self._left = 1 << 64
                self._operate(command)

        return self.revision.to_bytes(8, "big")

    # Transactions

    def _choose(self, transaction: Transaction) -> tuple[bool, list[Any]]:
        """Evaluate a transaction's compares; return whether they hold, and the operations to run.

        An invalid operation in the chosen branch rejects the command. A nested transaction appears
        in the list as another such pair.
        """
        holds = all(map(self._holds, transaction.compares))
        chosen: list[Any] = []
        for operation in transaction.success if holds else transaction.failure:
            if isinstance(operation, Transaction):
                chosen.append(self._choose(operation))
            else:
                self._check(operation)
                chosen.append(operation)
        return holds, chosen

    def _in_range(self, key: bytes, end: bytes) -> list[KeyValue]:
        """Expire the overdue leases of the keys in a range, and return the entries that remain.

        An empty `end` selects only `key`. Once a command has used more than `_SEARCHED_RANGES`
        ranges, all overdue leases expire.
        """
        if end:
            self._ranges += 1
        if self._ranges > _SEARCHED_RANGES:
            self._expire(self._due())
        names = sorted(name for name in self.keys if is_in_range(name, key, end)) if end else [key]
        self._expire([self.keys[name].lease for name in names if name in self.keys])
        return [self.keys[name] for name in names if name in self.keys]

    def _holds(self, compare: Compare) -> bool:
        entries: list[Any] = self._in_range(compare.key, compare.end)
        self._read(len(entries))
        if not entries:
            if compare.target == "value":
                return False
            entries = [KeyValue(compare.key, b"", 0, 0, 0, 0)]
        values = [
            getattr(entry, _ATTRIBUTES.get(compare.target, compare.target)) for entry in entries
        ]
        relation = {"=": eq, "!=": ne, "<": lt, ">": gt}[compare.relation]
        return all(relation(value, compare.operand) for value in values)

    def _check(self, operation: Put | Delete | Range) -> None:
        """Reject an invalid operation; first expire the overdue leases that it concerns."""
        entries = self._in_range(operation.key, getattr(operation, "end", b""))
        if isinstance(operation, Range):
            self._check_revision(operation.revision)

        if isinstance(operation, Put):
            self._expire([operation.lease or 0])
            limits = self._limits
            value = operation.value or b""
            if len(operation.key) > limits.max_key_bytes or len(value) > limits.max_value_bytes:
                raise _RefusedError(_results.TOO_LARGE)
            if not entries and (operation.value is None or operation.lease is None):
                raise _RefusedError(_results.KEY_NOT_FOUND)
            if operation.lease and operation.lease not in self.leases:
                raise _RefusedError(_results.LEASE_NOT_FOUND)

    def _check_revision(self, revision: int) -> None:
        if revision > self.revision:
            raise _RefusedError(_results.FUTURE_REVISION)
        if 0 < revision < self.compacted:
            raise _RefusedError(_results.COMPACTED)

    def _transact(self, chosen: tuple[bool, list[Any]]) -> TransactionAnswer:
        answers = [
            self._transact(operation) if isinstance(operation, tuple) else self._operate(operation)
            for operation in chosen[1]
        ]
        return TransactionAnswer(self.revision, chosen[0], tuple(answers))

    def _operate(self, operation: Put | Delete | Range) -> Answer:
        match operation:
            case Put(key, value, ttl_ms, lease, wants_previous):
                previous = self.keys.get(key)
                if ttl_ms is not None:
                    lease = self._new_private_lease(ttl_ms)
                self._put(key, value, lease)
                if previous is None or not wants_previous:
                    return PutAnswer(self.revision, None)
                self._spend([previous])
                return PutAnswer(self.revision, previous)
            case Delete(key, end, wants_previous):
                deleted = [entry for _, entry in sorted(self.keys.items())]
                deleted = [entry for entry in deleted if is_in_range(entry.key, key, end)]
                for entry in deleted:
                    self._set(entry.key, None)
                returned = deleted if wants_previous else []
                self._spend(returned)
                return DeleteAnswer(self.revision, len(deleted), tuple(returned))
            case Range(revision=revision):
                answer = self.range(operation)
                later = sum(event.revision > revision for event in self.events) if revision else 0
                self._read(later + answer.count)
                self._left -= _RECORD_BYTES * len(answer.entries)
                self._spend([])
                return answer

    def _read(self, count: int) -> None:
        """Count rows as read; reject the command if it had read too many before."""
        if self._rows_read > _MOST_ROWS:
            raise _RefusedError(_results.TOO_LARGE)
        self._rows_read += count

    def _spend(self, previous: Iterable[KeyValue]) -> None:
        """Subtract the sizes of returned entries from the bytes that the answer may still have.

        Reject the command if its answer is then too large.
        """
        self._left -= sum(_RECORD_BYTES + _size(entry.key, entry.value) for entry in previous)
        if self._left < 0:
            raise _RefusedError(_results.TOO_LARGE)

    def _put(self, key: bytes, value: bytes | None, lease: int | None) -> None:
        old = self.keys.get(key)
        revision = self.revision if self._has_changed else self.revision + 1
        if old is None:
            self._set(key, KeyValue(key, value or b"", revision, revision, 1, lease or 0))
            return
        new_value = old.value if value is None else value
        new_lease = old.lease if lease is None else lease
        created = old.create_revision
        version = old.version + 1
        self._set(key, KeyValue(key, new_value, created, revision, version, new_lease))

    def _set(self, key: bytes, new: KeyValue | None) -> None:
        """Set a key, or delete it if `new` is None.

        All changes of one command share a revision, so only the first one increments
        `self.revision`.
        """
        if not self._has_changed:
            self.revision += 1
            self._has_changed = True
        old = self.keys.pop(key, None)
        if new is not None:
            self.keys[key] = new
        if old is not None and old.lease < 0 and (new is None or new.lease != old.lease):
            self.leases.pop(old.lease, None)
        self.events.append(Event(self.revision, key, new, old))
        self._past[key] = [*self._past.get(key, []), (self.revision, new)]
        self._recent_bytes += _RECORD_BYTES + _size(key, None if old is None else old.value)

    def _compact(self, revision: int) -> None:
        self.compacted = max(self.compacted, revision)
        self.events = [event for event in self.events if event.revision >= self.compacted]

    # Leases

    def _new_private_lease(self, ttl_ms: int, newest: Any = None) -> int:
        self._private_leases += 1
        self.leases[-self._private_leases] = _Lease(ttl_ms, self._now + ttl_ms, newest)
        return -self._private_leases

    def _change_lease(self, command: GrantLease | KeepAlive | RevokeLease) -> LeaseAnswer:
        number = command.lease
        self._expire([number])
        if isinstance(command, GrantLease):
            if number in self.leases:
                raise _RefusedError(_results.LEASE_EXISTS)
            self.leases[number] = _Lease(command.ttl_ms, self._now + command.ttl_ms)
        elif number not in self.leases:
            raise _RefusedError(_results.LEASE_NOT_FOUND)

        lease = self.leases[number]
        lease.deadline_ms = self._now + lease.ttl_ms
        if isinstance(command, RevokeLease):
            self._revoke(number)
        return LeaseAnswer(self.revision, number, lease.ttl_ms)

    def _revoke(self, number: int) -> int:
        """End a lease, and return the number of keys that were deleted with it."""
        attached = sorted(key for key, entry in self.keys.items() if entry.lease == number)
        for key in attached:
            self._set(key, None)
        self.leases.pop(number, None)
        return len(attached)

    def _expire_some(self) -> None:
        """End the leases that are due, the earliest first, as each log entry does.

        Once `_EXPIRE_PER_ENTRY` leases and keys have gone, the other leases wait for a later entry.
        """
        ended = 0
        for number in self._due() if self.leases else ():
            if ended < _EXPIRE_PER_ENTRY:
                ended += self._expire([number])

    def _due(self) -> list[int]:
        """Return the leases that are due, the earliest first."""
        due = (number for number, lease in self.leases.items() if lease.deadline_ms <= self._now)
        return sorted(due, key=lambda number: (self.leases[number].deadline_ms, number % (1 << 64)))

    def _expire(self, numbers: Iterable[int]) -> int:
        """End each of the given leases that is due; return how many leases and keys have gone."""
        ended = 0
        for number in numbers:
            if number in self.leases and self.leases[number].deadline_ms <= self._now:
                self._has_changed = False
                ended += 1 + self._revoke(number)
                self._has_changed = False
        return ended


def _size(key: bytes, value: bytes | None) -> int:
    """Return the bytes that a key and its value count towards the machine's size limits.

    A value includes a fixed overhead for its row. If `value` is None, only the key counts.
    """
    prefix_bytes = 1 if key < b"\2" else 0
    value_bytes = 0 if value is None else _ROW_BYTES + len(value)
    return prefix_bytes + len(key) + value_bytes

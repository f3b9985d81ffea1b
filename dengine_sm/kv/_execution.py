"""Executes the key-value commands of one chunk, and collects the changed rows for one write.

`_state.py` describes the rows, stored keys and private leases. A lease is *due* once the log's
elapsed time has reached its deadline.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import repeat
from struct import Struct
from typing import Any, NamedTuple

import attrs

from dengine_sm._base.codec import decode_prefix, encode
from dengine_sm.contract import ApplyResult, LogId
from dengine_sm.entries import EntryBlock, Results
from dengine_sm.kv._chunk_history import RECORD_BYTES, ChunkHistory
from dengine_sm.kv._chunk_store import ChunkStore
from dengine_sm.kv._commands import (
    NO_USERS,
    Command,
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
    PlainPuts,
    Put,
    Range,
    RevokeLease,
    SetUsers,
    Transaction,
    changes_a_key_twice,
    decode_command,
    encode_command,
    follows,
    plain_puts,
)
from dengine_sm.kv._deadline_queue import DeadlineQueue, KnownDeadlines
from dengine_sm.kv._downtime import FIRST_NOTE, NOTE_TTL_MS, first_note
from dengine_sm.kv._ranges import check_revision, compare_rows, read_range, rows_in
from dengine_sm.kv._results import (
    COMPACTED,
    DUPLICATE_KEY,
    KEY_NOT_FOUND,
    LEASE_EXISTS,
    LEASE_NOT_FOUND,
    SEQUENCE_PASSED,
    SESSION_UNKNOWN,
    TOO_LARGE,
    Answer,
    DeleteAnswer,
    KeyValue,
    LeaseAnswer,
    PutAnswer,
    TransactionAnswer,
    encode_answer,
)
from dengine_sm.kv._state import (
    ATTACHED,
    DEADLINES,
    HEADER,
    HEADER_BYTES,
    HISTORY,
    LEASE,
    PLAIN,
    USERS,
    Refused,
    State,
    after,
    key_value,
    lease_bytes,
    next_headers,
    stored_key,
)
from dengine_sm.log._revision_entry import rise_in
from dengine_sm.storage._deadlines import NEVER
from dengine_sm.storage._overlay import Patched
from dengine_sm.storage._rows import STATE, Rows

_SESSION_MS = 3_600_000
"""The time without a command after which a session expires."""
_EXPIRE_PER_ENTRY = 128
"""The number of expired leases and keys after which one log entry stops deleting more.

A lease is always deleted with all its keys, so the last lease may exceed this limit.
"""
_SEARCHED_RANGES = 16
"""How many of one command's key ranges are searched for expired keys.

Before a command uses a range, the expired keys in that range are deleted. Each such search may read
every key. So a command with more ranges than this deletes all expired keys of the store instead.
"""
_ANSWER_BYTES = 32 << 20
"""The most bytes that a transaction may return."""
_KEPT_ANSWER_BYTES = 256 << 10
"""The most bytes that a transaction may return in a session, which has to store the answer."""
_MOST_ROWS = 1 << 20
"""A transaction that has examined more rows than this is rejected at its next read."""
_LARGE_BYTES = 64 << 10
"""An answer above this size is large. The large answers of one chunk share a budget of bytes."""
_MOST_PUTS = 1024
_COLUMNS_PAY = 16
"""The least number of puts that `_put_distinct` handles at once; fewer are faster one by one."""
_REVISION = Struct(">Q")
_NEW_HEADER = Struct(">Q24s")
_NEW = HEADER.pack(0, 0, 1, 0)[8:]
"""The bytes of a new key's header that follow its revision: age 0, version 1, and no lease."""


class Applied(NamedTuple):
    """What a machine knows of its stored state between two chunks. Its parts are never modified."""

    state: State
    state_row: bytes | None
    """The encoded form of `state`, as the engine stores it under the key `STATE`."""
    last_id: LogId
    deadlines: KnownDeadlines
    trimmed: bytes
    """The key before which all rows of the history are already deleted."""
    users: bytes
    """The latest `SetUsers`, encoded."""

    @classmethod
    def read(cls, rows: Rows) -> Applied:
        """Build an instance from the stored rows of a state."""
        row = rows.get(STATE)
        state = State.unpack(row)
        users = rows.get(USERS) or NO_USERS
        deadlines = KnownDeadlines.read(rows) if state.leases else KnownDeadlines()
        return cls(state, row, state.last_applied, deadlines, HISTORY, users)

    @property
    def has_expired_keys(self) -> bool:
        """Whether keys may have expired that no entry has deleted yet."""
        return self.deadlines.next_due_ms <= self.state.elapsed_ms


NOTHING_APPLIED = Applied(State(), None, LogId.ZERO, KnownDeadlines(), HISTORY, NO_USERS)


class Values:
    """Holds the `value` field of each `ApplyResult` of a chunk, by the entry's position in it.

    The result of a put without options is a revision. To save time, these revisions are converted
    to bytes only when a caller first asks for any value.
    """

    def __init__(self, length: int) -> None:
        self.given: dict[int, bytes] = {}
        self.revisions: list[tuple[int, list[int]]] = []
        """One pair for each series of consecutive puts without options: the position of the first
        put in the chunk, and the revision that each put has produced.
        """
        self._length = length
        self._column: list[bytes | None] = []

    @property
    def get(self) -> Callable[[int], bytes | None]:
        """A function that returns the value of the result at a position in the chunk."""
        if not self._column:
            column: list[bytes | None] = [None] * self._length
            for start, revisions in self.revisions:
                column[start : start + len(revisions)] = map(_REVISION.pack, revisions)
            for position, value in self.given.items():
                column[position] = value
            self._column = column
        return self._column.__getitem__


class Execution:
    """Executes one chunk on top of a state, and leaves the changes in `rows`.

    Reads look at the changes first and at the engine second, so that an entry sees what the earlier
    entries of its chunk did (APPLY-4). Nothing is written during the execution, except the rows of
    a large history, which no reader sees yet; see `_chunk_history.py`.

    Args:
        store: has the rows from before the chunk; `run` closes it.
        base: describes those rows.
        large_answers_bytes: the limit for the total size of the chunk's large answers.
    """

    def __init__(self, store: ChunkStore, base: Applied, large_answers_bytes: int) -> None:
        self.state = base.state.copy()
        self.rows: dict[bytes, bytes | None] = {}
        self.rejected: set[int] = set()
        self.applied = base
        """Describes the state that the machine has once `rows` are written."""
        self.sequel: bytes | None = None
        """The command that lets downtime count, if the chunk has a TTL and the state lacks that."""

        self._store = store
        self._patched = Patched(store, self.rows)
        self._get = self._patched.get
        self._history = ChunkHistory(store, base.state.revision, base.trimmed)
        self._deadlines = DeadlineQueue(store, base.deadlines)

        self._left = 0
        """The number of bytes that the current transaction may still return."""
        self._rows_read = 0
        """The number of rows and history records that the current transaction has examined."""
        self._ranges = 0
        """How many key ranges the current command has used so far, not counting single keys. Beyond
        `_SEARCHED_RANGES`, it is cheaper to delete all expired keys than to search each range for
        them.
        """
        self._room_bytes = large_answers_bytes
        """How many more bytes this chunk may return in results that are larger than `_LARGE_BYTES`.
        Once these bytes are used up, such results lose their values, which limits the memory.
        """

    def run(self, block: EntryBlock) -> None:
        """Execute the entries in order, and leave the outcome in `rows`, `results` and `applied`.

        This also closes the store.
        """
        length = len(block.payloads)
        self.values = Values(length)
        self.results: Sequence[ApplyResult] = Results(
            block.first_index, length, self.rejected, self.values
        )
        try:
            self._run(block)
            self._finish(block.last_id)
        except Exception:
            # `discard` deletes the history rows that were written ahead. If that fails too, the
            # machine refuses all chunks until its next start, which deletes these rows.
            with suppress(Exception):
                self._history.discard()
            raise
        finally:
            self._store.close()

    def _finish(self, last_id: LogId) -> None:
        self.rows.update(self._history.finish(self.state))
        self.rows[STATE] = state_row = self.state.pack()
        self.applied = Applied(
            self.state,
            state_row,
            last_id,
            self._deadlines.known(),
            self._history.trimmed,
            self.rows.get(USERS) or self.applied.users,
        )

    def _run(self, block: EntryBlock) -> None:
        payloads = block.payloads
        times = block.times
        puts = plain_puts(payloads)
        position = 0
        if block.term != self.state.term and (rise := rise_in(payloads[0])):
            self._history.add_rise(self.state, rise)
            position = 1

        while position < len(payloads):
            self._advance(*times[position])
            stop = self._end_of_puts(puts, times, position)
            if stop > position:
                count = self._put_many(
                    position, puts.keys[position:stop], puts.values[position:stop]
                )
                if count > 1:
                    self._advance(*_latest(times[position : position + count]))
                position += count
                continue

            self._history.end_revision()
            if payloads[position]:
                self._execute(payloads[position], position)
            self._history.limit(self.state, self.state.revision)
            position += 1

        self.state.index = block.last_id.index
        self.state.term = block.term

    def _advance(self, time_ms: int, elapsed_ms: int) -> None:
        state = self.state
        state.time_ms = max(state.time_ms, time_ms)
        state.elapsed_ms = max(state.elapsed_ms, elapsed_ms)
        if self._deadlines.next_due_ms <= state.elapsed_ms:
            self._expire(_EXPIRE_PER_ENTRY)

    # Puts without options. Most commands are such puts, so several are executed at a time.

    def _end_of_puts(self, puts: PlainPuts, times: list[tuple[int, int]], start: int) -> int:
        """Find the consecutive puts from `start` on that `_put_many` can execute in one step.

        These puts have no options, come before the next deadline, and are within the size limits.
        There are at most `_MOST_PUTS` of them. The result is the position after the last of them,
        or `start` if there is none.
        """
        keys = puts.keys
        values = puts.values
        limits = self.state.limits
        due_ms = self._deadlines.next_due_ms
        if keys[start] is None or due_ms <= self.state.elapsed_ms:
            return start

        stop = min(len(keys), start + _MOST_PUTS)
        run = keys[start:stop]
        if not all(run) and None in run:  # `all` is the faster test
            stop = keys.index(None, start)
        if due_ms < NOTE_TTL_MS:
            stop = next(
                (position for position in range(start + 1, stop) if times[position][1] >= due_ms),
                stop,
            )

        max_key_bytes = limits.max_key_bytes
        max_value_bytes = limits.max_value_bytes
        if puts.longest_key > max_key_bytes or puts.longest_value > max_value_bytes:
            for position in range(start, stop):
                if len(keys[position]) > max_key_bytes or len(values[position]) > max_value_bytes:
                    return position

        return stop

    def _put_many(self, position: int, keys: list[Any], values: list[bytes]) -> int:
        """Execute consecutive puts without options, and read their old rows together.

        The effect is that of calling `_set` for each put. `position` is the place of the first put
        in the chunk. Return the number of executed puts: if the old rows are large, only the first
        puts are executed.
        """
        state = self.state
        if min(keys) < PLAIN:
            keys = [*map(stored_key, keys)]
        before = self._store.get_leading(keys)
        if len(before) < len(keys):
            keys = keys[: len(before)]
            values = values[: len(before)]

        revisions = [*range(state.revision + 1, state.revision + 1 + len(keys))]
        if rows := self._put_distinct(revisions, keys, values, before):
            self.rows.update(rows)
        else:
            self._put_each(revisions, keys, values, before)

        self.values.revisions.append((position, revisions))
        self._history.add_puts(state, revisions, keys, before)
        return len(keys)

    def _put_distinct(
        self, revisions: list[int], keys: list[bytes], values: list[bytes], before: list[Any]
    ) -> dict[bytes, bytes] | None:
        """Return the new rows for many puts at once, or None if they have to be made one by one.

        The result is None if there are only a few keys, or if a key has a lease or changes twice in
        the chunk.
        """
        if len(keys) < _COLUMNS_PAY or len(distinct := {*keys}) < len(keys):
            return None
        if not self.rows.keys().isdisjoint(distinct):
            return None

        headers: Iterable[bytes] | None = map(_NEW_HEADER.pack, revisions, repeat(_NEW))
        if any(before):
            rows = before if all(before) else [row or b"" for row in before]
            headers = next_headers(rows, revisions)
        if headers is None:
            return None
        return dict(zip(keys, map(operator.add, headers, values), strict=True))

    def _put_each(
        self,
        revisions: list[int],
        keys: list[bytes],
        values: list[bytes],
        before: list[bytes | None],
    ) -> None:
        """Add the new row of each put to `self.rows`, one put after the other.

        `before` has each key's row from before the chunk, for the history. If an earlier entry of
        the chunk has changed a key, this method replaces that item by the newer row.
        """
        rows = self.rows
        pack = HEADER.pack
        unpack = HEADER.unpack_from
        puts = zip(revisions, keys, values, before, strict=True)
        for position, (revision, stored, value, row) in enumerate(puts):
            if stored in rows:
                before[position] = row = rows[stored]
            if row is None:
                rows[stored] = pack(revision, 0, 1, 0) + value
                continue
            mod_revision, age, version, lease = unpack(row)
            if lease:
                self._detach(lease, stored)
            rows[stored] = pack(revision, revision - mod_revision + age, version + 1, 0) + value

    def _execute(self, data: bytes, position: int) -> None:
        """Decode and execute one command of any kind, and record its result at `position`."""
        try:
            command = decode_command(data)
        except ValueError:
            self.rejected.add(position)
            return

        self._left = _ANSWER_BYTES
        self._rows_read = 0
        self._ranges = 0
        if isinstance(command, InSession):
            succeeded, value = self._execute_once(command)
        else:
            succeeded, value = self._attempt(command)

        if not succeeded:
            self.rejected.add(position)
        if value is not None and self._has_room(value):
            self.values.given[position] = value

    def _has_room(self, value: bytes) -> bool:
        """Tell whether a result may keep its value, and subtract a large value from the budget.

        To limit memory, the values above `_LARGE_BYTES` of one chunk share a budget of bytes. A
        value that exceeds the budget is omitted, and `decode_answer` then raises an error for the
        caller.
        """
        if len(value) <= _LARGE_BYTES:
            return True
        self._room_bytes -= len(value)
        return self._room_bytes >= 0

    def _attempt(self, command: Command) -> tuple[bool, bytes | None]:
        """Execute a command; return whether it succeeded, and the value of its result."""
        try:
            return True, self._change(command)
        except Refused as refusal:
            return False, refusal.reason or None

    def _change(self, command: Command) -> bytes | None:
        state = self.state
        match command:
            case Put() | Delete():
                self._check(command)
                # Outside a transaction, the result is only a revision, without previous values.
                if command.returns_previous:
                    command = attrs.evolve(command, returns_previous=False)
                self._operate(command)
            case CompareAndSwap(key, expected, new):
                self._check(Put(key, new or b""))
                row = self._get(stored_key(key))
                if (None if row is None else row[HEADER_BYTES:]) != expected:
                    raise Refused(b"")
                self._operate(Delete(key) if new is None else Put(key, new))
            case Transaction():
                if changes_a_key_twice(command):
                    raise Refused(DUPLICATE_KEY)
                return encode_answer(self._transact_or_undo(self._choose(command)))
            case Compact(revision):
                check_revision(revision, state)
                if revision <= state.compacted:
                    raise Refused(COMPACTED)
                state.compacted = revision
            case GrantLease() | KeepAlive() | RevokeLease():
                return encode_answer(self._change_lease(command))
            case OpenSession():
                if state.sessions >= state.limits.max_sessions:
                    raise Refused(b"")
                state.sessions += 1
                session = self._new_private_lease(_SESSION_MS, 0, True, None)
                return (-session).to_bytes(8, "big")
            case Configure():
                state.limits = Limits(*attrs.astuple(command))
                return None
            case SetUsers():
                present = self._get(USERS) or NO_USERS
                if not follows(command, present):
                    raise Refused(present)
                self.rows[USERS] = encode_command(command)
                return None

        return _REVISION.pack(state.revision)

    def _execute_once(self, command: InSession) -> tuple[bool, bytes | None]:
        """Execute a session's command once; a retry returns the stored result of the first run."""
        session = lease_bytes(-command.session_id)
        self._expire_lease(session)
        row = self._get(LEASE + session)
        # A session's row ends with three items about its newest command: the sequence number,
        # whether the command succeeded, and the value of its result.
        last_run = [] if row is None else decode_prefix(row)[2:]
        if not last_run or command.sequence < last_run[0]:
            return False, SEQUENCE_PASSED if last_run else SESSION_UNKNOWN

        if command.sequence > last_run[0]:
            self._left = _KEPT_ANSWER_BYTES
            last_run = [command.sequence, *self._attempt(command.command)]
            self._end_lease(session)
            self._begin_lease(session, _SESSION_MS, *last_run)

        return last_run[1], last_run[2]

    # Keys

    def _set(self, stored: bytes, value: bytes | None, lease: int | None) -> bytes | None:
        """Put a key, and return its previous row.

        If `value` or `lease` is None, the key keeps its present value or lease.
        """
        row = self._get(stored)
        self._history.add_change(self.state, stored, row)

        revision = self.state.revision
        mod_revision = revision
        age = 0
        version = 0
        old_lease = 0
        if row is not None:
            mod_revision, age, version, old_lease = HEADER.unpack_from(row)
        if value is None:
            value = (row or b"")[HEADER_BYTES:]
        if lease is None:
            lease = old_lease

        if lease != old_lease:
            self._detach(old_lease, stored)
            if lease:
                self.rows[ATTACHED + lease_bytes(lease) + stored] = b""

        header = HEADER.pack(revision, revision - mod_revision + age, version + 1, lease)
        self.rows[stored] = header + value
        if row is None:
            self.state.keys += 1
        return row

    def _delete(self, stored: bytes, row: bytes) -> None:
        self._history.add_change(self.state, stored, row)
        self._detach(HEADER.unpack_from(row)[3], stored)
        self.rows[stored] = None
        self.state.keys -= 1

    # Transactions

    def _choose(self, transaction: Transaction) -> tuple[bool, list[Any]]:
        """Return whether a transaction's comparisons hold, and the steps of the chosen branch.

        Raise `Refused` if one of these operations is not possible in the present state.
        """
        holds = all(map(self._holds, transaction.compares))
        steps: list[Any] = []
        for operation in transaction.success if holds else transaction.failure:
            if isinstance(operation, Transaction):
                steps.append(self._choose(operation))
            else:
                self._check(operation)
                steps.append(operation)
        return holds, steps

    def _holds(self, compare: Compare) -> bool:
        self._expire_range(compare.key, compare.end)
        self._check_rows_read()
        holds, count = compare_rows(self._patched, compare)
        self._rows_read += count
        return holds

    def _check(self, operation: Put | Delete | Range) -> None:
        """Refuse an operation that is not possible in the present state."""
        limits = self.state.limits
        match operation:
            case Put(key, value, _, lease):
                self._expire_range(key, b"")
                self._expire_lease(lease_bytes(lease or 0))
                if len(key) > limits.max_key_bytes or len(value or b"") > limits.max_value_bytes:
                    raise Refused(TOO_LARGE)
                if None in (value, lease) and self._get(stored_key(key)) is None:
                    raise Refused(KEY_NOT_FOUND)
                if lease and self._get(LEASE + lease_bytes(lease)) is None:
                    raise Refused(LEASE_NOT_FOUND)
            case Delete(key, end):
                self._expire_range(key, end)
            case Range(key, end, revision=revision):
                self._expire_range(key, end)
                check_revision(revision, self.state)

    def _transact_or_undo(self, chosen: tuple[bool, list[Any]]) -> TransactionAnswer:
        """Execute the steps that `_choose` has returned, and return the transaction's answer.

        If a step raises `Refused`, as when the answer is too large, all steps are undone.
        """
        state = self.state.copy()
        savepoint = self._history.savepoint()
        rows = self.rows
        patched = self._patched
        self.rows = {}
        self._patched = Patched(patched, self.rows)
        self._get = self._patched.get
        try:
            answer = self._transact(chosen)
            rows.update(self.rows)
        except Refused:
            self.state = state
            self._history.roll_back(savepoint)
            raise
        finally:
            self.rows = rows
            self._patched = patched
            self._get = patched.get

        return answer

    def _transact(self, chosen: tuple[bool, list[Any]]) -> TransactionAnswer:
        holds, steps = chosen
        answers = tuple(
            self._transact(step) if isinstance(step, tuple) else self._operate(step)
            for step in steps
        )
        return TransactionAnswer(self.state.revision, holds, answers)

    def _operate(self, operation: Put | Delete | Range) -> Answer:
        match operation:
            case Put(key, value, ttl_ms, lease, returns_previous):
                if ttl_ms is not None:
                    lease = self._new_private_lease(ttl_ms)
                    if self.sequel is None and self._get(FIRST_NOTE) is None:
                        self.sequel = first_note(-lease)
                stored = stored_key(key)
                row = self._set(stored, value, lease)
                if row is None or not returns_previous:
                    return PutAnswer(self.state.revision, None)
                return PutAnswer(self.state.revision, self._previous(stored, row))
            case Delete():
                return self._delete_range(operation)
            case Range():
                self._check_rows_read()
                answer, bytes_left, count = read_range(
                    self._patched, self._history, self.state, operation, self._left
                )
                self._rows_read += count
                self._spend(self._left - bytes_left + RECORD_BYTES * len(answer.entries))
                return answer

    def _delete_range(self, delete: Delete) -> DeleteAnswer:
        """Delete each row as the scan reaches it, so that the values need not fit in memory."""
        count = 0
        previous: list[KeyValue] = []
        for stored, row in rows_in(self._patched, delete.key, delete.end):
            if delete.returns_previous:
                previous.append(self._previous(stored, row))
            self._delete(stored, row)
            count += 1

        return DeleteAnswer(self.state.revision, count, tuple(previous))

    def _previous(self, stored: bytes, row: bytes) -> KeyValue:
        self._spend(RECORD_BYTES + len(stored) + len(row))
        return key_value(stored, row)

    def _spend(self, size: int) -> None:
        """Count bytes that a transaction returns, and raise `Refused` beyond the limit."""
        self._left -= size
        if self._left < 0:
            raise Refused(TOO_LARGE)

    def _check_rows_read(self) -> None:
        """Refuse a transaction that has examined more than `_MOST_ROWS` rows.

        Without this limit, a small transaction could keep every node busy for hours.
        """
        if self._rows_read > _MOST_ROWS:
            raise Refused(TOO_LARGE)

    # Leases

    def _change_lease(self, command: GrantLease | KeepAlive | RevokeLease) -> LeaseAnswer:
        state = self.state
        number = command.lease
        lease = lease_bytes(number)
        self._expire_lease(lease)
        row = self._get(LEASE + lease)
        if isinstance(command, GrantLease):
            if row is not None:
                raise Refused(LEASE_EXISTS)
            self._begin_lease(lease, command.ttl_ms)
            return LeaseAnswer(state.revision, number, command.ttl_ms)

        if row is None:
            raise Refused(LEASE_NOT_FOUND)

        ttl_ms = decode_prefix(row)[0]
        if isinstance(command, KeepAlive):
            self._end_lease(lease)
            self._begin_lease(lease, ttl_ms)
        else:
            self._revoke(lease)

        return LeaseAnswer(state.revision, number, ttl_ms)

    def _new_private_lease(self, ttl_ms: int, *newest: Any) -> int:
        self.state.private_leases += 1
        number = -self.state.private_leases
        self._begin_lease(lease_bytes(number), ttl_ms, *newest)
        return number

    def _begin_lease(self, lease: bytes, ttl_ms: int, *newest: Any) -> None:
        deadline = min(self.state.elapsed_ms + ttl_ms, NEVER - 1)
        self.rows[LEASE + lease] = encode([ttl_ms, deadline, *newest])
        self.rows[DEADLINES.key(deadline, lease)] = b""
        self.state.leases += 1
        self._deadlines.add((deadline, lease))

    def _end_lease(self, lease: bytes) -> None:
        """Delete the rows of a lease, but not its keys.

        The lease may be gone already. A key with its own time to live has a lease of its own, which
        ends when that key is deleted.
        """
        row = self._get(LEASE + lease)
        if row is not None:
            self.rows[LEASE + lease] = None
            self.rows[DEADLINES.key(decode_prefix(row)[1], lease)] = None
            self.state.leases -= 1

    def _detach(self, lease: int, stored: bytes) -> None:
        """Detach a key from its lease. A private lease, which has only that key, ends as well."""
        if lease:
            self.rows[ATTACHED + lease_bytes(lease) + stored] = None
        if lease < 0:
            self._end_lease(lease_bytes(lease))

    def _revoke(self, lease: bytes) -> None:
        """End a lease, and delete its keys in one revision."""
        attached = ATTACHED + lease
        for attachment, _ in list(self._patched.scan(attached, after(attached))):
            stored = attachment[len(attached) :]
            row = self._get(stored)
            assert row is not None
            self._delete(stored, row)
        self._end_lease(lease)

    # Expiry. Each entry ends a limited number of the leases that are due. Its command also ends
    # every due lease that it names, or whose keys it reads or changes.

    def _expire(self, most: int) -> None:
        """End the leases that are due, the earliest first, and delete their keys.

        No further lease is ended once this call has deleted `most` leases and keys in total.
        """
        stop_at_count = self.state.keys + self.state.leases - most
        while (due := self._deadlines.first(self._get))[0] <= self.state.elapsed_ms:
            if self.state.keys + self.state.leases <= stop_at_count:
                break

            self._deadlines.drop_first()
            self._expire_lease(due[1])

    def _expire_lease(self, lease: bytes) -> None:
        """End a lease and delete its keys, if its deadline has passed."""
        if self._deadlines.next_due_ms > self.state.elapsed_ms:
            return
        row = self._get(LEASE + lease)
        if row is not None and decode_prefix(row)[1] <= self.state.elapsed_ms:
            is_session = len(decode_prefix(row)) > 2
            if is_session:
                self.state.sessions -= 1
            self._history.end_revision()
            self._revoke(lease)
            self._history.end_revision()

    def _expire_range(self, key: bytes, end: bytes) -> None:
        """End each lease that is due and has a key in a range, in the order of those keys.

        If the command has used more than `_SEARCHED_RANGES` ranges, end all due leases instead.
        """
        if end:
            self._ranges += 1
        if self._deadlines.next_due_ms > self.state.elapsed_ms:
            return
        if self._ranges > _SEARCHED_RANGES:
            self._expire(NEVER)
            return

        leases = (HEADER.unpack_from(row)[3] for _, row in rows_in(self._patched, key, end))
        for lease in dict.fromkeys(filter(None, leases)):
            self._expire_lease(lease_bytes(lease))


def _latest(times: list[tuple[int, int]]) -> tuple[int, int]:
    """Return the latest clock time and the latest elapsed time of some log entries.

    These need not be the last entry's times, because either time may decrease within a log.
    """
    if times[0] == times[-1] and times.count(times[0]) == len(times):
        return times[0]
    return max(map(operator.itemgetter(0), times)), max(map(operator.itemgetter(1), times))

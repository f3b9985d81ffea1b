"""The log entries of an application, and applying them. No user code runs here.

An entry is `MAGIC` and a CBOR array:

    [EFFECT, node, base, id, number, is_last, part]   changed rows, or a part of them
    [WAIT, node]                                      the node queues for a turn, or renews its own
    [END, turn]                                       a waiter ends the turn of a silent holder

`EFFECT`, `WAIT` and `END` are the numbers 0 to 2. `node` is the name of the node that appends the
entry, and `id` identifies an effect. A large effect is split into parts: `number` counts them from
0, and `is_last` marks the last.

A *turn* is the time during which one node holds the write lease; see `write_lease.py`. The field
`turn` is the counter `Progress.turn`, which identifies the turn to end.

An effect's *base* is the id of the last effect in the state on which it was evaluated. An effect is
*accepted*, which means that its rows are written, on two conditions. Its base must be the id of the
effect that was accepted last, and it must not be another node's turn. A node whose effect fails
that test is queued for a turn. The joined parts of an effect decode to `[rows, notes]`. Applying
ignores the notes, which say what was called.

Effects are applied only after the *switch*, the entry that ends the logged calls of format 1. The
first effect holds the whole state. So replicas agree from then on, even if replaying those calls
gave them different states.

The base alone makes commands serializable: an accepted effect has read the state that it changes.
Turns only add fairness, since a slow command would otherwise lose to faster ones for ever. So a
turn that is ended too early only costs an evaluation, and clocks need not agree.

A *reservation* asks the other nodes to wait longer for a renewal of the write lease. It is encoded
as the first part of an effect that never gets another part; its id names a node and a time. So it
renews the turn, and the next effect discards it.

A log that 0.5.0 has written may have recorded excerpts of the state. Each is two entries: a random
key after the bytes FF 4B 31, and the encrypted rows after FF 58 31. Both entries are rejected,
so they change no row, and a purge erases them with the rest of the log.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import pairwise
from operator import attrgetter
from typing import Any, TypeAlias

import attrs

from dengine_sm._base.codec import (
    decode,
    decode_any,
    decode_logged_call,
    decode_prefix,
    encode,
    encode_large,
)
from dengine_sm.application._containers.layout import PART
from dengine_sm.contract import Entry, LogId
from dengine_sm.entries import EntryBlock
from dengine_sm.storage._overlay import Patched
from dengine_sm.storage._rows import STATE, Rows

MAGIC = b"\xffE2"
"""The prefix of the log entries that this module defines.

No CBOR item begins with these bytes, so a client's command cannot be mistaken for such an entry.
"""
_EFFECT, _WAIT, _END = range(3)
_FORMS = {_EFFECT: [int, str, bytes, bytes, int, bool, bytes], _WAIT: [int, str], _END: [int, int]}
_OVERHEAD_BYTES = 100
_FIRST_PART_BYTES = 4096
_RESERVATION = b"reserved silence "
"""The prefix of the id in a reservation entry, with which a node asks for more time to renew the
write lease. That entry has the form of an effect. The prefix is longer than a real effect's id, so
the two cannot be confused.
"""
_SWITCH = "format 2 (this log was upgraded: install a newer dengine-sm)"
"""The command name in the entry that switches a log from calls to effects.

Stored logs have this exact text.
"""

OwnEntry: TypeAlias = tuple[bytes, list[Any]]
"""An entry that this node has encoded: its bytes, and the fields that they would decode to."""
NO_ENTRY: OwnEntry = b"", []


@attrs.define
class Progress:
    """The row `STATE`: how far the log is applied, and who holds or awaits the write lease."""

    term: int = 0
    index: int = 0
    time_ms: int = 0
    elapsed_ms: int = 0
    rows: int = 0
    """The number of rows in the state, without the row `STATE`. A scan that finds another number
    shows that the state is damaged.
    """
    switched_at: int = 0
    """The log index from which the log holds effects (changed rows). Before it, an old log holds
    calls. It is 0 at first, then the index of the entry that announces the switch, and finally the
    index of the first effect.
    """
    has_old_entries: bool = False
    base: bytes = b""
    turns: tuple[str, ...] = ()
    """The nodes that are queued for the write lease; the first of them holds it."""
    turn: int = 0
    """A counter that rises whenever the write lease changes hands or is renewed."""
    staged: bytes = b""
    """The id of an effect that is split over several log entries, and whose last entry has not been
    applied yet; otherwise empty. A reservation of the write lease stores its id here too.
    """
    parts: int = 0

    def pack(self) -> bytes:
        """Encode the bookkeeping as the row `STATE`."""
        return encode(_fields_of(self))

    @classmethod
    def unpack(cls, row: bytes | None) -> Progress:
        """Decode the row `STATE`, or return the initial progress for None.

        A malformed row raises ValueError.
        """
        if row is None:
            return cls()
        fields = decode(row)
        if type(fields) is not list or len(fields) != len(attrs.fields(cls)):
            raise ValueError(f"not the bookkeeping of an application: {row!r:.80}")
        progress = cls(*fields)
        progress.turns = tuple(progress.turns)
        return progress

    def advance(self, index: int, times: tuple[int, int]) -> None:
        """Move on to an entry's log index and to its `times`, the wall-clock and the elapsed time.

        Each time keeps its present value if the entry's is earlier.
        """
        self.index = index
        self.time_ms = max(self.time_ms, times[0])
        self.elapsed_ms = max(self.elapsed_ms, times[1])

    def copy(self) -> Progress:
        """Return an independent copy."""
        return Progress(*_fields_of(self))

    @property
    def last_applied(self) -> LogId:
        """The id of the last entry applied."""
        return LogId(self.term, self.index)

    @property
    def reserved_s(self) -> float:
        """How many seconds the write lease's holder has asked the others to wait for a renewal.

        It is 0 if the holder has made no such reservation.
        """
        if self.turns and self.staged.startswith(_RESERVATION):
            time_ms, _, node = self.staged.removeprefix(_RESERVATION).partition(b" ")
            if node == self.turns[0].encode() and time_ms.isdigit():
                return float(time_ms) / 1000
        return 0.0


_fields_of = attrgetter(*(field.name for field in attrs.fields(Progress)))


@attrs.define
class Effect:
    """The rows that one batch of commands, timers or maintenance has changed."""

    base: bytes
    id: bytes
    rows: dict[bytes, bytes | None]
    notes: bytes
    """The encoded record of the commands that ran, for `dengine-sm history`.

    In that record, a call is an array, and any other command is bytes; see `commit_metadata.py`.
    """

    def entries(self, node: str, max_bytes: int = 1 << 62) -> Iterator[bytes]:
        """Yield the effect as log entries of at most `max_bytes`; the last entry commits it."""
        values_bytes = sum(map(len, filter(None, self.rows.values())))
        size_bytes = sum(map(len, self.rows)) + values_bytes + len(self.notes)
        body = encode_large((self.rows, self.notes), size_bytes)

        part_size = max_bytes - _OVERHEAD_BYTES - 4 * len(node)
        # Appending the first part takes the write lease. That part is kept small, because all nodes
        # have to read it even if the effect loses a conflict.
        first_size = (
            min(part_size, _FIRST_PART_BYTES) if node and len(body) > part_size else part_size
        )
        cuts = [0, *range(first_size, len(body), part_size), len(body)]

        for number, (start, stop) in enumerate(pairwise(cuts)):
            is_last = stop == len(body)
            part = body[start:stop]
            fields = _EFFECT, node, self.base, self.id, number, is_last, part
            yield MAGIC + encode_large(fields, len(part))

    def fields(self, node: str) -> list[Any]:
        """Return the fields that `read_entry` would decode, for an effect that fits one entry."""
        # The dict of rows is copied. A command may have kept a reference to one of the machine's
        # containers, through which the original dict could still change.
        return [_EFFECT, node, self.base, self.id, 0, True, [{**self.rows}, self.notes]]


def wait_entry(node: str) -> bytes:
    """Return the entry with which a node queues for the write lease, or renews its lease."""
    return MAGIC + encode([_WAIT, node])


def end_entry(turn: int) -> bytes:
    """Return the entry that ends a node's turn with the write lease.

    The entry is void if the turn is renewed or ended before the entry is applied.
    """
    return MAGIC + encode([_END, turn])


def reservation_entry(node: str, base: bytes, silence_s: float) -> bytes:
    """Return the entry with which a node takes or renews the write lease for a longer time.

    It asks the other nodes to wait for `silence_s` without a renewal.
    """
    id = b"%s%d %s" % (_RESERVATION, silence_s * 1000, node.encode())
    return MAGIC + encode([_EFFECT, node, base, id, 0, False, b"\0"])


def switch_entry(version: int) -> bytes:
    """Return the entry that switches a log from calls to effects.

    `version` is the version in force, or 0 for a new state.
    """
    return encode([version, _SWITCH, []])


def switch_version(item: Any) -> int | None:
    """Return the version in a decoded `switch_entry`; None if the item is anything else."""
    is_switch = type(item) is list and item[1:] == [_SWITCH, []] and type(item[0]) is int
    return item[0] if is_switch else None


def read_entry(data: bytes) -> list[Any] | None:
    """Return the fields of an entry; None if it is malformed.

    If the entry holds a whole effect, the last field is decoded too, as `[rows, notes]`.
    """
    try:
        fields = decode_any(data[len(MAGIC) :]) if data.startswith(MAGIC) else None
        if type(fields) is not list or [*map(type, fields)] != _FORMS[fields[0]]:
            return None
        if fields[0] == _EFFECT and fields[4:6] == [0, True]:
            fields[6] = _read_body(fields[6])
    except (ValueError, LookupError, TypeError):
        return None
    return fields


def _read_body(data: bytes) -> list[Any]:
    body = decode_any(data)
    match body:
        case [dict(rows), bytes()]:
            has_valid_keys = {*map(type, rows)} <= {bytes}
            if has_valid_keys and {*map(type, rows.values())} <= {bytes, type(None)}:
                return list(body)
    raise ValueError("not the rows of an effect")


def notes_of(effect: Effect) -> tuple[int, int, list[bytes]]:
    """Return the wall-clock and elapsed time of an effect's evaluation, and its commands."""
    time_ms, elapsed_ms, commands = decode_prefix(effect.notes)
    return (
        time_ms,
        elapsed_ms,
        [command if type(command) is bytes else encode(command) for command in commands],
    )


class Applying:
    """Applies the entries of a log that holds effects, and collects the rows to write."""

    def __init__(self, rows: Rows, progress: Progress, changes: dict[bytes, bytes | None]) -> None:
        self._stored = rows
        self.progress = progress
        self.changes = changes
        self.rejected: set[int] = set()
        """The positions of the rejected entries in their block."""
        self.values: dict[int, bytes] = {}
        """The encoded answers of the applied entries, by each entry's position in its block. Only
        an old log (format 1) has answers, because its entries are calls that run when they are
        applied.
        """
        self.accepted: Effect | None = None
        """The last effect whose rows were applied; None if there was none."""
        self.notes: list[tuple[int, bytes]] = []
        """The log index and the `notes` of each effect whose rows were applied. The notes record
        which commands ran.
        """

    def apply(self, block: EntryBlock, start: int = 0, own: OwnEntry = NO_ENTRY) -> None:
        """Apply a block's entries from a position on.

        `own` is the entry that this node is appending, whose fields need not be decoded again.
        """
        for position, data in enumerate(block.payloads[start:], start):
            self.progress.advance(block.first_index + position, block.times[position])
            if data and not self._apply_entry(own[1] if data == own[0] else read_entry(data)):
                self.rejected.add(position)
        self.progress.term = block.term

    def _apply_entry(self, fields: list[Any] | None) -> bool:
        progress = self.progress
        if fields is None:
            return False
        if fields[0] == _EFFECT:
            return self._apply_effect(*fields[1:])

        if fields[0] == _WAIT:
            self._queue(fields[1])
            return True

        # An entry that ends a turn is void after a renewal, and after another node has ended that
        # turn. Several waiting nodes may time out together, and each appends such an entry. The
        # later entries must not end the turns of the next holders.
        if is_current := fields[1] == progress.turn:
            self._end_lease()
        return bool(is_current)

    def _queue(self, node: str) -> None:
        progress = self.progress
        if node and node not in progress.turns:
            progress.turns += (node,)
        if progress.turns[:1] == (node,):
            progress.turn += 1

    def _end_lease(self) -> None:
        if self.progress.turns:
            self.progress.turns = self.progress.turns[1:]
            self.progress.turn += 1

    def _apply_effect(
        self, node: str, base: bytes, id: bytes, number: int, is_last: bool, part: Any
    ) -> bool:
        progress = self.progress
        # The first part of another effect replaces the stored parts, since the parts of two effects
        # must never be joined.
        follows = not number or (progress.staged, progress.parts) == (id, number)
        # A lone node, which has no name, ignores the write lease. Its state may still record a
        # holder, if the state was restored from a cluster's backup.
        may_write = not node or progress.turns[:1] in ((), (node,))
        if base != progress.base or not may_write or not follows:
            # The rejected entry also queues its node for the write lease, which saves that node a
            # second append.
            self._queue(node)
            return False

        if not is_last:
            if not number:
                # Discard the stored parts of a node that has died or lost its turn.
                self._take_parts()

            # Parts are stored as rows, so that a snapshot between two parts contains the earlier
            # parts.
            self.changes[PART + number.to_bytes(4, "big")] = part
            progress.staged = id
            progress.parts = number + 1
            # Each part takes or renews the write lease, so that no other node overtakes a long
            # effect.
            self._queue(node)
            return True

        earlier = self._take_parts() if progress.parts else []
        try:
            rows, notes = _read_body(b"".join([*earlier, part])) if number else part
        except ValueError:
            return False

        # The first effect holds the whole state, so it replaces all rows that replaying the calls
        # of an old log has left.
        if not base:
            present = Patched(self._stored, self.changes).scan(b"", None)
            self.changes.update({key: None for key, _ in present if key != STATE})
            progress.switched_at = progress.index

        self.changes.update(rows)
        self.accepted = Effect(base, id, rows, notes)
        self.notes.append((progress.index, notes))
        progress.base = id  # With the new base, a second copy of this entry is rejected.
        # The turn ends after one effect, or else a busy node would never give up the write lease.
        self._end_lease()
        return True

    def _take_parts(self) -> list[bytes]:
        keys = [PART + number.to_bytes(4, "big") for number in range(self.progress.parts)]
        parts = [Patched(self._stored, self.changes).get(key) or b"" for key in keys]
        self.changes.update(dict.fromkeys(keys))
        self.progress.staged = b""
        self.progress.parts = 0
        return parts


def changes_after(
    rows: Rows, progress: Progress, blocks: Iterable[EntryBlock]
) -> dict[bytes, bytes | None]:
    """Return the rows that change if `blocks` of log entries are applied to `rows`; write nothing.

    The log must already have switched from calls to effects before these entries.
    """
    progress = progress.copy()
    changes: dict[bytes, bytes | None] = {}
    applying = Applying(rows, progress, changes)
    for block in blocks:
        applying.apply(block, max(0, progress.index + 1 - block.first_index))
    changes[STATE] = progress.pack()
    return changes


def commits(
    rows: Rows, write: Callable[[dict[bytes, bytes | None]], object], entries: Iterable[Entry]
) -> Iterator[tuple[Entry, Effect]]:
    """Replay log entries, and yield each entry that commits an effect, with that effect.

    During the yield, `rows` still has the state before the effect; `write` then applies it. An old
    log (format 1) begins with calls, which only the application's code could replay. They are
    skipped, which is safe because the first effect after them holds the whole state.
    """
    progress = Progress.unpack(rows.get(STATE))
    for entry in entries:
        changes: dict[bytes, bytes | None] = {}
        applying = Applying(rows, progress, changes)
        if progress.switched_at:
            applying.apply(EntryBlock.of([entry]))
        else:
            _skip_call(progress, entry)
        if applying.accepted:
            yield entry, applying.accepted
        write(changes)

    write({STATE: progress.pack()})


def _skip_call(progress: Progress, entry: Entry) -> None:
    progress.advance(entry.index, (entry.time_ms, entry.elapsed_ms))
    progress.term = entry.term
    with suppress(ValueError):
        if entry.data and switch_version(decode_logged_call(entry.data)) is not None:
            progress.switched_at = entry.index
            return
    progress.has_old_entries |= bool(entry.data)


def keys_in(data: bytes) -> Iterable[bytes] | None:
    """Return the keys of the rows that an entry may change.

    The result is None for a part of a large effect, because one part does not reveal the keys.
    """
    fields = read_entry(data)
    if fields is None or fields[0] != _EFFECT:
        return ()
    return [*fields[6][0]] if type(fields[6]) is list else None

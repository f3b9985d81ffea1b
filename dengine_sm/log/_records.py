"""From the records of a store to log entries: counts them, the same on every node.

    log       "DSM2", CRC-32, CBOR [key, time, elapsed, [command, ...]]
              "DSM3", the same with a fifth item: the positions of the commands that are envelopes
              "DSM5", as "DSM3", if it begins with a version entry; it is also a mark, before that
    mark      all nodes take a snapshot here; nothing, or the position that its node had read,
              in 8 bytes; in 9 if the other nodes may skip it
    state     CBOR [node, index, checksum]: a node has taken it
              CBOR [node, "DSM3", is_question]: a node reads envelopes, and may ask who else does
              CBOR [node, "retention", [when it was set, age, bytes]]: for all nodes of a URL
              CBOR [node, "format", format]: of the snapshots, in a log that has published none
              CBOR [node, "version", format]: of a custom machine, until the first version entry
              CBOR [node, "awaits" or "offers", index]: the state before a version entry
              CBOR ["", "header", [name, place, origin]]: see `_header.py`
              CBOR [node, "skipped", [index, ...]]: a node takes no snapshot at these marks
              CBOR [node, "extra", null]: the next mark is for a stop or a change of version
              CBOR [node, "duty", [format, activity]]: what a custom machine's host is doing
              CBOR [node, "answers/1", [[first, last, checksum, has_values], ...]]: how it answered
              CBOR [node, "erased", index]: no host may tell its answers up to there
              CBOR [node, "raised", index]: its machine has raised there, and has given no answer
    barrier   of the store's own; and `fence`, which ends the first format of a NATS stream

The store numbers records, each of which may have many commands, so an entry's index is known only
by counting on from a `Position`.

The rules of these records:

    DSM3        Written only once a session was used; 0.3.0 refuses it. Before the first session, a
                node asks with true, and each live node has to answer with false.
    DSM5        Release 0.4.0 stops there.
    DSM0        These four bytes seal a log whose data has moved. Nodes stop there, as at any
                unknown version, and tools that read a log without a node take it as the end.
    mark        The 9 bytes are a zero and the usual 8, since 0.6.0. Earlier releases read the same
                number, and take a snapshot there. The second 0.1 preview wrote empty marks.
    state       A release ignores the kinds that it does not know.
    retention   The latest time counts, in nanoseconds. Each published snapshot repeats it.
    version     The first one names the version at the beginning of the log.
    offers      A new node has reached the entry. Unless old nodes publish a snapshot, the first
                live node that offers its state continues.
    skipped     For example, the node still writes the previous snapshot, or has failed to write
                this one. The uploader then stops waiting for its checksum; it waits only if the
                replicas are compared.
    extra       The snapshot at that mark does not shorten the history.
    duty        "serves", "saves" or "stops", since 0.6.0. A host repeats it after each mark, and
                hosts save in the order of these records. Since 0.8.0, a third item describes the
                difference of answers that the host has found, for tools that have no code.
    answers/1   Since 0.8.0; `_answer_comparison.py` has the checksum. No range reaches over a mark.
    erased      A purge appends it, because a checksum can give a short secret away.
"""

from __future__ import annotations

import logging
import zlib
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from enum import StrEnum, auto
from typing import Any, NamedTuple

import attrs

from dengine_sm._base.clock import LogClock
from dengine_sm._base.codec import decode, decode_prefix, encode
from dengine_sm.contract import LogId
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import CommitLogError, CorruptionError
from dengine_sm.log._answer_comparison import Told
from dengine_sm.log._envelopes import with_envelopes
from dengine_sm.log._local_metadata import unknown_format
from dengine_sm.log._replica_comparison import CHECKSUM_BYTES, divergence_in, require_agreement
from dengine_sm.log._version_entries import Change, VersionEntry, change_in
from dengine_sm.log.contract import MAX_BATCH_COMMANDS, Batch, Committed, SnapshotMark
from dengine_sm.log.store import Record

_MAGIC, _ENVELOPES_MAGIC, _VERSION_MAGIC = _MAGICS = b"DSM2", b"DSM3", b"DSM5"
SEAL = b"DSM0"
"""Ends a log: nodes, also those of 0.3.0, stop at a record of a version that they do not know."""
_MARK_BYTES = 8
_MARKS_KEPT = 8
_FOREIGN = "record %d of the log is not from dengine-sm: ignored"
_CLOCKS_DIFFER_MS = 100
"""Between nodes, before it counts as time that one of them has missed."""
_STORED_BYTES = 100
"""About what the servers store with a record beside its data."""

logger = logging.getLogger("dengine_sm.log")


@attrs.frozen
class Position:
    """What was counted up to and including a record; the same on every node."""

    sequence: int = 0
    """Of the record; 0 before the first."""
    index: int = 0
    """Of the last entry."""
    time_ms: int = 0
    elapsed_ms: int = 0
    lead_ms: int = 0
    """How far the servers' wall clock is ahead of the latest elapsed time there may be."""

    def at(self, sequence: int) -> Position:
        """Return the same counts at another record."""
        return Position(sequence, self.index, self.time_ms, self.elapsed_ms, self.lead_ms)


class Retention(NamedTuple):
    """The retention that a service has set; of several, the greatest is the newest."""

    set_ns: int = 0
    max_age_s: float = 0.0
    max_bytes: int = 0


class Activity(StrEnum):
    """What a host of a custom machine is doing."""

    SERVES = auto()
    SAVES = auto()
    """It takes a snapshot, or waits for the hosts that have said so earlier."""
    STOPS = auto()


class Duty(NamedTuple):
    """What a host of a custom machine tells the other hosts in its duty record.

    Temporary nodes, and releases before 0.6.0, write no duty record.
    """

    format: str
    activity: str


class Origin(StrEnum):
    """What has begun a log."""

    NODE = auto()
    SEED = auto()
    EARLIER = auto()
    """A release without headers; the header is that of the first later node to open the log."""


class Header(NamedTuple):
    """Whose log it is."""

    name: str
    """The application's snapshot format without its version, such as `machine Shop` or `kv`."""
    place: str
    origin: str


def pack_commands(
    number: int, times: tuple[int, int], commands: Sequence[bytes], envelopes: Sequence[int] = ()
) -> bytes:
    """Return the record for commands.

    Args:
        number: by which the sender knows the record again.
        times: of the entries.
        commands: all of one batch.
        envelopes: the positions of the commands that are envelopes.
    """
    fields = [number, *times, commands]
    body = encode([*fields, envelopes] if envelopes else fields)
    magic = _ENVELOPES_MAGIC if envelopes else _MAGIC
    if commands and type(commands[0]) is VersionEntry:  # nodes of 0.4.0 have to stop there too
        magic = _VERSION_MAGIC
    return magic + zlib.crc32(body).to_bytes(4, "big") + body


def unpack_commands(record: Record) -> tuple[int, int, int, list[bytes]] | None:
    """Return number, times and commands of a record; None if it is not from dengine-sm.

    Raises:
        CorruptionError: it arrived damaged.
    """
    if record.data[:4] not in _MAGICS:
        logger.warning(_FOREIGN, record.position)
        return None
    body = memoryview(record.data)[8:]
    if zlib.crc32(body).to_bytes(4, "big") != record.data[4:8]:
        raise CorruptionError(f"record {record.position} of the log arrived damaged")
    number, time_ms, elapsed_ms, commands, *envelopes = decode_prefix(body)
    return number, time_ms, elapsed_ms, with_envelopes(commands, *envelopes)


def pack_mark(read: int, *, is_optional: bool = False) -> bytes:
    """Return the record of a mark, given up to where its node has read.

    Release 0.5.0 reads the same number from an optional mark, and takes a snapshot there.
    """
    return read.to_bytes(_MARK_BYTES + is_optional, "big")


def pack_state(node: str, index: int, checksum: bytes) -> bytes:
    """Return the record that tells the checksum of a node's snapshot, or that it has one.

    A checksum with a format is told under a negative index. Release 0.2.0 has no such mark, and
    ignores it; it would take the checksum for a sign that its own state has diverged.
    """
    return encode([node, ~index if len(checksum) > CHECKSUM_BYTES else index, checksum])


def pack_roll_call(node: str, *, is_question: bool) -> bytes:
    """Return a `state` record that says that a node reads envelopes; 0.3.0 ignores it."""
    return encode([node, _ENVELOPES_MAGIC.decode(), is_question])


def pack_retention(node: str, retention: Retention) -> bytes:
    """Return a `state` record that sets the retention; 0.3.0 ignores it."""
    return encode([node, "retention", [*retention]])


def _state_in(record: Record) -> Any:
    """Return the decoded content of a `state` record; None for any other or unreadable record."""
    with suppress(ValueError):
        return decode(record.data) if record.kind == "state" else None
    return None


def retention_in(record: Record) -> Retention:
    """Return the retention that a record sets; the oldest possible one for any other record."""
    match _state_in(record):
        case [_, "retention", [*fields]]:
            return Retention(*fields)
    return Retention()


def pack_format(node: str, format: str) -> bytes:
    """Return a `state` record that names the state machine, for tools."""
    return encode([node, "format", format])


def pack_version(node: str, format: str) -> bytes:
    """Return a `state` record that names the log's first version; 0.4.0 ignores it."""
    return encode([node, "version", format])


def pack_handover(node: str, index: int, *, is_offer: bool) -> bytes:
    """Return a `state` record of a node that awaits or offers the state before a version entry."""
    return encode([node, "offers" if is_offer else "awaits", index])


def pack_extra(node: str) -> bytes:
    """Return a `state` record that says that the next mark is not due to the log's growth."""
    return encode([node, "extra", None])


def pack_duty(node: str, duty: Duty, difference: str = "") -> bytes:
    """Return a `state` record that says what a host is doing; 0.5.0 ignores it."""
    return encode([node, "duty", [*map(str, duty), *filter(None, [difference])]])


def pack_answers(ranges: Sequence[Told]) -> bytes:
    """Return a `state` record of how one host has answered some entries; 0.7.0 ignores it."""
    return encode([ranges[0].node, "answers/1", [[*one[:4]] for one in ranges]])


def pack_raised(node: str, index: int) -> bytes:
    """Return a `state` record of the entry at which a node's machine has raised."""
    return encode([node, "raised", index])


def pack_erased(node: str, index: int) -> bytes:
    """Return a `state` record of a purge that erases the entries up to an index."""
    return encode([node, "erased", index])


def format_in(record: Record) -> str:
    """Return the format that a record names; nothing for any other record."""
    match _state_in(record):
        case [_, "format", str(format)]:
            return format
    return ""


def pack_header(header: Header) -> bytes:
    """Return the `state` record of a header; 0.4.0 ignores it."""
    return encode(["", "header", [*map(str, header)]])


def header_in(record: Record) -> Header | None:
    """Return the header in a record; None for any other record."""
    match _state_in(record):
        case [_, "header", [str(name), str(place), str(origin), *_]]:
            return Header(name, place, origin)
    return None


def pack_skipped(node: str, indexes: Sequence[int]) -> bytes:
    """Return a `state` record of the marks at which a node takes no snapshot; 0.3.0 ignores it."""
    return encode([node, "skipped", indexes])


@attrs.define
class SnapshotMarkState:
    """What a node knows of one snapshot mark, the record at which all nodes take a snapshot."""

    position: Position
    """Of the newest mark after this entry; reads may lie between marks."""
    bytes_before: int = 0
    """That were read before it."""
    answer_bytes_before: int = 0
    """The part of `bytes_before` that records of answers take."""
    uploader: str = ""
    """The first node to tell its checksum since then."""
    checksum: bytes | None = None
    """Of this node's snapshot."""
    told: dict[str, bytes] = attrs.field(factory=dict)
    """Checksums by node: empty, 32 bytes, or for a custom machine these and its format."""
    is_optional: bool = False
    """Whether only the nodes that have asked for a snapshot take one."""
    is_skipped: bool = False
    """Whether this node takes no snapshot here."""
    is_declined: bool = False
    """Whether it is a host that has taken none here, and writes no other one either."""
    skipped_by: set[str] = attrs.field(factory=set)
    """The nodes that have said so; the uploader does not wait for their checksums."""
    precedes_version: bool = False
    """Whether a version entry follows, so that new nodes wait for the snapshot of old ones."""
    awaited_by: set[str] = attrs.field(factory=set)
    """The new nodes that have reached that entry, or have asked for this mark before it."""
    offered_by: list[str] = attrs.field(factory=list)
    """Those that would continue from their own state, in the log's order."""


Mark = SnapshotMarkState
"""The earlier name of `SnapshotMarkState`, which every release of the NATS plugin looks up here."""


class RecordDecoder:
    """Decodes the records after a position into numbered entries and snapshot marks.

    Args:
        start: the position.
        first_index: of the first entry wanted.
        term: of all entries.
        node: name of this node.
        clock: told the times of entries.
        sent: batches of this node by number; they are taken out when they are read.
    """

    def __init__(
        self,
        start: Position,
        first_index: int,
        term: int,
        node: str,
        clock: LogClock,
        sent: dict[int, Batch],
    ) -> None:
        self.position = start
        """Up to where everything was read."""
        self.read_bytes = self._answer_bytes = 0
        self.marks = {start.index: SnapshotMarkState(start)}
        """The newest ones, by the index of the last entry before them."""
        self.heard_at: dict[str, int] = {}
        """The position of each node's latest question or answer in a roll call."""
        self.roll_call: set[str] = set()
        """The nodes that have said that they read envelopes, since the latest question."""
        self.retention = Retention()
        """The newest one that was read."""
        self.is_mark_extra = self._is_next_extra = False
        """Whether the newest mark is that of a stop or of a change of version."""
        self.first_version: str | None = None
        """What the first `version` record says."""
        self.changes: dict[int, Change] = {}
        """The version entries, by the index of the entry before each."""
        self.format: str | None = None
        """What the latest `format` record says; a log of 0.4.0 has only these."""
        self.duties: dict[str, Duty] = {}
        """By node, in the order of their latest changes; some nodes may be gone."""
        self.differences: dict[str, str] = {}
        """By node, the difference of answers that its latest duty describes, if any."""
        self.on_answers: Callable[[Told], None] = lambda told: None
        """Is called with each range of answers that a host has told."""
        self.answered_to = self.erased_to = 0
        """The highest index in the records `answers/1`, and in the records `erased`."""
        self.raised_at: dict[str, int] = {}
        """By node, the index in its latest record `raised`."""
        self.header_at = 0
        """The position of the latest header that was read."""
        self._first_index = first_index
        self._term = term
        self._node = node
        self._clock = clock
        self._sent = sent

    def read(self, records: Sequence[Record]) -> list[Committed | SnapshotMark]:
        """Return the entries and marks in some records.

        Raises:
            CorruptionError: a record arrived damaged.
            CommitLogError: a record has a newer format.
            StateDivergenceError: this node's state has diverged from the others.
        """
        items: list[Committed | SnapshotMark] = []
        for record in records:
            _refuse_newer(record)
            if record.data[:4] == _VERSION_MAGIC and record.kind == "log":
                self._is_next_extra = True
                self._read_mark(items).precedes_version = True
            self.read_bytes += len(record.data) + _STORED_BYTES
            self.position = self.position.at(record.position)
            match record.kind:
                case "log" if record.data:
                    if committed := self._read_commands(record):
                        _add(items, committed)
                case "mark" if self._counts(record):
                    self._read_mark(items).is_optional = len(record.data) > _MARK_BYTES
                case "state":
                    self._read_state(record)
                case kind if kind not in ("log", "mark", "barrier", "fence"):
                    logger.warning(_FOREIGN, record.position)
        return items

    def _read_commands(self, record: Record) -> Committed | None:
        fields = unpack_commands(record)
        if fields is None:
            return None
        number, time_ms, stamped_ms, commands = fields
        before = self.position
        if record.data[:4] == _VERSION_MAGIC and (change := change_in(commands[0])):
            self.changes[before.index] = change
        elapsed_ms, lead_ms = self._limit(stamped_ms, record.stored_ms)
        times = max(before.time_ms, time_ms), elapsed_ms
        self.position = Position(record.position, before.index + len(commands), *times, lead_ms)
        self._clock.observe(*times)
        batch = self._sent.pop(number, None)
        if batch is not None and stamped_ms > elapsed_ms:
            self._clock.set_back(elapsed_ms)
        new = commands[max(0, self._first_index - 1 - before.index) :]
        if not new:
            return None
        first_index = self.position.index + 1 - len(new)
        return Committed(EntryBlock(first_index, self._term, [times] * len(new), new), batch)

    def _limit(self, stamped_ms: int, stored_ms: int) -> tuple[int, int]:
        """Return the elapsed time of a record, and the servers' lead over the latest possible.

        The clock of a node that started alone lags the others'. If one of those wrote next,
        time would jump, and leases would end early. So no more time passes between two records
        than by the clock of the servers, nor than by those of the nodes: servers' clocks are set.
        """
        last_ms = self.position.elapsed_ms
        stamped_ms = max(stamped_ms, last_ms)
        latest_ms = max(stored_ms - self.position.lead_ms, last_ms)
        latest_ms = min(latest_ms, stamped_ms + _CLOCKS_DIFFER_MS)
        return min(stamped_ms, latest_ms), stored_ms - latest_ms

    def _counts(self, mark: Record) -> bool:
        """Tell whether a mark's node had read the last one: nodes ask at about the same time."""
        read = int.from_bytes(mark.data, "big")
        return not mark.data or read >= self.newest_mark_at

    @property
    def newest_mark_at(self) -> int:
        """The position of the newest mark that counts."""
        return max(one.position.sequence for one in self.marks.values())

    @property
    def divergence(self) -> str:
        """How the nodes' snapshots differed when they were last compared; else empty."""
        return divergence_in({LogId(self._term, at): one.told for at, one in self.marks.items()})

    def difference_among(self, nodes: Iterable[str]) -> str:
        """Return a difference of answers that one of some nodes has found; else nothing."""
        return next(filter(None, map(self.differences.get, nodes)), "")

    def bytes_since(self, index: int) -> int:
        """Return `stored_since` without the answers, which must not bring a snapshot forward."""
        mark = self.marks.get(index)
        answer_bytes = self._answer_bytes - (mark.answer_bytes_before if mark else 0)
        return self.stored_since(index) - answer_bytes

    def stored_since(self, index: int) -> int:
        """Return about how many bytes were read after the mark at an index."""
        mark = self.marks.get(index)
        return self.read_bytes - (mark.bytes_before if mark else 0)

    def _read_mark(self, items: list[Committed | SnapshotMark]) -> SnapshotMarkState:
        for mark in self.marks.values():
            self._compare(mark, is_last=True)
        self.is_mark_extra, self._is_next_extra = self._is_next_extra, False
        mark = self.marks.setdefault(self.position.index, SnapshotMarkState(self.position))
        mark.position, mark.bytes_before, mark.uploader = self.position, self.read_bytes, ""
        mark.is_optional, mark.is_skipped, mark.skipped_by = False, False, set()
        mark.is_declined, mark.answer_bytes_before = False, self._answer_bytes
        while len(self.marks) > _MARKS_KEPT:
            del self.marks[min(self.marks)]
        if self.position.index >= self._first_index - 1:
            items.append(SnapshotMark(self.position.index))
        else:  # the node's state is already past it
            mark.is_skipped = mark.is_declined = True
        return mark

    def _read_state(self, record: Record) -> None:
        try:
            node, index, checksum = decode(record.data)
        except (ValueError, TypeError):
            logger.warning(_FOREIGN, record.position)
            return
        if index == _ENVELOPES_MAGIC.decode():
            self.roll_call = {node} if checksum else {node, *self.roll_call}
            self.heard_at[node] = record.position
        elif index == "retention":
            self.retention = max(self.retention, Retention(*checksum))
        elif index == "format":
            self.format = checksum
        elif index == "version":
            self.first_version = checksum if self.first_version is None else self.first_version
        elif index == "header":
            self.header_at = record.position
        elif index == "extra":
            self._is_next_extra = True
        elif index == "duty":
            if (duty := Duty(*checksum[:2])) != self.duties.get(node):
                self.duties.pop(node, None)
                self.duties[node] = duty
            self.differences[node] = "".join(checksum[2:3])
        elif index == "answers/1":
            self._answer_bytes += len(record.data) + _STORED_BYTES
            for told in (Told._make([*one[:4], node]) for one in checksum):
                self.answered_to = max(self.answered_to, told.last)
                self.on_answers(told)
        elif index == "erased":
            self.erased_to = max(self.erased_to, checksum)
        elif index == "raised":
            self.raised_at[node] = checksum
        elif index in ("awaits", "offers"):
            if mark := self.marks.get(checksum):
                mark.awaited_by.add(node)
                mark.offered_by += [node] * (index == "offers")
        elif index == "skipped":
            for skipped in self.marks.keys() & checksum:
                self.marks[skipped].skipped_by.add(node)
        elif mark := self.marks.get(~index if type(index) is int and index < 0 else index):
            mark.told[node] = checksum
            mark.uploader = mark.uploader or node
            if node == self._node:
                mark.checksum = checksum
            self._compare(mark, is_last=False)

    def _compare(self, mark: SnapshotMarkState, *, is_last: bool) -> None:
        if mark.checksum is not None:
            log_id = LogId(self._term, mark.position.index)
            require_agreement(self._node, mark.checksum, mark.told, log_id, is_last=is_last)


def _refuse_newer(record: Record) -> None:
    """Stop at another version: nodes that can read it would apply what this one skips."""
    magic = record.data[:4]
    if record.data == SEAL:
        text = "'dengine-sm move' has moved its data to a directory"
        raise CommitLogError(
            f"the log is sealed at record {record.position}: {text}", is_lasting=True
        )
    if magic not in _MAGICS and magic[:3] == _MAGIC[:3] and magic[3:].isdigit():
        what = f"record {record.position} of the log"
        raise unknown_format(what, magic.decode(), _MAGIC.decode())


def _add(items: list[Committed | SnapshotMark], new: Committed) -> None:
    """Add entries; join those of other nodes, since large chunks are applied faster."""
    if items and new.batch is None and isinstance(last := items[-1], Committed):
        block = last.entries
        if last.batch is None and len(block) + len(new.entries) <= MAX_BATCH_COMMANDS:
            block.extend(new.entries)
            return
    items.append(new)

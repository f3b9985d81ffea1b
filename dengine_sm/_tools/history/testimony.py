"""Finds out for which entries each checksum in a shared log shows what the callers have got.

Callers get their answer from the host that has appended the entry, so only its word counts. A
record of commands names no host. But a process numbers all its records consecutively, from a random
key on, and its duties, checksums and votes have its name.

A host skips a checksum that another host has appended, so its silence may mean agreement. If it
differs, a host with a vote appends no further checksum, and votes at once. So it has agreed if it
reports later answers, or is still there after `_OBJECTION_MS`. That does not hold for a canary, a
host that has yet to adopt the common state, or a temporary node, which all stop without a vote.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

import attrs

from dengine_sm.log._answer_comparison import Told
from dengine_sm.log._answer_votes import Vote, winner_of
from dengine_sm.log._records import (
    Activity,
    Duty,
    RecordDecoder,
    author_of,
    key_of,
    unpack_commands,
)
from dengine_sm.log.store import Member, Record
from dengine_sm.node._versions.hosts import announcement

_OBJECTION_MS = 5000
"""How long after a checksum a host that differs has voted."""
_COUNTER_BITS = 32
"""The keys of one process differ only in these low bits."""


class Testimony(NamedTuple):
    """A host's checksum, and what follows from a replay's agreement with it."""

    told: Told
    confirms: tuple[range, ...] = ()
    """The log indexes whose callers have got the answers of this checksum."""
    is_binding: bool = False
    """Whether a replay that differs from it is wrong."""
    is_outvoted: bool = False


@attrs.define
class _Process:
    node: str = ""
    duty: Duty | None = None
    seen_ms: int = 0
    """When its latest record was stored."""
    reported_at: int = 0
    """The position of its latest record with checksums."""
    reported_from: int = 0
    """The first log index of its latest checksum."""
    has_conversion: bool = False
    converted_to: int = 0
    """The log index up to which it may have answered without the common state."""
    read_to: int = 0
    """If it is still a live host, the position up to which it has read."""


class _Word(NamedTuple):
    told: Told
    process: _Process
    position: int
    stored_ms: int
    is_vote: bool


class Hearing:
    """Reads the records of a shared log, and then weighs its checksums.

    Args:
        decoder: is at the position after which the records begin.
        version: the version of the log at that position.
    """

    def __init__(self, decoder: RecordDecoder, version: str) -> None:
        self._decoder = decoder
        self._processes: defaultdict[int, _Process] = defaultdict(_Process)
        self._latest: dict[str, _Process] = {}
        """The latest process of each node."""

        self._bounds = array("Q", [decoder.position.index])
        """The log index before the first entry, and the last of each run that one process wrote."""
        self._appenders: list[tuple[_Process, str]] = []
        """The process that has appended each run, and the log's version there."""
        self._version = version
        self._now_ms = 0

        self._words: list[_Word] = []
        self._votes: list[Vote] = []
        self._heard: list[Told] = []
        decoder.on_answers = self._heard.append
        decoder.on_vote = self._votes.append

    def read(self, record: Record) -> None:
        """Take in the next record."""
        decoder = self._decoder
        before = decoder.position.index
        votes_before = len(self._votes)
        decoder.read([record])

        if decoder.position.index > before:
            if (change := decoder.changes.get(before)) and change.leaves(self._version):
                self._version = change.new
            self._note_entries(self._process_of(record) if _has_its_key(record) else _Process())
        elif node := author_of(record):
            process = self._process_of(record)
            self._note_name(process, node)
            self._note_words(process, record, self._votes[votes_before:])

    def _process_of(self, record: Record) -> _Process:
        process = self._processes[key_of(record) >> _COUNTER_BITS]
        process.seen_ms = record.stored_ms
        if process.has_conversion:
            process.converted_to = self._decoder.position.index
        return process

    def _note_entries(self, process: _Process) -> None:
        last = self._decoder.position.index
        previous, version = self._appenders[-1] if self._appenders else (None, "")
        if previous is process and version == self._version:
            self._bounds[-1] = last
        else:
            self._bounds.append(last)
            self._appenders.append((process, self._version))

    def _note_name(self, process: _Process, node: str) -> None:
        decoder = self._decoder
        process.node = node
        process.duty = decoder.duties.get(node)
        process.has_conversion = node in decoder.with_conversion
        if process.has_conversion:
            process.converted_to = decoder.position.index
        self._latest[node] = process

    def _note_words(self, process: _Process, record: Record, votes: list[Vote]) -> None:
        where = process, record.position, record.stored_ms
        for told in self._heard:
            self._words.append(_Word(told, *where, is_vote=False))
            process.reported_at = record.position
            process.reported_from = told.first
        self._heard.clear()

        if votes:  # any further one repeats a checksum that the log already has
            self._words.append(_Word(votes[0].told, *where, is_vote=True))

    def note_live(self, members: Iterable[Member], now_ms: int) -> None:
        """Note the nodes that are live, after the last record of the log."""
        for member in members:
            process = self._latest.get(member.name)
            if process and process.duty and process.duty.activity != Activity.STOPS:
                process.read_to = member.position
        self._now_ms = now_ms

    def testimonies(self) -> list[Testimony]:
        """Return what each checksum and vote stands for."""
        verdicts = _Verdicts(self._votes)
        own = [[*self._own_entries(word)] for word in self._words]

        start = self._bounds[0]
        is_reported = bytearray(self._bounds[-1] + 1 - start)
        for entries in (entries for ranges in own for entries in ranges):
            is_reported[entries.start - start : entries.stop - start] = b"\1" * len(entries)

        testimonies = []
        for word, confirms in zip(self._words, own, strict=True):
            told = word.told
            is_outvoted = verdicts.is_outvoted(told)
            if not (word.is_vote or verdicts.is_disputed(told)):
                confirms.extend(
                    entries
                    for entries, node in self._accepted_entries(word)
                    if 0 in is_reported[entries.start - start : entries.stop - start]
                    and not verdicts.is_disputed(Told(entries[0], entries[-1], 0, True, node))
                )

            is_binding = (bool(confirms) and not is_outvoted) or told in verdicts.winners
            testimonies.append(Testimony(told, tuple(confirms), is_binding, is_outvoted))
        return testimonies

    def _runs_in(self, told: Told) -> Iterator[tuple[range, _Process, str]]:
        bounds = self._bounds
        for run in range(max(1, bisect_left(bounds, told.first)), len(bounds)):
            entries = range(max(told.first, bounds[run - 1] + 1), min(told.last, bounds[run]) + 1)
            if not entries:
                return
            yield entries, *self._appenders[run - 1]

    def _own_entries(self, word: _Word) -> Iterator[range]:
        for entries, process, _ in self._runs_in(word.told):
            # After a restart, a node reports only those answers that its notes confirm.
            is_restarted = process.node == word.told.node and not word.is_vote
            if process is word.process or is_restarted:
                yield entries

    def _accepted_entries(self, word: _Word) -> Iterator[tuple[range, str]]:
        """Yield the entries whose hosts have let another host's checksum stand, with their node."""
        for entries, process, version in self._runs_in(word.told):
            formats = version, announcement(version, is_daemonic=True)
            has_vote = process.duty is not None and process.duty.format in formats
            if not has_vote or entries.start <= process.converted_to:
                continue

            due_ms = word.stored_ms + _OBJECTION_MS
            is_live = process.read_to >= word.position and self._now_ms >= due_ms
            if is_live or process.seen_ms >= due_ms:
                yield entries, process.node
            elif process.reported_at > word.position and process.reported_from > entries.start:
                yield entries[: process.reported_from - entries.start], process.node


class _Verdicts:
    """The results of the votes in a log."""

    def __init__(self, votes: Iterable[Vote]) -> None:
        self.winners: set[Told] = set()
        self._lost: defaultdict[str, list[range]] = defaultdict(list)
        """For each node and each vote that it has lost, the entries from the disputed ones on."""
        self._tied: defaultdict[str, list[range]] = defaultdict(list)

        ballots: defaultdict[tuple[int, int, bool], list[Vote]] = defaultdict(list)
        for vote in votes:
            ballots[vote.told.first, vote.told.last, vote.told.has_values].append(vote)

        for (first, _, _), ballot in ballots.items():
            cast = {vote.told for vote in ballot}
            winner = winner_of(cast)
            defeats = self._tied if winner is None else self._lost
            for told in cast:
                if told.checksum == winner:
                    self.winners.add(told)
                else:
                    defeats[told.node].append(range(first, ballot[-1].after + 1))

    def is_outvoted(self, told: Told) -> bool:
        """Tell whether a node has given these answers with a state that has lost a vote."""
        return _overlaps(told, self._lost.get(told.node, ()))

    def is_disputed(self, told: Told) -> bool:
        """Tell the same of a state that has lost a vote, or has been in a tie."""
        return self.is_outvoted(told) or _overlaps(told, self._tied.get(told.node, ()))


def _has_its_key(record: Record) -> bool:
    """Tell whether the store shows the key that a record of commands has in its data.

    Other tags, such as times, would make the records of several hosts look like those of one.
    """
    fields = unpack_commands(record)
    return fields is not None and fields[0] == key_of(record)


def _overlaps(told: Told, ranges: Iterable[range]) -> bool:
    return any(told.first < one.stop and one.start <= told.last for one in ranges)

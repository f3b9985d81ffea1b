"""Finds out for which entries each checksum in a shared log shows what the callers have got.

Callers get their answer from the host that has appended the entry, so only its word counts. A
record of commands names no host. But a process numbers all its records consecutively, from a random
key on, and its duties, checksums and votes have its name.

A host's silence confirms nothing, because it may have been frozen or killed before it could object.
A command that was retried at another host stays unconfirmed, since that host gave its own answer.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

import attrs

from dengine_sm.entries import EntryBlock
from dengine_sm.log._answer_comparison import Told
from dengine_sm.log._answer_votes import Vote, winner_of
from dengine_sm.log._envelopes import Envelope
from dengine_sm.log._records import RecordDecoder, author_of, key_of, unpack_commands
from dengine_sm.log.contract import Committed
from dengine_sm.log.store import Record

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


@attrs.define(eq=False)
class _Process:
    node: str = ""


class _Word(NamedTuple):
    told: Told
    process: _Process
    is_vote: bool


class _Request(NamedTuple):
    """The first entry with a session's latest command."""

    sequence: int
    log_index: int
    process: _Process


class Hearing:
    """Reads the records of a shared log, and then weighs its checksums.

    Args:
        decoder: is at the position after which the records begin.
    """

    def __init__(self, decoder: RecordDecoder) -> None:
        self._decoder = decoder
        self._processes: defaultdict[int, _Process] = defaultdict(_Process)

        self._bounds = array("Q", [decoder.position.index])
        """The log index before the first entry, and the last of each run that one process wrote."""
        self._appenders: list[_Process] = []
        """The process that has appended each run."""
        self._requests: dict[int, _Request] = {}
        """The latest command of each session."""
        self._retried: list[int] = []
        """The sorted log indexes of the commands that another process has appended again."""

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
        items = decoder.read([record])

        if decoder.position.index > before:
            process = self._process_of(record) if _has_its_key(record) else _Process()
            self._note_entries(process)
            for item in items:
                if type(item) is Committed:
                    self._note_retries(item.entries, process)
        elif node := author_of(record):
            process = self._process_of(record)
            process.node = node
            self._note_words(process, self._votes[votes_before:])

    def _process_of(self, record: Record) -> _Process:
        return self._processes[key_of(record) >> _COUNTER_BITS]

    def _note_entries(self, process: _Process) -> None:
        last = self._decoder.position.index
        if self._appenders and self._appenders[-1] is process:
            self._bounds[-1] = last
        else:
            self._bounds.append(last)
            self._appenders.append(process)

    def _note_retries(self, entries: EntryBlock, process: _Process) -> None:
        for log_index, payload in enumerate(entries.payloads, entries.first_index):
            if type(payload) is not Envelope:
                continue

            session_id, sequence, _ = payload.unwrap()
            first = self._requests.get(session_id)
            if first is None or sequence > first.sequence:
                self._requests[session_id] = _Request(sequence, log_index, process)
            elif sequence == first.sequence and process is not first.process:
                insort(self._retried, first.log_index)

    def _note_words(self, process: _Process, votes: list[Vote]) -> None:
        self._words += [_Word(told, process, is_vote=False) for told in self._heard]
        self._heard.clear()

        if votes:  # any further one repeats a checksum that the log already has
            self._words.append(_Word(votes[0].told, process, is_vote=True))

    def testimonies(self) -> list[Testimony]:
        """Return what each checksum and vote stands for."""
        verdicts = _Verdicts(self._votes)

        testimonies = []
        for word in self._words:
            confirms = tuple(self._own_entries(word))
            is_outvoted = verdicts.is_outvoted(word.told)
            is_binding = (bool(confirms) and not is_outvoted) or word.told in verdicts.winners
            testimonies.append(Testimony(word.told, confirms, is_binding, is_outvoted))
        return testimonies

    def _own_entries(self, word: _Word) -> Iterator[range]:
        """Yield the entries of a checksum that its own host has appended."""
        told = word.told
        bounds = self._bounds
        for run in range(max(1, bisect_left(bounds, told.first)), len(bounds)):
            entries = range(max(told.first, bounds[run - 1] + 1), min(told.last, bounds[run]) + 1)
            if not entries:
                return

            # After a restart, a node reports only those answers that its notes confirm.
            process = self._appenders[run - 1]
            is_restarted = process.node == told.node and not word.is_vote
            if process is word.process or is_restarted:
                yield from filter(None, self._without_retried(entries))

    def _without_retried(self, entries: range) -> Iterator[range]:
        retried = self._retried
        within = retried[bisect_left(retried, entries.start) : bisect_left(retried, entries.stop)]

        start = entries.start
        for log_index in within:
            yield range(start, log_index)
            start = log_index + 1
        yield range(start, entries.stop)


class _Verdicts:
    """The results of the votes in a log."""

    def __init__(self, votes: Iterable[Vote]) -> None:
        self.winners: set[Told] = set()
        self._lost: defaultdict[str, list[range]] = defaultdict(list)
        """For each node and each vote that it has lost, the entries from the disputed ones on."""

        ballots: defaultdict[tuple[int, int, bool], list[Vote]] = defaultdict(list)
        for vote in votes:
            ballots[vote.told.first, vote.told.last, vote.told.has_values].append(vote)

        for (first, _, _), ballot in ballots.items():
            cast = {vote.told for vote in ballot}
            winner = winner_of(cast)
            for told in cast:
                if told.checksum == winner:
                    self.winners.add(told)
                elif winner is not None:
                    self._lost[told.node].append(range(first, ballot[-1].after + 1))

    def is_outvoted(self, told: Told) -> bool:
        """Tell whether a node has given these answers with a state that has lost a vote."""
        lost = self._lost.get(told.node, ())
        return any(told.first < entries.stop and entries.start <= told.last for entries in lost)


def _has_its_key(record: Record) -> bool:
    """Tell whether the store shows the key that a record of commands has in its data.

    Other tags, such as times, would make the records of several hosts look like those of one.
    """
    fields = unpack_commands(record)
    return fields is not None and fields[0] == key_of(record)

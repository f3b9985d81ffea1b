"""Compares the answers of a replay with those that a custom machine's history has recorded.

A shared log has checksums of the answers that its hosts have reported, each for about a second of
commands. A data directory has a note with the checksum of the answer for each of its latest
entries, and a continuous backup has such notes beside its entries. No checksum covers the reason of
a rejection, the answer of a query, or what `on_deadline` has done.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Generator, Iterable, Sequence
from pathlib import Path

from dengine_sm._base.text.points_in_time import Moment
from dengine_sm._tools.history.shared_log import OnServers
from dengine_sm._tools.history.source import InDirectory, Source
from dengine_sm._tools.history.testimony import Testimony
from dengine_sm.contract import ApplyResult, LogId
from dengine_sm.entries import EntryBlock
from dengine_sm.files import storage_errors
from dengine_sm.log._answer_comparison import (
    NO_COMMAND,
    NO_VALUE,
    REJECTED,
    AnswerComparison,
    Told,
    checksums_of,
)
from dengine_sm.node._backup.reader import InContinuousBackup
from dengine_sm.node._state.carried_files import read_ranges, write_notes
from dengine_sm.node._versions.replayed_answers import ANSWERS, StoredNotes, is_same_answer

_NOTHING, _EMPTY, _REJECTION, _VALUE = range(4)
"""The kinds of answer that were compared; `_EMPTY` is a success without a value."""


class RecordedAnswers:
    """Reads the entries after a snapshot with their recorded answers, and compares a replay's.

    The counts leave out the commands before `since`.

    Args:
        history: has the entries and the checksums.
        start: the log id of the snapshot.
        since: the first command to compare.
        formats: the versions whose notes count.
        may_omit: whether the machine has `SupportsAnswerLimit`.
        scratch: an existing directory for the notes of a backup.
    """

    def __init__(
        self,
        history: Source,
        start: LogId,
        since: Moment,
        formats: Iterable[str],
        may_omit: bool,
        scratch: Path,
    ) -> None:
        self.replayed = 0
        self.without_value = 0
        self.difference: Told | None = None
        """The first range of entries whose recorded answers differ from the replayed ones."""
        self.has_ranges = isinstance(history, OnServers)
        """Whether the history has checksums of hosts, as a directory from a shared log may have.

        Such a checksum is compared only after its last entry, and several hosts may report one.
        """

        self._history = history
        self._testimonies: defaultdict[Told, list[Testimony]] | None = None
        """What each checksum stands for; None lets every checksum count for all its entries."""
        self._objections: list[Testimony] = []
        """The checksums that differ from the replay, and do not show it to be wrong."""
        self._is_command = bytearray()
        """One byte for each of `_kinds`."""
        self._start = start
        self._since = since
        self._formats = [*formats]
        self._may_omit = may_omit
        self._scratch = scratch
        self._notes: StoredNotes | None = None
        """The recorded answers; None for a shared log, whose checksums `_comparison` gets."""
        self._comparison = AnswerComparison(not may_omit, self._note_range)
        self._kinds_by_checksum = {
            NO_COMMAND: _NOTHING,
            NO_VALUE: _NOTHING if may_omit else _EMPTY,
            REJECTED: _REJECTION,
        }
        self._first = start.index + 1
        """The log index of the first entry that is compared."""
        self._kinds = bytearray()
        """One byte for each log entry from `_first` on, with the kind of answer that was compared.

        A counter would not do, because several hosts may have reported the same entry.
        """

    @property
    def follow_their_entries(self) -> bool:
        """Whether the answers are found only by reading the log beyond their entries."""
        return isinstance(self._history, OnServers)

    def rely_on(self, testimonies: Iterable[Testimony]) -> None:
        """Let a checksum count only as its testimony says; call this before the first entry.

        The checksums that a directory has got from a shared log have none, and confirm nothing.
        """
        self._testimonies = defaultdict(list)
        for testimony in testimonies:
            self._testimonies[testimony.told].append(testimony)
        for told in self._testimonies:
            self._comparison.hear(told)

    def blocks(self) -> Generator[EntryBlock]:
        """Yield the entries after the snapshot, and take in their recorded answers."""
        history = self._history
        if isinstance(history, OnServers) and self._testimonies is not None:
            yield from history.blocks(self._start)
        elif isinstance(history, OnServers):
            yield from history.blocks(self._start, self._comparison.hear)
        elif isinstance(history, InContinuousBackup):
            self._read_notes(self._scratch)
            with history.passing_notes(self._add_notes):
                yield from history.blocks(self._start)
        elif isinstance(history, InDirectory):
            self._read_notes(history.path)
            for told in read_ranges(history.path):
                self.has_ranges = True
                self._comparison.hear(told)
            yield from history.blocks(self._start)

    def _add_notes(self, notes: bytes) -> None:
        if notes:
            write_notes(self._scratch, notes)
            self._read_notes(self._scratch)

    def _read_notes(self, directory: Path) -> None:
        with storage_errors(directory / ANSWERS, "read"):
            self._notes = StoredNotes(directory, self._formats)

    def compare(self, entries: EntryBlock, results: Sequence[ApplyResult]) -> None:
        """Compare the results of the next entries, now or once their checksums have been read."""
        since = self._since
        answers = checksums_of(results)
        indexes = range(entries.first_index, entries.last_id.index + 1)

        for index, times, command, answer in zip(
            indexes, entries.times, entries.payloads, answers, strict=True
        ):
            if index < (since.index or 0) or times[0] < (since.time_ms or 0):
                self._first = index + 1
                continue

            self._kinds.append(_NOTHING)
            self._is_command.append(bool(command))
            if not command:
                continue

            self.replayed += 1
            if answer == NO_VALUE or (self._may_omit and self._notes is None):
                self.without_value += 1

            recorded = self._notes.answer_to(index, times, command) if self._notes else None
            if recorded is not None:
                self._kinds[-1] = min(self._kind_of(answer), self._kind_of(recorded))
                if not is_same_answer(answer, recorded, self._may_omit):
                    self.difference = self.difference or Told(index, index, recorded, True, "")

        if self.has_ranges:
            self._comparison.add(entries.first_index, entries.payloads, answers)

    def _note_range(self, told: Told, is_equal: bool) -> None:
        if told.first < self._first:
            return

        for testimony in self._testimonies_of(told):
            if is_equal or testimony.is_binding:
                for indexes in testimony.confirms:
                    self._note_compared(indexes)

            if not is_equal and testimony.is_binding:
                self.difference = min(self.difference or told, told)
            elif not is_equal:
                self._objections.append(testimony)

    def _testimonies_of(self, told: Told) -> list[Testimony]:
        if self._testimonies is None:
            return [Testimony(told, (range(told.first, told.last + 1),), is_binding=True)]
        return self._testimonies.get(told) or [Testimony(told)]

    def _note_compared(self, indexes: range) -> None:
        answers = self._comparison.checksums(indexes[0], indexes[-1])
        for offset, answer in enumerate(answers, indexes[0] - self._first):
            self._kinds[offset] = self._kind_of(answer)

    def _kind_of(self, checksum: int) -> int:
        return self._kinds_by_checksum.get(checksum, _VALUE)

    # The results so far

    def count_compared(self, last: int = sys.maxsize) -> int:
        """Return the number of values and rejections that were compared, up to a log index."""
        stop = last + 1 - self._first
        return self._kinds.count(_VALUE, 0, stop) + self._kinds.count(_REJECTION, 0, stop)

    @property
    def has_compared_value(self) -> bool:
        """Whether a compared answer was a value, whether or not it has differed."""
        return _VALUE in self._kinds

    def objection(self) -> Testimony | None:
        """Return the first differing checksum that is no `difference`, and leaves an answer open.

        That of an outvoted host whose callers have got those answers comes before any other.
        """
        standing = [one for one in self._objections if self._has_open_answer(one.told)]
        return min(standing, key=lambda one: (not one.confirms, one.told), default=None)

    def _has_open_answer(self, told: Told) -> bool:
        offsets = range(told.first - self._first, told.last + 1 - self._first)
        return any(self._is_command[one] and self._kinds[one] == _NOTHING for one in offsets)

    def precedes_difference(self, index: int) -> bool:
        """Tell whether no answer has differed up to a log index."""
        return self.difference is None or index < self.difference.first

    def confirms(self, index: int) -> bool:
        """Tell whether a replayed command's outcome and value are those that were recorded."""
        return self._kinds[index - self._first] != _NOTHING and self.precedes_difference(index)

    def confirms_value_since(self, index: int) -> bool:
        """Tell whether a value at or after a log index is the recorded one."""
        offset = self._kinds.find(_VALUE, index - self._first)
        return offset >= 0 and self.precedes_difference(self._first + offset)

    def last_value(self, last: int) -> int:
        """Return the index of the last compared value up to `last`, or else that of the start."""
        return self._first + self._kinds.rfind(_VALUE, 0, last + 1 - self._first)

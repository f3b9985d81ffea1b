"""Describes the commits of an application for `history`, one part of the log at a time."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from itertools import chain
from typing import Any, TypeAlias

from dengine_sm._base.system.scratch import temporary_directory
from dengine_sm._tools.application.lazy_rows import LazyRows
from dengine_sm._tools.application.past_marks import MarkCollector
from dengine_sm._tools.application.past_rows import (
    require_complete,
    require_rows,
    scratch_database,
)
from dengine_sm._tools.history.replay import Report
from dengine_sm._tools.history.source import LogRange
from dengine_sm.application._inspect.history import FieldKinds, History, Json
from dengine_sm.application._model.marks import Marks
from dengine_sm.application._runtime import effects
from dengine_sm.contract import Entry
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import ConfigError
from dengine_sm.storage._snapshot_file import SnapshotBlocks

Found: TypeAlias = tuple[int, int, Json]
"""A commit's log index, its time in milliseconds, and its description as JSON."""


class PastCommits:
    """Describes the matching commits in the log ranges that it gets, the newest range first.

    Args:
        newest: a log range that ends with the last commit to describe.
        filters: the keyword arguments of `History`, which decide which commits match.

    Attributes:
        refusal: the error for a filter that fits no field of the states that were read so far.
    """

    def __init__(self, newest: LogRange, filters: Mapping[str, Any]) -> None:
        self._last_index = newest.last.index
        self._filters = filters
        self._kinds: FieldKinds = defaultdict(set)
        self._collector = MarkCollector()
        self._collector.read_after(newest)
        self._marks: Marks = frozenset()
        """The marks with which the last range was described."""
        self.refusal: ConfigError | None = None

    def all_in(self, log_range: LogRange, report: Report) -> Iterator[Found]:
        """Yield the commits after the first position of a log range."""
        self._collector.read(log_range)
        yield from self._described(log_range, report)

    def newest_in(self, log_range: LogRange, count: int, report: Report) -> list[Found]:
        """Return the last `count` commits after the first position of a log range."""
        # A mark also masks earlier commits. It is rare in the range itself, so the range is read
        # again in that case, instead of being searched for marks beforehand.
        while True:
            found = deque(self._described(log_range, report), count)
            if self._collector.marks() == self._marks:
                return [*found]

    def _described(self, log_range: LogRange, report: Report) -> Iterator[Found]:
        with self._rows_of_snapshot(log_range) as rows:

            def write(changes: Mapping[bytes, bytes | None]) -> None:
                self._collector.note(changes)
                rows.write(changes)

            blocks = _reported(log_range.blocks(), report)
            wanted = self._skip(rows, blocks, log_range.first.index)
            self._marks = self._collector.marks()
            reader = History(rows, marks=self._marks, kinds=self._kinds, **self._filters)

            entries = chain(wanted, chain.from_iterable(blocks))
            for entry, effect in effects.commits(rows, write, entries):
                if facts := reader.describe(effect):
                    yield entry.index, entry.time_ms, facts

            if log_range.last.index == self._last_index:
                require_complete(rows)
            self.refusal = reader.refusal()

    @contextmanager
    def _rows_of_snapshot(self, log_range: LogRange) -> Iterator[LazyRows]:
        with ExitStack() as stack:
            blocks = None
            if (snapshot := log_range.snapshot) is not None:
                require_rows(snapshot.directory)
                blocks = stack.enter_context(closing(SnapshotBlocks(snapshot.directory)))

            scratch = stack.enter_context(temporary_directory())
            rows = LazyRows(stack.enter_context(scratch_database(scratch)), blocks)
            self._collector.note(rows)
            yield rows

    def _skip(self, rows: LazyRows, blocks: Iterator[EntryBlock], last: int) -> Sequence[Entry]:
        """Apply the entries up to the index `last`; return the rest of the last block read."""
        for block in blocks:
            size = max(0, last + 1 - block.first_index)
            if skipped := block[:size]:
                self._collector.apply(rows, rows.write, EntryBlock.of(skipped))
            if size < len(block):
                return block[size:]

        return ()


def _reported(blocks: Iterator[EntryBlock], report: Report) -> Iterator[EntryBlock]:
    for block in blocks:
        report(sum(map(len, block.payloads)))
        yield block

"""The history in a continuous backup, read beside its writer. Nothing is changed."""

from __future__ import annotations

import os
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import TypeVar

import attrs

from dengine_sm._backup import layout
from dengine_sm._backup.targets import open_target
from dengine_sm._base.points_in_time import shown
from dengine_sm._format_names import check_known
from dengine_sm._location import no_backup
from dengine_sm.backup import BackupTarget, ObjectMissingError
from dengine_sm.contract import LogId
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import ConfigError, CorruptionError, SnapshotCorruptionError, StorageError
from dengine_sm.snapshots import (
    ByteStream,
    PublishedSnapshot,
    SnapshotStore,
    describe,
    receive_files,
)

T = TypeVar("T")

DAMAGE = (ObjectMissingError, CorruptionError, SnapshotCorruptionError)
"""The errors that name a missing or damaged object."""
_RETRIES = 4
_READ_AHEAD = 8
_MANY_RANGES = 64
_SMALL_BYTES = 64 << 10
"""A quiet service ships many ranges below this size, so round trips limit the rate of reading."""


class ExpiredError(StorageError):
    """The writer has deleted objects that were being read; another attempt may succeed."""


@contextmanager
def in_target(
    where: str | os.PathLike[str], scratch: Path, number: int | None = None
) -> Iterator[InContinuousBackup]:
    """Yield the history in the continuous backup at a path or a URL."""
    with closing(open_target(where)) as target:
        yield InContinuousBackup(target, scratch, number)


def despite_expiry(read: Callable[[], T]) -> T:
    """Call a function that opens a backup; repeat it if the writer deletes what it reads."""
    for _ in range(_RETRIES):
        with suppress(ExpiredError):
            return read()
    return read()


@attrs.frozen
class _Span:
    """The part of a branch that belongs to the history of the branch that is read."""

    branch: layout.Branch
    ranges: Sequence[int]
    snapshots: Sequence[int]
    ends: Sequence[int]
    fork: int | None
    """The last index that counts; None in the branch that is read."""

    @property
    def least_end(self) -> int:
        """An index that the ranges have to reach."""
        known = self.branch.start.index, *self.ranges[-1:], *self.snapshots[-1:], *self.ends
        return max(known) if self.fork is None else self.fork


class InContinuousBackup:
    """A `Source` that shows a branch and its ancestors, as they were when it was created.

    A start is known by its index alone, and has the term 0, so that no manifest is read before it
    is needed. Damage then affects only the positions that depend on the damaged object.

    Args:
        target: the backup.
        scratch: for downloaded snapshots.
        number: the branch; None for the current one.
    """

    def __init__(self, target: BackupTarget, scratch: Path, number: int | None = None) -> None:
        self._target, self._fetched, self.name = target, scratch / "fetched", target.name
        self.report: Callable[[int], object] = lambda _: None
        """Is called with the size of each part that `snapshot` downloads."""
        self._listings = layout.list_branches(target)
        self.numbers = [*self._listings]
        if not self.numbers:
            raise ConfigError(f"{no_backup(self.name, target.list(''))}; check the path or the URL")
        if number is not None and number not in self.numbers:
            known = ", ".join(map(str, self.numbers))
            raise ConfigError(f"{self.name}: has no branch {number}, only {known}")
        self._spans = self._current() if number is None else self._lineage(number)
        self.branch = self._spans[-1].branch
        self.format = self.branch.format
        self._snapshots = {index: span for span in self._spans for index in span.snapshots}

    def _current(self) -> list[_Span]:
        """Skip the branches whose writer stopped before it had shipped anything."""
        for number in reversed(self.numbers[1:]):
            spans, listing = self._lineage(number), self._listings[number]
            if listing.ranges or listing.ends or listing.snapshots or len(spans) > 1:
                return spans
        return self._lineage(self.numbers[0])

    def _lineage(self, number: int) -> list[_Span]:
        """Return a branch after its ancestors, back to a gap or to one that has expired."""
        spans: list[_Span] = []
        fork = None
        while listing := self._listings.get(number):
            try:
                branch = layout.read_branch(self._target, number)
            except ObjectMissingError as exc:
                if number not in layout.list_branches(self._target):
                    raise self._expired() from exc
                raise
            snapshots = [one for one in listing.snapshots if fork is None or one <= fork]
            spans.insert(0, _Span(branch, listing.ranges, snapshots, listing.ends, fork))
            if branch.fork != branch.start.index:
                break
            number, fork = branch.parent, branch.fork
        return spans

    def _expired(self) -> ExpiredError:
        return ExpiredError(f"{self.name}: objects have expired while they were read; try again")

    def other_branches(self) -> str:
        """Describe which branch is read; return nothing if there is only one."""
        others = ", ".join(str(one) for one in self.numbers if one != self.branch.number)
        return others and (
            f"this is branch {self.branch.number}, opened at {shown(self.branch.time_ms)}. The "
            f"backup also has branch {others}; 'verify' and 'restore' take --branch NUMBER"
        )

    def branch_at(self, index: int) -> layout.Branch:
        """Return the branch that has a position."""
        return [one.branch for one in self._spans if one.branch.start.index <= index][-1]

    def starts(self) -> list[LogId]:
        """Return the snapshots, after the empty state if the first range has not expired."""
        first, indexes = self._spans[0], sorted(self._snapshots)
        if not first.branch.start.index and (1 in first.ranges[:1] or not indexes):
            indexes = sorted({0, *indexes})
        if not indexes:
            number = self.branch.number
            indexes = [index for index, _ in self._listings[number].parts]
            name = layout.manifest_name(number, max(indexes, default=self.branch.start.index))
            text = f"{self.name}: the object {name} is missing, so branch {number} has no snapshot"
            text += ". Its first upload may not have finished"
            if earlier := [one for one in self.numbers if one < number]:
                text += f"; --branch {earlier[-1]} has an earlier state"
            raise ObjectMissingError(text)
        return [LogId(0, index) for index in indexes]

    def _manifest(self, start: LogId) -> layout.Manifest | None:
        if (span := self._snapshots.get(start.index)) is None:
            return None
        return layout.read_manifest(self._target, span.branch.number, start.index)

    def time_at(self, start: LogId) -> int:
        """Return the time of a start, or of the entry after it; 0 if those objects are damaged."""
        with suppress(*DAMAGE):
            if (manifest := self._manifest(start)) and manifest.time_ms:
                return manifest.time_ms
            return next((block.times[0][0] for block in self.blocks(start)), 0)
        return 0

    def snapshot(self, start: LogId) -> PublishedSnapshot | None:
        """Download the snapshot of a start."""
        return self.fetch(start, self._fetched, self.report)

    def fetch(
        self, start: LogId, directory: Path, report: Callable[[int], object]
    ) -> PublishedSnapshot | None:
        """Publish the snapshot of a start in a store; `report` gets the size of each part."""

        def contents(parts: layout.Parts) -> Iterator[bytes]:
            for content in layout.read_parts(self._target, parts):
                report(len(content))
                yield content

        try:
            if (manifest := self._manifest(start)) is None:
                return None
            return _unpack(layout.PartStream(contents(manifest.parts)), directory)
        except (ObjectMissingError, CorruptionError) as exc:
            self._require_retained(start)
            raise SnapshotCorruptionError(str(exc)) from exc

    def blocks(self, start: LogId) -> Iterator[EntryBlock]:
        """Yield the entries after a start."""
        last = start.index
        try:
            for span in self._spans:
                for block in self._blocks_in(span, last):
                    last = block.last_id.index
                    yield block
        except (ObjectMissingError, CorruptionError) as exc:
            self._require_retained(start)
            exc.args = (f"{exc}; the log is sound up to position {last}",)
            raise

    def _blocks_in(self, span: _Span, last: int) -> Iterator[EntryBlock]:
        """Read each range by the name that follows from the previous one, to skip none."""
        # A process that takes over at its exit imports this module, and may not import that one.
        from concurrent.futures import ThreadPoolExecutor

        if last >= span.least_end and (span.fork is not None or not span.ranges):
            return
        number, at = span.branch.number, bisect_right(span.ranges, last + 1) - 1
        first = span.ranges[at] if at >= 0 else last + 1
        ahead: deque[tuple[int, Future[list[EntryBlock]]]] = deque()
        with ThreadPoolExecutor(_READ_AHEAD, "dengine_sm restore") as threads:
            while first <= span.least_end:
                if ahead and ahead[0][0] == first:
                    blocks = ahead.popleft()[1].result()
                else:
                    blocks = layout.read_range(self._target, number, first)
                for block in blocks:
                    stop = None if span.fork is None else max(0, span.fork + 1 - block.first_index)
                    if wanted := block[max(0, last + 1 - block.first_index) : stop]:
                        yield EntryBlock.of(wanted)
                first = blocks[-1].last_id.index + 1
                size_bytes = sum(sum(map(len, block.payloads)) for block in blocks)
                if len(span.ranges) >= _MANY_RANGES and size_bytes < _SMALL_BYTES:
                    at = bisect_left(span.ranges, first)
                    for index in span.ranges[at + len(ahead) : at + _READ_AHEAD]:
                        read = threads.submit(layout.read_range, self._target, number, index)
                        ahead.append((index, read))

    def _require_retained(self, start: LogId) -> None:
        """Raise `ExpiredError` if a start is gone; the writer deletes it before what it needs."""
        span = self._snapshots.get(start.index)
        number = (span or self._spans[0]).branch.number
        name = layout.manifest_name(number, start.index) if span else layout.range_name(number, 1)
        was_listed = bool(span) or 1 in self._spans[0].ranges[:1]
        if was_listed and not self._target.list(name):
            raise self._expired()

    def unfinished(self) -> list[str]:
        """Name the manifests that snapshot parts are waiting for, or have lost."""
        listing, names = self._listings[number := self.branch.number], set()
        for index, part in listing.parts:
            if index not in listing.snapshots:
                with suppress(*DAMAGE):  # a large range has parts too
                    if part in layout.parts_of_range(self._target, number, index):
                        continue
                names.add(layout.manifest_name(number, index))
        return sorted(names)


def _unpack(archive: ByteStream, directory: Path) -> PublishedSnapshot:
    store = SnapshotStore(directory)
    store.open()
    receive_files(archive, written := store.new_directory("restored"))
    metadata = describe(written).metadata
    check_known(metadata.format)
    return store.publish(written, metadata)

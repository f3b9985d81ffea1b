"""Copies the log of a data directory into its branch of a backup.

All of it blocks, and runs in one thread. Nothing here is remembered across a failure: the writer
finds its place again in the target, and compares the last entry there with the local one. That
resolves a create whose answer was lost, and exposes another writer.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import attrs

from dengine_sm._backup import layout
from dengine_sm._backup.catalog import LOST, Catalog
from dengine_sm._backup.layout import Branch, Listing
from dengine_sm._backup.ownership import Decision, Note, Seen, Verdict, decide
from dengine_sm._backup.ranges import Extent, KnownRanges
from dengine_sm._backup.retries import RetryingTarget
from dengine_sm.backup import BackupTarget, ObjectMissingError
from dengine_sm.contract import Entry, LogId
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import ConfigError, CorruptionError, StorageError
from dengine_sm.log._embedded import Tail, first_id, read_sound
from dengine_sm.log.contract import PurgedError

_ENTRY_BYTES = 64
"""About the memory of an entry, apart from its command."""


class OtherWriterError(ConfigError):
    """The backup belongs to another data directory."""

    def __init__(self, target: BackupTarget, reason: str) -> None:
        super().__init__(
            f"{target.name}: {reason}. This directory is not backed up, and has overwritten "
            "nothing. To keep its data, give it an empty target or turn its backup off. Only a "
            "directory made by 'dengine-sm restore --take-over' replaces the writer of a backup"
        )


def taken_over(target: BackupTarget, branch: int) -> OtherWriterError:
    """Return the error of a writer that has found a newer branch."""
    reason = f"a restored directory has taken this backup over, with branch {branch}"
    return OtherWriterError(target, reason)


def survey(target: BackupTarget, note: Note) -> Seen:
    """Return the facts about a target that `decide` needs, apart from those about the local log."""
    with suppress(*LOST):  # the whole of a backup that was never merged is slow to list
        if numbers := layout.list_branches(target, "branches/"):
            newest = layout.read_branch(target, max(numbers))
            if newest.owner == note.owner:
                return Seen(newest=newest)
    if not (listings := layout.list_branches(target)):
        return Seen()
    try:
        newest = Catalog(target, listings).branch(max(listings))
    except ObjectMissingError:
        return Seen(has_objects=True)
    if not (newest.owner or note.may_take_over):
        return Seen(has_objects=True)
    lasts = ((number, found.reach) for number, found in listings.items() if found.reach)
    return Seen(newest=newest, end=max(lasts, default=()))


def enforce(decision: Decision, target: BackupTarget) -> Verdict:
    """Return a verdict that lets the directory write.

    Raises:
        OtherWriterError: it is refused.
        StorageError: it has to wait.
    """
    if decision.verdict is Verdict.REFUSE:
        raise OtherWriterError(target, decision.reason)
    if decision.verdict is Verdict.WAIT:
        raise StorageError(f"{target.name}: {decision.reason}")
    return decision.verdict


@attrs.frozen
class Source:
    """The data directory that a writer copies."""

    log: Path
    """The directory of the log's files."""
    note: Note
    format: str
    """Of the state machine."""
    last_index: int
    new_start: Callable[[], LogId]
    """Returns the position of a new snapshot, or `ZERO` for a new directory."""
    settings: Callable[[], dict[str, Any]] = dict
    """Returns those of a mark."""
    interval_s: float = 0.0
    """How often the writer looks for a fence; 0 unless it hands the backup over."""


class BranchWriter:
    """Appends to one branch. After an error, make another with `open`.

    The writer's mark must exist before each shipment. It is replaced before a range is deleted, so
    a second writer of the branch either collides with a range, or misses its mark.
    """

    def __init__(
        self, target: RetryingTarget, source: Source, branch: Branch, end: LogId, found: Listing
    ) -> None:
        self._target, self.log, self.branch = target, source.log, branch
        self._source = source
        self.end = end.index
        """The index of the last entry in the branch."""
        self.snapshot = max(found.snapshots, default=0)
        """The index of the branch's newest snapshot; 0 if it has none."""
        self._tail = Tail(self.log, end, has_node=True)
        self._ends, self.settled = found.ends, 0
        if self._ends:
            self.settled = min((mark := self._read_mark()).settled, self.end)
            if source.interval_s not in (0, mark.settings.get("interval_s")):
                # A successor waits for as long as the mark tells it to.
                target.delete(layout.end_name(branch.number, self._ends.pop()))
                self.mark()
        else:
            self.mark()
        self.is_closed = False
        """Whether it has created a closing object."""
        self.is_saving = False
        """Whether it has told a successor to wait for a snapshot."""
        # This precedes `confirm`, and a successor creates its fence before it looks for these.
        # So either the successor waits, or this writer sees the fence before its node serves.
        if source.interval_s and (closings := layout.list_closings(target, branch.number)):
            target.delete_many(closings)

    @classmethod
    def open(
        cls, target: RetryingTarget, source: Source, earlier: Branch | None, now_ms: int
    ) -> BranchWriter:
        """Continue the directory's branch, or open a new one.

        Args:
            target: has the backup, or nothing.
            source: is copied.
            earlier: the branch that this process has written; its record may have vanished.
            now_ms: the time of a new branch.

        Raises:
            OtherWriterError: the backup is another directory's, or has other entries.
        """
        log, note = source.log, source.note
        seen = survey(target, note)
        if earlier and _has_vanished(target, earlier, seen.newest):
            seen = Seen(newest=earlier)
        if fenced := _fenced_branch(target, source, seen.newest):
            seen = Seen(newest=fenced)
        newest = seen.newest
        parent, fork = (note.parent, note.fork) if newest else (0, 0)
        if newest and newest.owner == note.owner:
            found = _listing_near(target, newest.number, source.last_index)
            end, seen = _compare_end(target, log, newest, found)
            parent, fork = newest.number, end.index
        if enforce(decide(note, seen, format=source.format), target) is Verdict.CONTINUE:
            assert newest is not None
            if not _has_record(target, newest.number):
                layout.write_branch(target, newest)
            return cls(target, source, newest, end, found)
        if fenced:
            raise taken_over(target, fenced.number + 1)
        if (start := _shared_entry(target, log, parent, fork)) is None:
            start = source.new_start()
            parent, fork = (0, 0) if start.index <= fork else (parent, fork)
        number, backup_id = (newest.number, newest.backup_id) if newest else (0, "")
        facts = backup_id or secrets.token_hex(16), note.owner, source.format, now_ms
        layout.write_branch(target, branch := Branch(number + 1, *facts, start, parent, fork))
        return cls(target, source, branch, start, Listing())

    @property
    def has_start(self) -> bool:
        """Whether the branch continues the empty state or its parent, and needs no snapshot."""
        return not self.branch.start.index or self.branch.continues_parent

    @property
    def is_restorable(self) -> bool:
        """Whether the branch has had a state that its ranges continue."""
        return bool(self.snapshot) or self.has_start

    @property
    def marked(self) -> int:
        """The index of the branch's mark."""
        return self._ends[-1]

    def ship(self, known: KnownRanges) -> Iterator[int]:
        """Copy the new entries of the synced log; yield the last index of each range."""
        blocks: list[EntryBlock] = []
        size_bytes = 0
        for block in self._tail.read():
            if block.first_index != (blocks[-1].last_id.index if blocks else self.end) + 1:
                raise PurgedError(f"{self.log}: an entry before {block.first_index} is missing")
            blocks.append(block)
            size_bytes += sum(map(len, block.payloads)) + _ENTRY_BYTES * len(block)
            if size_bytes >= layout.PART_BYTES:
                yield self._append(blocks, known)
                blocks, size_bytes = [], 0
        if blocks:
            yield self._append(blocks, known)

    def _append(self, blocks: list[EntryBlock], known: KnownRanges) -> int:
        first, number = blocks[0].first_index, self.branch.number
        known.forget(name := layout.range_name(number, first))  # it may have vanished
        content, parts = layout.write_range(self._target, number, blocks)
        self.end = blocks[-1].last_id.index
        known.add(name, Extent(first, self.end, len(content), parts), content)
        return self.end

    def mark(self) -> None:
        """Record where the ranges end; nothing else would show that the newest are missing."""
        if self.end > max(self._ends, default=-1):
            settings, interval_s = self._source.settings(), self._source.interval_s
            settings |= {"interval_s": interval_s} if interval_s else {}
            mark = layout.Mark(self.branch, self.settled, settings)
            layout.write_mark(self._target, self.branch.number, self.end, mark)
            self._ends.append(self.end)

    def close(self, *, offers_snapshot: bool = False) -> None:
        """Tell a successor that the branch has every command that this node acknowledges.

        Args:
            offers_snapshot: makes it wait until `end_saving`, unless a snapshot has them all.
        """
        if offers_snapshot and self.lacks_last_snapshot():
            layout.write_object(self._target, layout.saving_name(self.branch.number, self.end), b"")
            self.is_saving = True
        layout.write_object(self._target, layout.closing_name(self.branch.number, self.end), b"")
        self.is_closed = True

    def lacks_last_snapshot(self) -> bool:
        """Tell whether a restore would replay entries."""
        branch = self.branch
        if self.snapshot < self.end == branch.fork:  # an idle writer may have inherited one
            return not self._target.list(layout.manifest_name(branch.parent, self.end))
        return self.snapshot < self.end

    def end_saving(self) -> None:
        """Let a successor go on, with the snapshot or without it."""
        self._target.delete(layout.saving_name(self.branch.number, self.end))
        self.is_saving = False

    def successor(self) -> Branch | None:
        """Return the branch that another directory has opened; a fence is none."""
        number = self.branch.number + 1
        with suppress(ObjectMissingError):
            while (branch := layout.read_branch(self._target, number)).is_fence:
                number += 1
            return branch
        return None

    def drop_old_marks(self) -> None:
        """Make a second writer of the branch look for its place again."""
        if names := [layout.end_name(self.branch.number, one) for one in self._ends[:-1]]:
            self._target.delete_many(names)
            del self._ends[:-1]

    def _read_mark(self) -> layout.Mark:
        with suppress(CorruptionError):  # its name is enough
            return layout.read_mark(self._target, self.branch.number, self.marked)
        return layout.Mark()

    def require_own(self) -> None:
        """Raise if the mark is gone, or another backup has replaced this one."""
        try:
            branch = self._read_mark().branch
            owner = (branch or layout.read_branch(self._target, self.branch.number)).owner
        except CorruptionError:
            return  # another directory's objects would be sound, and the next mark will be
        except ObjectMissingError:
            numbers = layout.list_branches(self._target, "branches/")  # may tell the cause
            if (newest := max(numbers, default=0)) > self.branch.number:
                raise taken_over(self._target, newest) from None
            raise
        if owner != self.branch.owner:
            raise OtherWriterError(self._target, "the backup of another directory is there now")

    def confirm(self) -> None:
        """Raise unless a restore would still choose this branch."""
        if _has_record(self._target, self.branch.number + 1):
            raise taken_over(self._target, self.branch.number + 1)


def _has_record(target: BackupTarget, number: int) -> bool:
    with suppress(ObjectMissingError):
        target.read(layout.branch_name(number))
        return True
    return False


def _fenced_branch(target: BackupTarget, source: Source, newest: Branch | None) -> Branch | None:
    """Return the directory's branch if only fences follow it, so that it can still hand over."""
    if not (source.interval_s and newest and newest.is_fence):
        return None
    with suppress(*LOST):
        while newest.is_fence:
            newest = layout.read_branch(target, newest.number - 1)
    return newest if newest.owner == source.note.owner else None


def _has_vanished(target: BackupTarget, branch: Branch, newest: Branch | None) -> bool:
    """Tell whether no object names a branch any more, and no other has taken its place."""
    if newest is None:
        return max(layout.list_branches(target), default=0) <= branch.number
    return newest.backup_id == branch.backup_id and newest.number < branch.number


def _listing_near(target: RetryingTarget, number: int, index: int) -> Listing:
    """List the marks and snapshots of a branch, and its ranges from one before an index."""
    prefix, names = f"log/{number:08}/", list[str]()
    for back in (64, 64**2, 64**3, index) if target.can_seek else (index,):
        names = [*target.list_from(prefix, layout.range_name(number, max(0, index - back)))]
        if back >= index or (names and names[0] < layout.range_name(number, index + 1)):
            break
    for kind in "ends", "snapshots":
        names += target.list(f"{kind}/{number:08}/")
    return layout.by_branch(names).get(number, Listing())


def _compare_end(
    target: BackupTarget, log: Path, branch: Branch, found: Listing
) -> tuple[LogId, Seen]:
    """Return where a directory's own branch ends, and whether the local log continues it."""
    end, last, is_broken = branch.start, None, False
    if holding := found.holding(max([0, *found.ranges[-1:], *(one.last for one in found.merged)])):
        try:
            last = layout.read_range(target, branch.number, *holding[0])[-1][-1]
            end = LogId(last.term, last.index)
        except LOST:  # its name stays taken, so a new branch goes on from before it
            end, is_broken = LogId(0, holding[0].first - 1), True
    if (index := max(found.snapshots, default=0)) > end.index and not is_broken:
        with suppress(*LOST):  # the ranges before it have vanished
            end, last = (
                Catalog(target, {branch.number: found}).manifest(branch.number, index).last,
                None,
            )
    local = _entry_at(log, end.index)
    is_same = local == last if last else local is not None and local.term == end.term
    foreign = None if is_same or is_broken or _is_purged(log, end) else end.index
    reach = max(found.reach, *found.ends, 0)
    if reach > max(end.index, first_id(log).index) and _entry_at(log, reach) is None:
        foreign = reach
    has_gap = is_broken or end.index < first_id(log).index
    return end, Seen(newest=branch, foreign_index=foreign, has_gap=has_gap)


def _shared_entry(target: RetryingTarget, log: Path, parent: int, fork: int) -> LogId | None:
    """Return the id of the entry at a fork, if the local log continues the parent from there."""
    if not parent or (first := first_id(log)).index > fork:
        return None
    if (local := _entry_at(log, fork)) is None:
        return first if first.index == fork else None
    found, shared = _listing_near(target, parent, fork), LogId(local.term, fork)
    with suppress(*LOST):
        for one in found.holding(fork)[:1]:
            for block in layout.read_range(target, parent, *one):
                if block.first_index <= fork <= block.last_id.index:
                    return shared if block[fork - block.first_index] == local else None
    return shared  # the check finds out whether the parent still leads there


def _is_purged(log: Path, entry: LogId) -> bool:
    first = first_id(log)
    return entry == first or entry.index < first.index


def _entry_at(log: Path, index: int) -> Entry | None:
    """Return an entry of the local log; None if it was purged, or is not there yet."""
    for block in read_sound(log, index) if index > first_id(log).index else ():
        if block.first_index <= index <= block.last_id.index:
            return block[index - block.first_index]
    return None

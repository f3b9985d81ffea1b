"""Copies the log of a data directory into its branch of a backup.

All calls here block, and run in one thread. Nothing is remembered across a failure: a new writer
asks the target where the branch ends, and compares the last entry there with the local entry. That
shows whether a `create` whose answer was lost has succeeded, and whether another writer exists.

A log range is an object with consecutive log entries. A successor is a node that takes the backup
over. It first creates a fence, an empty branch that asks this writer to stop. The writer answers
with a closing object, which says that all of its commits are uploaded.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any

import attrs

from dengine_sm.backup import BackupTarget, ObjectMissingError
from dengine_sm.contract import Entry, LogId
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import ConfigError, CorruptionError, StorageError
from dengine_sm.log._embedded import Tail, first_id, read_sound
from dengine_sm.log.contract import PurgedError
from dengine_sm.node._backup import earlier_options, layout
from dengine_sm.node._backup.catalog import LOST, Catalog
from dengine_sm.node._backup.layout import Branch, Listing
from dengine_sm.node._backup.ownership import Decision, Note, Seen, Verdict, decide
from dengine_sm.node._backup.ranges import Extent, KnownRanges
from dengine_sm.node._backup.retries import RetryingTarget

_ENTRY_BYTES = 64
"""The approximate memory that a log entry takes, apart from its command."""


class OtherWriterError(ConfigError):
    """The backup belongs to another data directory."""

    def __init__(self, target: BackupTarget, reason: str) -> None:
        super().__init__(
            f"{target.name}: {reason}. This directory is not backed up, and has overwritten "
            "nothing. To keep its data, give it an empty target or turn its backup off. Only a "
            "directory made by 'dengine-sm restore --take-over' replaces the writer of a backup"
        )


def taken_over(target: BackupTarget, branch: int) -> OtherWriterError:
    """Return the error that says that another directory has taken the backup over with `branch`."""
    reason = f"a restored directory has taken this backup over, with branch {branch}"
    return OtherWriterError(target, reason)


def survey(target: BackupTarget, note: Note) -> Seen:
    """Read the facts about a target from which `decide` tells whether a directory may write to it.

    The facts that need a comparison with the local log are left at their defaults.
    """
    # The branch records are tried first, because a backup that was never merged is slow to list in
    # full.
    with suppress(*LOST):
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

    lasts = ((number, listing.reach) for number, listing in listings.items() if listing.reach)
    return Seen(newest=newest, end=max(lasts, default=()))


def enforce(decision: Decision, target: BackupTarget) -> Verdict:
    """Return the verdict of a decision if it lets the data directory write, and else raise.

    Raises:
        OtherWriterError: the directory is refused.
        StorageError: the directory has to wait, and ask the target again.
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
    """The format of the state machine."""
    last_index: int
    new_start: Callable[[], LogId]
    """A function that returns the id of the log entry after which a new branch begins. It takes a
    snapshot, and returns the id of that snapshot's last entry. If nothing was purged, and the data
    directory is new or has no commands, it takes none and returns `LogId.ZERO`.
    """
    settings: Callable[[], dict[str, Any]] = dict
    """Returns the node's settings, which the writer stores in each backup mark."""
    interval_s: float = 0.0
    """The seconds between two polls for a node that wants to take the backup over; 0 if this node
    has no `auto_restore`.
    """
    answer_notes: Callable[[int, int], bytes] | None = None
    """Returns the checksums of the answers to the entries `[first, last]`; None for a built-in
    machine.
    """


class BranchWriter:
    """Appends log entries to one branch of a backup. After an error, `open` a new writer.

    Two writers of one branch, such as a node and a clone of its disk, have to notice each other.
    Normally the second writer fails to create a log range whose name is taken. But merges delete
    ranges. So a writer replaces its backup mark before it deletes a range, and checks before each
    upload that its backup mark still exists.
    """

    def __init__(
        self, target: RetryingTarget, source: Source, branch: Branch, end: LogId, found: Listing
    ) -> None:
        self._target = target
        self.log = source.log
        self.branch = branch
        self._source = source
        self.end = end.index
        """The index of the last entry in the branch."""
        self.snapshot = max(found.snapshots, default=0)
        """The index of the branch's newest snapshot; 0 if it has none."""
        self._tail = Tail(self.log, end, has_node=True)
        self._held_back: list[EntryBlock] = []
        """The entries that the last `ship` has read, and has left for the next."""
        self._ends = found.ends

        self.settled = 0
        if self._ends:
            mark = self._read_mark()
            self.settled = min(mark.settled, self.end)
            has_new_interval = source.interval_s not in (0, mark.settings.get("interval_s"))
            settings = self._settings()
            has_new_options = any(
                settings.get(name) != mark.settings.get(name)
                for name in ("options", earlier_options.SETTING)
            )
            if has_new_interval or has_new_options:
                # The backup mark is rewritten, because its interval tells a successor how long to
                # wait, and a restore takes the options from it.
                target.delete(layout.end_name(branch.number, self._ends.pop()))
                self.mark()
        else:
            self.mark()

        self.is_closed = False
        """Whether this writer has marked the branch as closed. That tells a node that takes the
        backup over that all acknowledged commands are uploaded.
        """
        self.is_saving = False
        """Whether this writer has announced a last snapshot, and has not ended that upload yet. A
        node that takes the backup over waits meanwhile.
        """

        # The closing objects of an earlier run are deleted before `confirm` looks for a fence, and
        # a successor creates its fence before it looks for closing objects. So either the successor
        # waits, or this writer sees the fence before its node serves. A writer that never hands
        # over deletes them too, or a successor would believe that no commit was lost.
        if closings := layout.list_closings(target, branch.number):
            target.delete_many(closings)

    @classmethod
    def open(
        cls, target: RetryingTarget, source: Source, earlier: Branch | None, now_ms: int
    ) -> BranchWriter:
        """Continue the directory's branch, or open a new one.

        Args:
            target: a target that has the backup, or is empty.
            source: the data directory that is backed up.
            earlier: the branch that this process has written; its record may have vanished.
            now_ms: the time of a new branch.

        Raises:
            OtherWriterError: the backup is another directory's, or has other entries.
        """
        log = source.log
        note = source.note
        seen = survey(target, note)
        if earlier and _has_vanished(target, earlier, seen.newest):
            seen = Seen(newest=earlier)
        if fenced := _fenced_branch(target, source, seen.newest):
            seen = Seen(newest=fenced)

        newest = seen.newest
        parent = note.parent if newest else 0
        fork = note.fork if newest else 0
        if newest and newest.owner == note.owner:
            listing = _listing_near(target, newest.number, source.last_index)
            end, seen = _compare_end(target, log, newest, listing)
            parent = newest.number
            fork = end.index

        if enforce(decide(note, seen, format=source.format), target) is Verdict.CONTINUE:
            assert newest is not None
            if not _has_record(target, newest.number):
                layout.write_branch(target, newest)
            return cls(target, source, newest, end, listing)

        if fenced:
            raise taken_over(target, fenced.number + 1)

        if (start := _shared_entry(target, log, parent, fork)) is None:
            start = source.new_start()
            if start.index <= fork:
                parent = 0
                fork = 0

        backup_id = newest.backup_id if newest else ""
        branch = Branch(
            number=newest.number + 1 if newest else 1,
            backup_id=backup_id or secrets.token_hex(16),
            owner=note.owner,
            format=source.format,
            time_ms=now_ms,
            start=start,
            parent=parent,
            fork=fork,
        )
        layout.write_branch(target, branch)
        return cls(target, source, branch, start, Listing())

    @property
    def has_start(self) -> bool:
        """Whether the branch can be restored without a snapshot of its own.

        That is so if it begins at the log's first entry, or continues its parent without a gap.
        """
        return not self.branch.start.index or self.branch.continues_parent

    @property
    def is_restorable(self) -> bool:
        """Whether a restore has a state on which it can replay this branch's entries.

        That state is a snapshot in this branch, the end of the parent branch, or the empty state.
        """
        return bool(self.snapshot) or self.has_start

    @property
    def marked(self) -> int:
        """The log index of the branch's newest backup mark."""
        return self._ends[-1]

    def ship(self, known: KnownRanges, last: int | None = None) -> Iterator[int]:
        """Upload the synced log entries that the branch lacks, as one or more log ranges.

        After each upload, this adds the range to `known`, and yields the range's last log index.
        Entries after the log index `last` are left for a later call.
        """
        blocks: list[EntryBlock] = []
        size_bytes = 0
        for block in self._read_up_to(last):
            if block.first_index != (blocks[-1].last_id.index if blocks else self.end) + 1:
                raise PurgedError(f"{self.log}: an entry before {block.first_index} is missing")
            blocks.append(block)
            size_bytes += sum(map(len, block.payloads)) + _ENTRY_BYTES * len(block)
            if size_bytes >= layout.PART_BYTES:
                yield self._append(blocks, known)
                blocks = []
                size_bytes = 0

        if blocks:
            yield self._append(blocks, known)

    def _read_up_to(self, last: int | None) -> Iterator[EntryBlock]:
        earlier, self._held_back = self._held_back, []
        for block in chain(earlier, self._tail.read()):
            if last is None or block.last_id.index <= last:
                yield block
                continue

            count = max(0, last + 1 - block.first_index)
            self._held_back.append(EntryBlock.of(block[count:]))
            if count:
                yield EntryBlock.of(block[:count])

    def _append(self, blocks: list[EntryBlock], known: KnownRanges) -> int:
        first = blocks[0].first_index
        number = self.branch.number
        name = layout.range_name(number, first)
        # An earlier range of this name may have vanished.
        known.forget(name)
        last = blocks[-1].last_id.index
        notes = self._source.answer_notes(first, last) if self._source.answer_notes else b""
        content, parts = layout.write_range(self._target, number, blocks, notes)
        self.end = last
        known.add(name, Extent(first, self.end, len(content), parts), content)
        return self.end

    def mark(self) -> None:
        """Write a backup mark that records the last log index that was uploaded to the branch.

        Without it, a reader could not notice that the newest log ranges have been lost.
        """
        if self.end > max(self._ends, default=-1):
            mark = layout.Mark(self.branch, self.settled, self._settings())
            layout.write_mark(self._target, self.branch.number, self.end, mark)
            self._ends.append(self.end)

    def _settings(self) -> dict[str, Any]:
        """Return the settings for a backup mark."""
        settings = self._source.settings()
        if interval_s := self._source.interval_s:
            settings["interval_s"] = interval_s
        if periods := earlier_options.read_periods(self.log.parent):
            settings[earlier_options.SETTING] = earlier_options.as_stored(periods)
        return settings

    def close(self, *, offers_snapshot: bool = False) -> None:
        """Tell a successor that the branch has every command that this node acknowledges.

        Args:
            offers_snapshot: makes the successor wait for a last snapshot until `end_saving`, unless
                the backup already has a snapshot with all entries.
        """
        if offers_snapshot and self.lacks_last_snapshot():
            layout.write_object(self._target, layout.saving_name(self.branch.number, self.end), b"")
            self.is_saving = True
        layout.write_object(self._target, layout.closing_name(self.branch.number, self.end), b"")
        self.is_closed = True

    def lacks_last_snapshot(self) -> bool:
        """Tell whether the backup lacks a snapshot at the branch's last entry.

        A restore would then have to replay entries.
        """
        branch = self.branch
        # If this branch has no entries yet, its parent branch may have that snapshot.
        if self.snapshot < self.end == branch.fork:
            return not self._target.list(layout.manifest_name(branch.parent, self.end))
        return self.snapshot < self.end

    def end_saving(self) -> None:
        """Tell the node that takes the backup over to stop waiting for this writer's last snapshot.

        This is called after the snapshot's upload, even if the upload has failed.
        """
        self._target.delete(layout.saving_name(self.branch.number, self.end))
        self.is_saving = False

    def successor(self) -> Branch | None:
        """Return the branch with which another data directory has taken the backup over, or None.

        That directory first creates an empty branch, a fence, to ask this writer to stop. A fence
        does not count.
        """
        number = self.branch.number + 1
        with suppress(ObjectMissingError):
            while (branch := layout.read_branch(self._target, number)).is_fence:
                number += 1
            return branch
        return None

    def drop_old_marks(self) -> None:
        """Delete all backup marks of the branch but the newest.

        A second writer of the branch then finds its backup mark gone, and has to reopen the branch.
        """
        if names := [layout.end_name(self.branch.number, index) for index in self._ends[:-1]]:
            self._target.delete_many(names)
            del self._ends[:-1]

    def _read_mark(self) -> layout.Mark:
        with suppress(CorruptionError):  # a damaged backup mark still has its index in its name
            return layout.read_mark(self._target, self.branch.number, self.marked)
        return layout.Mark()

    def require_own(self) -> None:
        """Check that the branch is still this writer's, by reading the backup mark that it wrote.

        This raises if that backup mark is gone, or names another data directory as the owner.
        """
        try:
            branch = self._read_mark().branch
            owner = (branch or layout.read_branch(self._target, self.branch.number)).owner
        except CorruptionError:
            # A damaged object is no sign of another directory, because that directory would have
            # written an intact object. The next backup mark replaces a damaged backup mark.
            return
        except ObjectMissingError:
            # If there is a newer branch, the backup mark is gone because of a takeover.
            numbers = layout.list_branches(self._target, "branches/")
            if (newest := max(numbers, default=0)) > self.branch.number:
                raise taken_over(self._target, newest) from None
            raise

        if owner != self.branch.owner:
            raise OtherWriterError(self._target, "the backup of another directory is there now")

    def confirm(self) -> None:
        """Raise `OtherWriterError` if a newer branch exists, which a restore would choose."""
        if _has_record(self._target, self.branch.number + 1):
            raise taken_over(self._target, self.branch.number + 1)


def _has_record(target: BackupTarget, number: int) -> bool:
    with suppress(ObjectMissingError):
        target.read(layout.branch_name(number))
        return True
    return False


def _fenced_branch(target: BackupTarget, source: Source, newest: Branch | None) -> Branch | None:
    """Return this directory's branch if another node has begun a takeover but not completed it.

    In that case, all later branches are fences: empty branches that ask the writer to stop. This
    directory can then still upload its last commits. In any other case, and always without
    `auto_restore`, the result is None.
    """
    if not (source.interval_s and newest and newest.is_fence):
        return None
    with suppress(*LOST):
        while newest.is_fence:
            newest = layout.read_branch(target, newest.number - 1)
    return newest if newest.owner == source.note.owner else None


def _has_vanished(target: BackupTarget, branch: Branch, newest: Branch | None) -> bool:
    """Tell whether the object that describes `branch` was lost, while no newer branch exists.

    The writer may then go on with `branch`. `newest` is the newest branch that was found in the
    target, if any.
    """
    if newest is None:
        return max(layout.list_branches(target), default=0) <= branch.number
    return newest.backup_id == branch.backup_id and newest.number < branch.number


def _listing_near(target: RetryingTarget, number: int, index: int) -> Listing:
    """List a branch's backup marks and snapshots, and its log ranges from before `index` on.

    If the target can begin a listing at a name, the ranges long before `index` are left out.
    Otherwise all ranges are listed.
    """
    prefix = f"log/{number:08}/"
    names: list[str] = []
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
    """Compare the end of a data directory's branch in the backup with the directory's local log.

    The result is the id of the branch's last entry, and a `Seen`. The `Seen` says whether the
    branch has an entry that the local log lacks, and whether there is a gap between the two.
    """
    end = branch.start
    last = None
    is_broken = False
    highest_listed = max([0, *found.ranges[-1:], *(merged.last for merged in found.merged)])
    if holding := found.holding(highest_listed):
        try:
            last = layout.read_range(target, branch.number, *holding[0])[-1][-1]
            end = LogId(last.term, last.index)
        except LOST:
            # The name of a damaged range stays taken, so a new branch continues from the entry
            # before that range.
            end = LogId(0, holding[0].first - 1)
            is_broken = True

    if (index := max(found.snapshots, default=0)) > end.index and not is_broken:
        with suppress(*LOST):  # the ranges before this snapshot have vanished
            end = Catalog(target, {branch.number: found}).manifest(branch.number, index).last
            last = None

    local = _entry_at(log, end.index)
    is_same = local == last if last else local is not None and local.term == end.term
    foreign = None if is_same or is_broken or _is_purged(log, end) else end.index
    reach = max(found.reach, *found.ends, 0)
    if reach > max(end.index, first_id(log).index) and _entry_at(log, reach) is None:
        foreign = reach

    has_gap = is_broken or end.index < first_id(log).index
    return end, Seen(newest=branch, foreign_index=foreign, has_gap=has_gap)


def _shared_entry(target: RetryingTarget, log: Path, parent: int, fork: int) -> LogId | None:
    """Check that a new branch can continue the branch `parent` after the log index `fork`.

    If so, return the id of the entry at `fork`. The result is None if the local log does not reach
    back that far, or if its entry there differs from the entry in `parent`.
    """
    if not parent:
        return None

    first = first_id(log)
    if first.index > fork:
        return None
    if (local := _entry_at(log, fork)) is None:
        return first if first.index == fork else None

    listing = _listing_near(target, parent, fork)
    shared = LogId(local.term, fork)
    with suppress(*LOST):
        for log_range in listing.holding(fork)[:1]:
            for block in layout.read_range(target, parent, *log_range):
                if block.first_index <= fork <= block.last_id.index:
                    return shared if block[fork - block.first_index] == local else None

    return shared  # the next check of the backup finds out whether the parent's log is complete


def _is_purged(log: Path, entry: LogId) -> bool:
    first = first_id(log)
    return entry == first or entry.index < first.index


def _entry_at(log: Path, index: int) -> Entry | None:
    """Return an entry of the local log; None if it was purged, or is not there yet."""
    for block in read_sound(log, index) if index > first_id(log).index else ():
        if block.first_index <= index <= block.last_id.index:
            return block[index - block.first_index]
    return None

"""Keeps a branch restorable: uploads its snapshots, checks it, and deletes obsolete objects.

A check lists the backup, and looks for the objects that a restore of the newest state needs. These
are a snapshot, which consists of parts and a manifest that names them, and the log ranges after it.
A log range is an object with consecutive log entries.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain
from typing import Any

import attrs

from dengine_sm.entries import EntryBlock
from dengine_sm.errors import SnapshotError, StorageError
from dengine_sm.log._elapsed import elapsed_after
from dengine_sm.log._embedded import time_at
from dengine_sm.log.contract import PurgedError
from dengine_sm.node._backup import expiry, layout
from dengine_sm.node._backup.catalog import LOST, Catalog, Span
from dengine_sm.node._backup.layout import Manifest, Parts
from dengine_sm.node._backup.merging import Merger
from dengine_sm.node._backup.retries import RetryingTarget
from dengine_sm.node._backup.rounds import Rounds
from dengine_sm.node._backup.writer import BranchWriter, taken_over
from dengine_sm.snapshots import PublishedSnapshot, send_files, verify_archive
from dengine_sm.snapshots._header import BackupHeader, pack_header

SNAPSHOT_AGE_S = 5 * 86400
"""A backup gets a new snapshot when its newest snapshot is this old. So a restore of the newest
state needs no object that is much older, and an object store may safely delete objects after a
week.
"""
_MOST_READS = 256
"""The most log ranges that a check downloads. If it would need more, it asks for a snapshot
instead, which also makes a restore quick.
"""
_MOST_BRANCHES = 64
"""If the newest snapshot is followed by more branches, the backup gets a new snapshot. That keeps a
start with `auto_restore` fast: each such start downloads all of these branches, and adds two.
"""
_MOST_INHERITED = 90
"""If the newest snapshot is followed by more log ranges in earlier branches, the backup gets a new
snapshot. Each start with `auto_restore` downloads all of these ranges, and they are never merged.
"""
_MOST_WATCHED = 50_000

logger = logging.getLogger("dengine_sm.backup")


@attrs.frozen
class Health:
    """The result of checking whether a backup can be restored."""

    loss: str = ""
    """Why the newest state cannot be restored; empty if it can be."""
    wants_snapshot: bool = True
    """Whether a new snapshot is overdue, because the backup has lost objects, would soon lose some,
    or is slow to restore.
    """


class Keeper:
    """Uploads the snapshots of one branch, checks the backup, and deletes obsolete objects.

    It runs in the backup's thread, between the periodic uploads of the log.

    Args:
        target: the backup. It may upload new log entries before it makes a request.
        rounds: uploads the log to the branch.
        writer: the branch's present writer.
        wall: returns seconds since 1970.
    """

    def __init__(
        self,
        target: RetryingTarget,
        rounds: Rounds,
        writer: BranchWriter,
        wall: Callable[[], float],
    ) -> None:
        self._target = target
        self._rounds = rounds
        self._wall = wall
        self.branch = writer.branch
        self._number = writer.branch.number
        self._log = writer.log
        self._writer = writer
        """The branch's writer when `check` last listed the backup. Deletions rely on that listing,
        so they stop if the writer is replaced.
        """
        self._end = writer.end
        """The last log index that `_writer` had uploaded at the time of that listing."""

        self._catalog = Catalog(target, {})
        self.count = 0
        """How many objects the last check has listed."""
        self._records: dict[str, Any] = {}
        self._follows: Sequence[int] = ()
        self._watched: set[str] = set()
        """The names that the last check has listed, apart from those that this node has deleted
        since. The next check warns if any of them has vanished.
        """
        self._merger = Merger(target, self._number, rounds.known, self._delete, writer.settled)

    def upload(self, snapshot: PublishedSnapshot, log_bytes: int) -> None:
        """Upload a snapshot, read it back, and then write its manifest.

        The branch must already have the log up to the snapshot's index.
        """
        target = self._target
        metadata = snapshot.metadata
        count = 0
        last = metadata.last_included
        time_ms = 0
        with suppress(PurgedError, StorageError):  # the log may be purged meanwhile
            time_ms = time_at(self._log, last.index)

        # A manifest cannot have the elapsed time, because 0.15.0 refuses an unknown field there.
        header = BackupHeader(elapsed_ms=elapsed_after(self._log.parent, last))
        archive = chain([pack_header(header)], send_files(snapshot.directory))

        prefix = layout.new_parts_prefix(self._number, last.index)
        for count, content in enumerate(_in_parts(archive), 1):
            layout.write_object(target, layout.part_name(prefix, count - 1), content)

        parts = Parts(prefix, count)
        try:
            if verify_archive(layout.PartStream(layout.read_parts(target, parts))) != metadata:
                raise SnapshotError(f"{target.name}: {prefix} is another snapshot than was sent")
        except (SnapshotError, *LOST):
            target.delete_many(parts.names())
            raise

        listings = layout.list_branches(target, layout.manifest_name(self._number, last.index))
        copy = listings[self._number].copies[last.index][-1] + 1 if listings else 0
        fields = time_ms, int(self._wall() * 1000), snapshot.size_bytes, parts, log_bytes
        manifest = Manifest(last, metadata.format, *fields, self.branch, self._follows)
        self._records.pop(layout.manifest_name(self._number, last.index, copy), None)
        layout.write_manifest(target, self._number, manifest, copy)

    def check(self, writer: BranchWriter, is_hurried: Callable[[], bool]) -> Health:
        """List the backup, and find out whether its newest state can be restored.

        Args:
            writer: the branch's present writer.
            is_hurried: returns True if the node is stopping and cannot wait. The check then ends
                early, and assumes that the remaining log ranges are intact.

        Raises:
            OtherWriterError: the backup has a newer branch.
        """
        self._writer = writer
        self._end = writer.end
        self._merger.settled = writer.settled = min(self._merger.settled, writer.end)

        names = self._target.list("")
        listings = layout.by_branch(names)
        self.count = len(names)
        self._notice_vanished({*names})
        if (newest := max(listings, default=0)) > self._number:
            raise taken_over(self._target, newest)

        own_listing = listings.setdefault(self._number, layout.Listing())
        if not own_listing.has_record:
            layout.write_branch(self._target, self.branch)
            own_listing.has_record = True

        self._records[layout.branch_name(self._number)] = self.branch
        self._catalog = Catalog(self._target, listings, self._records)
        return self._health(
            self._catalog.lineage(self._number, omits_old_branches=True), is_hurried
        )

    def _notice_vanished(self, names: set[str]) -> None:
        """Warn of objects that have vanished since the last check, and prune the caches."""
        if gone := sorted(name for name in self._watched - names if not name.startswith("ends/")):
            text = "%s: %d objects have vanished, such as %s; does a lifecycle rule delete them?"
            logger.warning(text, self._target.name, len(gone), gone[0])
        self._watched = names if len(names) <= _MOST_WATCHED else set()
        self._rounds.known.keep_only(names)
        for name in self._records.keys() - names:
            del self._records[name]

    def _health(self, spans: list[Span], is_hurried: Callable[[], bool]) -> Health:
        """Find out whether the newest state can be restored, and whether a snapshot is overdue.

        `spans` has the branches that a restore would read, oldest first. If a restore would be too
        slow, this asks for a snapshot without checking the log ranges.
        """
        first = spans[0].branch
        fork = spans[0].fork
        self._follows = () if fork is None else (first.number, fork)
        if (index := self._catalog.newest_whole(spans[0])) is not None:
            created_ms = self._catalog.manifest(first.number, index).created_ms
        elif not first.start.index:
            index = 0
            created_ms = first.time_ms
        else:
            return Health("it has no whole snapshot")

        if self._end and self._is_slow_to_read(spans, index):
            return Health()

        is_old = bool(self._end) and self._wall() - created_ms / 1000 > SNAPSHOT_AGE_S
        wants_snapshot = is_old or index < self._writer.snapshot
        known = self._rounds.known
        known_before = len(self._rounds.known.extents)
        for span in spans:
            while index < (self._end if span.fork is None else span.fork):
                if not (last := self._reach(span, index + 1)):
                    name = layout.range_name(span.branch.number, index + 1)
                    return Health(f"the object {name} is missing or damaged")
                if len(known.extents) > known_before and is_hurried():
                    return Health("", wants_snapshot)
                index = last if span.fork is None else min(last, span.fork)

        return Health("", wants_snapshot)

    def _is_slow_to_read(self, spans: list[Span], index: int) -> bool:
        """Tell whether a restore from the snapshot at `index` would download too many objects.

        This counts the branches and the log ranges after that snapshot, by their names alone. Of
        this node's own branch, it counts only the unmerged ranges that are not in the cache of
        known ranges.
        """
        inherited = 0
        for span in spans[:-1]:
            first_indexes = span.listing.ranges + [merged.first for merged in span.listing.merged]
            inherited += sum(index < first <= (span.fork or 0) for first in first_indexes)

        unread = sum(
            layout.range_name(self._number, first) not in self._rounds.known.extents
            for first in spans[-1].listing.ranges
            if first > index
        )
        return (
            self._number - spans[0].branch.number > _MOST_BRANCHES
            or inherited > _MOST_INHERITED
            or inherited + unread > _MOST_READS
        )

    def _reach(self, span: Span, index: int) -> int:
        """Find a log range with the entry at `index`; return its last index, or 0 if there is none.

        Ranges that are damaged or lack a part are skipped. A merged range that is not cached is
        assumed to be intact, and is not downloaded.
        """
        known = self._rounds.known
        number = span.branch.number
        for log_range in span.listing.holding(index):
            if log_range.last and layout.range_name(number, *log_range) not in known.extents:
                return log_range.last
            extent = known.extent(self._target, number, log_range)
            if extent and extent.last >= index and self._catalog.parts.issuperset(extent.parts):
                return extent.last
        return 0

    def delete_leftovers(self) -> None:
        """Delete the objects that abandoned or superseded uploads have left in the backup.

        This goes by the listing of the last `check`.
        """
        self._delete(expiry.orphans(self._catalog, self._number, self._end, self._parts_of_range))
        self._delete_groups(expiry.replaced_copies(self._catalog, self._number))

    def _parts_of_range(self, first: int) -> Sequence[str]:
        name = layout.range_name(self._number, first)
        if extent := self._rounds.known.extents.get(name):
            return extent.parts
        if name not in self._records:
            self._records[name] = layout.parts_of_range(self._target, self._number, first)
        parts: list[str] = self._records[name]
        return parts

    def merge(self) -> Iterator[None]:
        """Return an iterator that merges small log ranges into larger ones, a step for each `next`.

        It merges the ranges that the last `check` has listed.
        """
        return self._merger.merge(self._catalog.listings[self._number], self._end)

    def expire(self, kept_count: expiry.KeptCount) -> bool:
        """Delete the objects that are older than the oldest snapshot to retain.

        The result is False if all history is retained. True does not mean that any object was left
        to delete.
        """
        start = expiry.oldest_retained(self._catalog, self._number, kept_count, self._wall())
        if start:
            self._delete_groups(expiry.before(self._target, self._catalog, *start))
        return start is not None

    def erase_before(self, index: int) -> None:
        """Delete all history before the snapshot at `index` in this branch.

        A merged range that has entries on both sides of the index is rewritten without the older
        entries and the checksums of their answers.
        """
        listing = self._catalog.listings[self._number]
        known = self._rounds.known
        if index not in listing.copies or not self._catalog.is_whole(self._number, index):
            raise StorageError("the newest snapshot is not shipped yet")

        straddling = [
            log_range
            for log_range in listing.holding(index + 1)
            if log_range.last and log_range.first <= index
        ]
        if straddling:
            name = layout.range_name(self._number, *straddling[0])
            whole, _ = layout.read_content(self._target, name)
            blocks = layout.decode_range(whole, straddling[0].first)
            later = [block[max(0, index + 1 - block.first_index) :] for block in blocks]
            rest = layout.Range(index + 1, straddling[0].last)
            notes = layout.notes_in(whole, rest.first)
            content = layout.encode_range(map(EntryBlock.of, filter(None, later)), notes)
            if rest not in listing.merged or not known.extent(self._target, self._number, rest):
                known.create(self._target, self._number, rest, content)
            listing.merged = sorted({*listing.merged, rest} - {*straddling})

        self._delete_groups(expiry.before(self._target, self._catalog, self._number, index))
        self._delete([layout.range_name(self._number, *log_range) for log_range in straddling])

    def _delete_groups(self, groups: Iterable[Sequence[str]]) -> None:
        for names in groups:
            self._delete(names)

    def _delete(self, names: Sequence[str]) -> None:
        """Delete objects that the last check of the backup has listed.

        This raises `OutdatedError` if an upload of the log has failed since that check. The
        recovery from the failure may have uploaded objects of the same names again.
        """
        if names:
            self._writer.settled = self._merger.settled
            self._rounds.fence(self._end)

        for offset in range(0, len(names), self._target.most_deletes):
            if self._rounds.writer is not self._writer:
                raise OutdatedError(f"{self._target.name}: has failed since it was listed")
            batch = names[offset : offset + self._target.most_deletes]
            self._watched.difference_update(batch)
            self._target.delete_many(batch)
            for name in batch:
                self._rounds.known.release(name)


class OutdatedError(StorageError):
    """The last listing of the backup is outdated, so no deletion may rely on it.

    The writer was reopened since, and may have uploaded ranges again or opened a new branch.
    """


def _in_parts(chunks: Iterator[bytes]) -> Iterator[bytes]:
    part = bytearray()
    for chunk in chunks:
        part += chunk
        if len(part) >= layout.PART_BYTES:
            yield bytes(part)
            part.clear()
    if part:
        yield bytes(part)

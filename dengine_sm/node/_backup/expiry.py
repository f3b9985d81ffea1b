"""Decides which objects of a backup are older than its retained history.

A range is an object with consecutive log entries. A snapshot, or a very large range, is stored as
several objects, its parts. A snapshot also has a manifest, which names its parts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import groupby, islice
from operator import itemgetter

from dengine_sm.backup import BackupTarget
from dengine_sm.node._backup import layout
from dengine_sm.node._backup.catalog import LOST, Catalog

KeptCount = Callable[[Iterator[tuple[float, int]]], int]
"""A function that returns how many of a backup's snapshots are retained. It is given one pair for
each snapshot, newest first: the age in seconds, and the bytes of that snapshot plus all newer
snapshots and log entries. `kept_count` in `log/_retention.py` has the rule.
"""


def oldest_retained(
    catalog: Catalog, branch: int, kept_count: KeptCount, now_s: float
) -> tuple[int, int] | None:
    """Return the branch and the index of the oldest snapshot to keep; None to keep all history."""

    def limits() -> Iterator[tuple[float, int]]:
        """Yield the age and the cumulative size of each snapshot, as `KeptCount` describes."""
        size_bytes = 0
        for start in _snapshots_behind(catalog, branch):
            manifest = catalog.manifest(*start)
            size_bytes += manifest.size_bytes
            yield now_s - manifest.created_ms / 1000, size_bytes
            size_bytes += manifest.log_bytes
        yield 0, size_bytes  # stands for the log before the oldest snapshot

    return next(islice(_snapshots_behind(catalog, branch), kept_count(limits()) - 1, None), None)


def _snapshots_behind(catalog: Catalog, newest: int) -> Iterator[tuple[int, int]]:
    """Yield `(branch, log index)` for each complete snapshot up to the branch `newest`.

    The newest snapshot comes first.

    Snapshots of a history that was abandoned by a restore to an earlier point are left out.
    """
    parent = newest
    fork = None
    for number in reversed(catalog.listings):
        if number > parent:
            continue

        follows: Sequence[int] = ()
        for index in reversed(catalog.listings[number].snapshots):
            is_in_history = number < parent or fork is None or index <= fork
            if is_in_history and catalog.is_whole(number, index):
                yield number, index
                follows = catalog.manifest(number, index).follows or follows

        if follows:
            parent, fork = follows
            continue

        parent = number - 1
        fork = None
        with suppress(*LOST):
            branch = catalog.branch(number)
            if branch.parent:
                parent = branch.parent
                fork = branch.fork


def before(target: BackupTarget, catalog: Catalog, branch: int, index: int) -> list[list[str]]:
    """Return the names of the objects that the snapshot at `index` makes obsolete, in groups.

    The caller deletes the groups in order, beginning with the manifests. An interrupted deletion
    then leaves no snapshot in the backup whose later log entries are missing.
    """
    manifests: list[str] = []
    first_ranges: list[str] = []
    ranges_and_parts: list[str] = []
    records: list[str] = []

    for number, listing in catalog.listings.items():
        if number > branch:
            break

        snapshots = listing.snapshots
        parts = listing.parts
        ranges = sorted([*map(layout.Range, listing.ranges), *listing.merged])
        if number == branch:
            snapshots = [snapshot for snapshot in snapshots if snapshot < index]
            # The range with the entry after the snapshot stays, and so does the branch's last
            # range.
            kept_from = max(
                (log_range.first for log_range in ranges if log_range.first <= index + 1), default=0
            )
            ranges = [
                log_range
                for log_range in ranges
                if 0 < log_range.last <= index
                or (not log_range.last and log_range.first < kept_from)
            ]
            parts = [part for part in parts if part[0] < index]
            if kept_from in listing.ranges and any(
                part_index == kept_from for part_index, _ in parts
            ):
                with suppress(*LOST):  # some of these parts may belong to a large range that stays
                    needed = layout.parts_of_range(target, branch, kept_from)
                    parts = [part for part in parts if part[1] not in needed]

        for snapshot in snapshots:
            manifests += [
                layout.manifest_name(number, snapshot, copy) for copy in listing.copies[snapshot]
            ]

        first_ranges += [
            layout.range_name(number, *log_range) for log_range in ranges if log_range.first == 1
        ]
        ranges_and_parts += [
            layout.range_name(number, *log_range) for log_range in ranges if log_range.first > 1
        ]
        ranges_and_parts += [name for _, name in parts]
        if number < branch:
            records += [layout.end_name(number, end) for end in listing.ends]
            # A writer that was killed may have left its `-saving` object.
            records += [layout.saving_name(number, closing) for closing in listing.closings]
            records += [layout.closing_name(number, closing) for closing in listing.closings]
            records.append(layout.branch_name(number))

    return [manifests, first_ranges, ranges_and_parts, records]


def orphans(
    catalog: Catalog, branch: int, end: int, parts_of_range: Callable[[int], Sequence[str]]
) -> list[str]:
    """Return the names of the parts that abandoned uploads have left in a branch.

    No upload may be under way in that branch, because its parts would look abandoned too.
    """
    listing = catalog.listings[branch]
    names: list[str] = []
    for index, group in groupby(listing.parts, itemgetter(0)):
        parts = {name for _, name in group}
        copies = listing.copies.get(index, [])
        # Parts after the branch's last uploaded index, `end`, are kept. The request that creates
        # their range may have seemed to fail, and yet take effect later.
        if index <= end and len({name.rpartition("/")[0] for name in parts}) > len(copies):
            with suppress(*LOST):  # with a lost manifest or range, any part may be needed
                for copy in copies:
                    parts -= {*catalog.manifest(branch, index, copy).parts.names()}
                names += sorted(
                    parts - {*(parts_of_range(index) if index in listing.ranges else ())}
                )

    return names


def replaced_copies(catalog: Catalog, branch: int) -> Iterator[list[str]]:
    """Yield the objects of superseded uploads of snapshots, in groups to delete in order.

    An upload is superseded if the latest upload of the same snapshot is complete.
    """
    for index, copies in catalog.listings[branch].copies.items():
        for copy in copies[:-1] if copies[1:] and catalog.is_whole(branch, index) else ():
            parts = []
            with suppress(*LOST):
                parts = catalog.manifest(branch, index, copy).parts.names()
            yield [layout.manifest_name(branch, index, copy)]
            yield parts

"""Decides which objects of a backup are older than its retained history."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import groupby, islice
from operator import itemgetter

from dengine_sm._backup import layout
from dengine_sm._backup.catalog import LOST, Catalog
from dengine_sm.backup import BackupTarget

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
        size_bytes = 0
        for start in _snapshots_behind(catalog, branch):
            manifest = catalog.manifest(*start)
            size_bytes += manifest.size_bytes
            yield now_s - manifest.created_ms / 1000, size_bytes
            size_bytes += manifest.log_bytes
        yield 0, size_bytes  # stands for the log before the oldest snapshot

    return next(islice(_snapshots_behind(catalog, branch), kept_count(limits()) - 1, None), None)


def _snapshots_behind(catalog: Catalog, newest: int) -> Iterator[tuple[int, int]]:
    """Yield the branch and the index of each complete snapshot up to a branch, newest first.

    Snapshots of a history that was abandoned by a restore to an earlier point are left out.
    """
    parent = newest
    fork = None
    for number in reversed(catalog.listings):
        if number > parent:
            continue

        follows: Sequence[int] = ()
        for index in reversed(catalog.listings[number].snapshots):
            counts = number < parent or fork is None or index <= fork
            if counts and catalog.is_whole(number, index):
                yield number, index
                follows = catalog.manifest(number, index).follows or follows

        if follows:
            parent, fork = follows
            continue

        parent = number - 1
        fork = None
        with suppress(*LOST):
            if (branch := catalog.branch(number)).parent:
                parent, fork = branch.parent, branch.fork


def before(target: BackupTarget, catalog: Catalog, branch: int, index: int) -> list[list[str]]:
    """Return the names of the objects that the snapshot at `index` makes obsolete, in groups.

    The caller deletes the groups in order, beginning with the manifests. An interrupted deletion
    then leaves no snapshot in the backup whose later log entries are missing.
    """
    manifests, firsts, later, records = groups = [list[str]() for _ in range(4)]
    for number, found in catalog.listings.items():
        if number > branch:
            break

        snapshots = found.snapshots
        parts = found.parts
        ranges = sorted([*map(layout.Range, found.ranges), *found.merged])
        if number == branch:
            snapshots = [one for one in snapshots if one < index]
            # The range with the entry after the snapshot stays, and so does the branch's last
            # range.
            begun = max((one.first for one in ranges if one.first <= index + 1), default=0)
            ranges = [
                one
                for one in ranges
                if 0 < one.last <= index or (not one.last and one.first < begun)
            ]
            parts = [one for one in parts if one[0] < index]
            if begun in found.ranges and any(at == begun for at, _ in parts):
                with suppress(*LOST):  # some of these parts may belong to a large range that stays
                    own = layout.parts_of_range(target, branch, begun)
                    parts = [one for one in parts if one[1] not in own]

        for at in snapshots:
            manifests += [layout.manifest_name(number, at, copy) for copy in found.copies[at]]

        firsts += [layout.range_name(number, *one) for one in ranges if one.first == 1]
        later += [layout.range_name(number, *one) for one in ranges if one.first > 1]
        later += [name for _, name in parts]
        if number < branch:
            records += [layout.end_name(number, one) for one in found.ends]
            # A writer that was killed may have left its `-saving` object.
            records += [layout.saving_name(number, one) for one in found.closings]
            records += [layout.closing_name(number, one) for one in found.closings]
            records.append(layout.branch_name(number))

    return groups


def orphans(
    catalog: Catalog, branch: int, end: int, parts_of_range: Callable[[int], Sequence[str]]
) -> list[str]:
    """Return the names of the parts that abandoned uploads have left in a branch.

    No upload may be under way in that branch, because its parts would look abandoned too.
    """
    listing = catalog.listings[branch]
    names = list[str]()
    for index, group in groupby(listing.parts, itemgetter(0)):
        parts = {name for _, name in group}
        copies = listing.copies.get(index, [])
        # Parts after `end` are kept, because the request that creates their range may have seemed
        # to fail, and still arrive.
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

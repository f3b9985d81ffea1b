"""What one listing of a backup shows: its branches, their ancestry, and their snapshots.

The writer checks its backup with the same rules by which a reader restores it.

The record of a branch is the object that describes it. A snapshot is stored as several objects, its
parts, and a manifest that names them. A snapshot is whole if none of these objects is missing, and
the manifest is undamaged.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, TypeVar

import attrs

from dengine_sm.backup import BackupTarget, ObjectMissingError
from dengine_sm.errors import CorruptionError
from dengine_sm.node._backup import layout
from dengine_sm.node._backup.layout import Branch, Listing, Manifest

T = TypeVar("T")

LOST = (ObjectMissingError, CorruptionError)
"""The errors of an object that is missing or damaged."""


@attrs.define
class Span:
    """One branch of a backup, up to the log index at which the next branch continues it.

    A history is a list of spans. For example, if branch 2 was restored from index 100 of branch 1,
    its history is branch 1 up to index 100, and then all of branch 2.
    """

    branch: Branch
    listing: Listing
    fork: int | None
    """The log index at which the next branch of the history takes over from this branch, whose
    later entries are ignored. It is None if this branch is the last one in the history.
    """

    @property
    def snapshots(self) -> list[int]:
        """The log indexes of the branch's snapshots, without the snapshots after `fork`."""
        return [
            index for index in self.listing.snapshots if self.fork is None or index <= self.fork
        ]

    @property
    def least_end(self) -> int:
        """The log index that the span is known to reach.

        If a reader cannot find all entries up to this index, the backup has lost objects.
        """
        if self.fork is not None:
            return self.fork
        return max(self.branch.start.index, self.listing.reach, *self.listing.ends)


class Catalog:
    """Reads the branch records and snapshot manifests of a listed backup on demand, each once.

    Args:
        target: the backup.
        listings: all objects of the backup, by branch number.
        known: the objects that earlier catalogs have read, by name; this catalog adds to it.
    """

    def __init__(
        self,
        target: BackupTarget,
        listings: dict[int, Listing],
        known: dict[str, Any] | None = None,
    ) -> None:
        self._target = target
        self.listings = listings
        self._known = {} if known is None else known
        self.damaged: dict[str, str] = {}
        """Maps the name of each damaged branch record or snapshot to its error message. It has only
        the damage that a reader has worked around with an intact copy, so that `verify` can still
        report it.
        """

    def _once(self, name: str, read: Callable[..., T], *arguments: int) -> T:
        if name not in self._known:
            self._known[name] = read(self._target, *arguments)
        record: T = self._known[name]
        return record

    def manifest(self, number: int, index: int, copy: int | None = None) -> Manifest:
        """Return the manifest of a listed snapshot; by default, that of its latest upload."""
        key = number, index, self.listings[number].copies[index][-1] if copy is None else copy
        return self._once(layout.manifest_name(*key), layout.read_manifest, *key)

    def branch(self, number: int) -> Branch:
        """Return the record that describes a branch, or a copy if it is missing or damaged.

        Each backup mark and each snapshot's manifest holds a copy, except in the old format
        `backup/1`. In that format, the record is rebuilt from the branch's oldest readable
        manifest, and has no owner.
        """
        listing = self.listings[number]
        name = layout.branch_name(number)
        error: Exception = ObjectMissingError(f"{self._target.name}: the object {name} is missing")
        try:
            if listing.has_record:
                return self._once(name, layout.read_branch, number)
        except LOST as exc:
            error = exc

        if isinstance(error, CorruptionError):
            self.damaged[name] = str(error)

        oldest = None
        for holder in self._repetitions(number):
            if holder.branch:
                return holder.branch
            oldest = holder if isinstance(holder, Manifest) else oldest

        if oldest is None:
            raise error
        return Branch(number, "", "", oldest.format, oldest.created_ms, oldest.last)

    def _repetitions(self, number: int) -> Iterator[layout.Mark | Manifest]:
        """Yield the readable objects that may hold a copy of a branch's record.

        These are the newest backup mark, and then the manifests, newest first.
        """
        listing = self.listings[number]
        reads: list[Callable[[], layout.Mark | Manifest]] = [
            partial(self._once, layout.end_name(number, index), layout.read_mark, number, index)
            for index in listing.ends[-1:]
        ]
        reads += [partial(self.manifest, number, index) for index in reversed(listing.snapshots)]
        for read in reads:
            with suppress(*LOST):
                yield read()

    def lineage(self, number: int, *, omits_old_branches: bool = False) -> list[Span]:
        """Return a branch and the earlier branches whose log it continues, oldest first.

        The list reaches back until there is a gap in the log, or a parent branch is deleted or
        unreadable.

        With `omits_old_branches`, the list reaches back no further than the branch that has the
        newest whole snapshot.
        """
        branch = self.branch(number)
        spans = [Span(branch, self.listings[number], None)]
        with suppress(*LOST):
            while branch.continues_parent and branch.parent in self.listings:
                if omits_old_branches and self.newest_whole(spans[0]) is not None:
                    break
                fork = branch.fork
                branch = self.branch(branch.parent)
                spans.insert(0, Span(branch, self.listings[branch.number], fork))
        return spans

    def newest_whole(self, span: Span) -> int | None:
        """Return the log index of a span's newest snapshot that has all of its parts, or None."""
        number = span.branch.number
        return next(
            (index for index in reversed(span.snapshots) if self.is_whole(number, index)), None
        )

    @cached_property
    def parts(self) -> set[str]:
        """The names of all listed objects that are parts of a snapshot or of a large range."""
        return {name for listing in self.listings.values() for _, name in listing.parts}

    def missing_parts(self, number: int, index: int) -> list[str]:
        """Return the names of a snapshot's parts that are missing from the backup's listing."""
        names = self.manifest(number, index).parts.names()
        return [name for name in names if name not in self.parts]

    def is_whole(self, number: int, index: int) -> bool:
        """Tell whether a snapshot in the backup has an undamaged manifest and all of its parts."""
        with suppress(*LOST):
            return not self.missing_parts(number, index)
        return False

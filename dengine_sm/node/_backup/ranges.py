"""Caches what a writer knows of the log ranges in its backup, so that it seldom downloads any.

A log range is an object that holds consecutive log entries. Its extent is its first and last log
index and its size. Small ranges are later merged into larger ones.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from contextlib import suppress
from typing import NamedTuple

from dengine_sm.backup import BackupTarget, ObjectExistsError
from dengine_sm.node._backup import layout
from dengine_sm.node._backup.catalog import LOST

LARGE_BYTES = 1 << 20
"""A log range that was uploaded with at least this size is never merged with others."""
_KEPT_BYTES = 8 << 20


class Extent(NamedTuple):
    """What this process knows about one intact log range in the backup.

    It has the range's first and last log index and its size. If the range is too large for one
    object, `parts` names the objects that hold it.
    """

    first: int
    last: int
    size_bytes: int
    parts: Sequence[str] = ()


class KnownRanges:
    """Caches the extents of a backup's log ranges, and the contents of some that will be merged."""

    def __init__(self) -> None:
        self.extents: dict[str, Extent | None] = {}
        """The extent of each known range by name; None if it is damaged or has a missing part."""
        self._contents: dict[str, bytes] = {}
        self._kept_bytes = 0

    def add(self, name: str, extent: Extent, content: bytes) -> None:
        """Remember the log indexes and the size of a log range.

        If the range may be merged later and the cache has room, its content is cached too, so that
        the merge need not download it.
        """
        self.release(name)
        self.extents[name] = extent
        is_merged_later = extent.size_bytes < LARGE_BYTES or "-" in name
        if is_merged_later and self._kept_bytes + len(content) <= _KEPT_BYTES:
            self._contents[name] = content
            self._kept_bytes += len(content)

    def release(self, name: str) -> None:
        """Drop the cached content of a range, but keep its extent."""
        self._kept_bytes -= len(self._contents.pop(name, b""))

    def forget(self, name: str) -> None:
        """Drop both the extent and the cached content of a range."""
        self.release(name)
        self.extents.pop(name, None)

    def keep_only(self, names: Container[str]) -> None:
        """Forget every range whose name is not in `names`."""
        for name in [cached for cached in self.extents if cached not in names]:
            self.forget(name)

    def extent(self, target: BackupTarget, branch: int, one: layout.Range) -> Extent | None:
        """Return the log indexes and the size of the range `one`; None if it is missing or damaged.

        The range is downloaded unless the result is cached.
        """
        if (name := layout.range_name(branch, *one)) not in self.extents:
            try:
                content, parts = layout.read_content(target, name)
            except LOST:
                self.extents[name] = None
            else:
                last = one.first + layout.count_entries(content) - 1
                self.add(name, Extent(one.first, last, len(content), parts), content)
        return self.extents[name]

    def content(self, target: BackupTarget, name: str) -> bytes:
        """Return the content of a range from the cache, or else download it."""
        try:
            return self._contents.get(name) or layout.read_content(target, name)[0]
        except LOST:
            self.extents[name] = None
            raise

    def create(self, target: BackupTarget, branch: int, one: layout.Range, content: bytes) -> None:
        """Upload a log range that was merged from smaller ranges, and verify it by reading it back.

        Only after that may the caller delete the smaller ranges.
        """
        name = layout.range_name(branch, *one)
        try:
            # If an object of this name exists, it has the same entries, unless it is damaged. The
            # read below detects damage.
            with suppress(ObjectExistsError):
                layout.write_object(target, name, content, layout.head_of_range(content))
            layout.read_object(target, name)
        except LOST:
            self.forget(name)
            target.delete(name)
            raise

        self.add(name, Extent(one.first, one.last, len(content)), content)

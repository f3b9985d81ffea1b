"""What a writer knows of the ranges in its backup, so that it seldom reads one."""

from __future__ import annotations

from collections.abc import Container, Sequence
from contextlib import suppress
from typing import NamedTuple

from dengine_sm._backup import layout
from dengine_sm._backup.catalog import LOST
from dengine_sm.backup import BackupTarget, ObjectExistsError

LARGE_BYTES = 1 << 20
"""A shipment of this size is not merged."""
_KEPT_BYTES = 8 << 20


class Extent(NamedTuple):
    """The facts about a range that this process has shipped, or has read and verified."""

    first: int
    last: int
    size_bytes: int
    parts: Sequence[str] = ()


class KnownRanges:
    """Has the extent of each range by its name, and the content of some that will be merged."""

    def __init__(self) -> None:
        self.extents: dict[str, Extent | None] = {}
        """None for a range that is damaged, or has a missing part."""
        self._contents: dict[str, bytes] = {}
        self._kept_bytes = 0

    def add(self, name: str, extent: Extent, content: bytes) -> None:
        """Note a range."""
        self.release(name)
        self.extents[name] = extent
        is_merged_later = extent.size_bytes < LARGE_BYTES or "-" in name
        if is_merged_later and self._kept_bytes + len(content) <= _KEPT_BYTES:
            self._contents[name] = content
            self._kept_bytes += len(content)

    def release(self, name: str) -> None:
        """Drop the content of a range."""
        self._kept_bytes -= len(self._contents.pop(name, b""))

    def forget(self, name: str) -> None:
        """Drop all about a range."""
        self.release(name)
        self.extents.pop(name, None)

    def keep_only(self, names: Container[str]) -> None:
        """Forget all other ranges."""
        for name in [one for one in self.extents if one not in names]:
            self.forget(name)

    def extent(self, target: BackupTarget, branch: int, one: layout.Range) -> Extent | None:
        """Return the extent of a range, which may have to be read; None if it is lost."""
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
        """Return the content of a range, which may have to be read."""
        try:
            return self._contents.get(name) or layout.read_content(target, name)[0]
        except LOST:
            self.extents[name] = None
            raise

    def create(self, target: BackupTarget, branch: int, one: layout.Range, content: bytes) -> None:
        """Create a merged range, and verify it, so that it may replace others."""
        name = layout.range_name(branch, *one)
        try:
            with suppress(ObjectExistsError):  # with the same entries, or damaged
                layout.write_object(target, name, content)
            layout.read_object(target, name)
        except LOST:
            self.forget(name)
            target.delete(name)
            raise
        self.add(name, Extent(one.first, one.last, len(content)), content)

"""Merges small log ranges, so that the number of objects depends only on the size of the log.

A log range is an object of a backup that holds consecutive log entries.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from dengine_sm.backup import BackupTarget
from dengine_sm.node._backup import layout
from dengine_sm.node._backup.layout import PART_BYTES, Range
from dengine_sm.node._backup.ranges import LARGE_BYTES, Extent, KnownRanges

LEAST_SHIPMENTS = 32
"""The fewest new log ranges that are merged. Fewer are not worth the requests of a merge."""


class Merger:
    """Joins a branch's many small log ranges into a few objects of up to `PART_BYTES` each.

    A full object is never merged again. A smaller merged object is merged again only once the
    ranges after it add up to at least its size. So each byte is copied only a few times, and only a
    few small objects remain.

    Args:
        target: the backup.
        branch: the number of the writer's own branch.
        known: the writer's cache of the sizes and contents of the ranges in that branch.
        delete: deletes objects.
        settled: the log index up to which the ranges are not merged again.
    """

    def __init__(
        self,
        target: BackupTarget,
        branch: int,
        known: KnownRanges,
        delete: Callable[[Sequence[str]], None],
        settled: int,
    ) -> None:
        self._target = target
        self._branch = branch
        self._known = known
        self._delete = delete
        self.settled = settled

    def merge(self, listing: layout.Listing, end: int) -> Iterator[None]:
        """Merge the listed ranges, apart from the last range, which ends at the index `end`.

        This yields before it downloads a range and after each full object, so that the caller can
        upload new log entries in between.
        """
        shipped = [Range(first) for first in listing.ranges if self.settled < first <= end][:-1]
        listed = shipped + [merged for merged in listing.merged if self.settled < merged.first]
        group: dict[Range, Extent] = {}
        covered: list[Range] = []
        size_bytes = reach = 0

        for log_range in sorted(listed, key=lambda candidate: (candidate.first, -candidate.last)):
            if self._name(log_range) not in self._known.extents:
                yield
            if (extent := self._known.extent(self._target, self._branch, log_range)) is None:
                continue

            if extent.last <= reach and self._is_covered(extent, group):
                # An interrupted merge has copied this range into a merged range, but has not
                # deleted it.
                covered.append(log_range)
                continue

            is_large = not log_range.last and extent.size_bytes >= LARGE_BYTES
            size_bytes += PART_BYTES if is_large else extent.size_bytes
            if group and (extent.first != reach + 1 or size_bytes > PART_BYTES):
                self._known.release(self._replace(group, covered))
                self.settled = reach
                group = {}
                covered = []
                size_bytes = PART_BYTES if is_large else extent.size_bytes
                yield

            group[log_range] = extent
            reach = extent.last

        self._replace(_youngest(group), covered)

    def _name(self, one: Range) -> str:
        return layout.range_name(self._branch, *one)

    @staticmethod
    def _is_covered(extent: Extent, group: dict[Range, Extent]) -> bool:
        return any(member.first <= extent.first and extent.last <= member.last for member in group)

    def _replace(self, group: dict[Range, Extent], covered: list[Range]) -> str:
        """Merge a group of ranges into one range, and return the name of that range.

        The ranges of `group` are then deleted. So are the `covered` ranges, which an interrupted
        earlier merge has copied but not deleted.
        """
        names = [*map(self._name, group)]
        extents = [*group.values()]
        kept = names[0] if names else ""
        replaced = [*map(self._name, covered)]

        if len(names) > 1:
            content = layout.join_ranges(
                self._known.content(self._target, source) for source in names
            )
            merged = Range(extents[0].first, extents[-1].last)
            for name in names:
                self._known.release(name)
            self._known.create(self._target, self._branch, merged, content)
            kept = self._name(merged)
            replaced = replaced + names

        self._delete(replaced)
        return kept


def _youngest(group: dict[Range, Extent]) -> dict[Range, Extent]:
    """Choose which of some consecutive log ranges to merge now, although they fill no object.

    The result has all ranges from the first one that was never merged. It also has the ranges
    before that, going back until one is larger than all chosen ranges together. It is empty if
    fewer than `LEAST_SHIPMENTS` ranges were never merged.
    """
    shipped = [log_range for log_range in group if not log_range.last]
    if len(shipped) < LEAST_SHIPMENTS:
        return {}

    items = [*group.items()]
    size_bytes = 0
    start = len(items)
    while start and (
        items[start - 1][0] >= shipped[0] or items[start - 1][1].size_bytes <= size_bytes
    ):
        start -= 1
        size_bytes += items[start][1].size_bytes
    return dict(items[start:])

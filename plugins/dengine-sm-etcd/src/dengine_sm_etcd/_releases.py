"""Tells from a member's version which known faults of etcd it has."""

from __future__ import annotations

import re
from collections.abc import Mapping

_FRESH_READS_FROM = {4: 42, 5: 28, 6: 9}
_SAFE_DEFRAGMENTATION_FROM = {4: 38, 5: 23, 6: 5}
"""Each table has, by minor release, the first patch with the fix. Later minor releases have it."""


def has_fresh_reads(version: str) -> bool:
    """Tell whether a release gives no stale linearizable read after a member was paused."""
    return _has_fix(version, _FRESH_READS_FROM)


def defragments_safely(version: str) -> bool:
    """Tell whether a release keeps its data whole if it gets a snapshot while it defragments."""
    return _has_fix(version, _SAFE_DEFRAGMENTATION_FROM)


def _has_fix(version: str, first_patches: Mapping[int, int]) -> bool:
    numbers = re.match(r"3\.(\d+)\.(\d+)", version)
    if numbers is None:
        return False

    minor, patch = int(numbers[1]), int(numbers[2])
    if minor in first_patches:
        return patch >= first_patches[minor]
    return minor > max(first_patches)

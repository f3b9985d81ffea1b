"""Tells without reading them whether files have been written since they were verified."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import TypeAlias

Stamp: TypeAlias = frozenset[tuple[object, ...]]

_COARSEST_NS = 2 * 10**9
"""The resolution of the file times of FAT."""


def new_stamp(paths: list[Path]) -> Stamp | None:
    """Return what `stamp_of` returns until a file changes; None if a change could go unseen."""
    with suppress(OSError):
        for path in paths:
            if (found := path.lstat()).st_nlink != 1:  # such as a database that is still mapped
                return None
            # Otherwise a write in the same tick of the clock would leave the times as they are.
            os.utime(path, ns=(found.st_atime_ns, found.st_mtime_ns - _COARSEST_NS))
        return stamp_of(paths)
    return None


def stamp_of(paths: Iterable[Path]) -> Stamp:
    """Return the names, identities, sizes and times of files; moving their folder changes none."""
    found = ((path.name, path.lstat()) for path in paths)
    return frozenset(
        (name, one.st_ino, one.st_size, one.st_mtime_ns, one.st_ctime_ns) for name, one in found
    )

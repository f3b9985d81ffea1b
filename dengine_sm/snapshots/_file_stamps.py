"""Tells from the metadata of files whether they have been written since they were verified."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import TypeAlias

Stamp: TypeAlias = frozenset[tuple[object, ...]]

_COARSEST_NS = 2 * 10**9
"""The coarsest resolution of modification times on any file system, which is that of FAT."""


def new_stamp(paths: list[Path]) -> Stamp | None:
    """Record the metadata of files, so that a later write can be noticed without reading them.

    `stamp_of` returns an equal value until a file changes. This function first sets the
    modification times back, so that even an immediate write changes them. The result is None if a
    write could go unnoticed, as for a file with a second hard link.
    """
    with suppress(OSError):
        for path in paths:
            # A file with a second hard link may be written unnoticed, for example by a database
            # that still has the file mapped into memory.
            if (stat := path.lstat()).st_nlink != 1:
                return None
            # The modification time is set back. Otherwise, a write in the same tick of the file
            # system's clock would leave that time unchanged.
            os.utime(path, ns=(stat.st_atime_ns, stat.st_mtime_ns - _COARSEST_NS))
        return stamp_of(paths)
    return None


def stamp_of(paths: Iterable[Path]) -> Stamp:
    """Return the names, inodes, sizes and times of files, to compare with an earlier result.

    The result changes when a file is written, but not when the files' folder is moved.
    """
    stats = ((path.name, path.lstat()) for path in paths)
    return frozenset(
        (name, stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns)
        for name, stat in stats
    )

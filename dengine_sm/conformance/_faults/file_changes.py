"""Tells how a call has changed a plugin's files, which reveals a compaction or a rollover.

A *rollover* is the start of a new file, such as the next segment of a journal.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path

Files = dict[str, tuple[int, int, int]]
"""The inode, the size and the modification time of each file, by its path."""
Effect = frozenset[tuple[str, str]]
"""What a call does to the files, as pairs such as ("deletes", "journal.*").

Each number in a file's name is replaced by `*`, so that a repeated step has an equal effect.
"""

_NUMBER = re.compile(r"[0-9a-f-]*[0-9][0-9a-f-]*")
_LOSSES = {"deletes", "replaces", "shortens"}
_MOST_SHOWN = 4


def files_in(directory: Path | str) -> Files:
    """Return the present state of the files below a directory."""
    files: Files = {}
    with suppress(OSError):  # another thread has removed a file
        for entry in [*os.scandir(directory)]:
            stat = entry.stat(follow_symlinks=False)
            as_file = {entry.path: (stat.st_ino, stat.st_size, stat.st_mtime_ns)}
            files |= files_in(entry.path) if entry.is_dir(follow_symlinks=False) else as_file
    return files


def effect_on(before: Files, after: Files) -> Effect:
    """Return which files were created, written, shortened, replaced or deleted, by their names.

    `before` and `after` are results of `files_in`.
    """

    def change(path: str) -> str:
        if path not in before:
            return "creates"
        if path not in after:
            return "deletes"

        old_inode, old_size, _ = before[path]
        new_inode, new_size, _ = after[path]
        if old_inode != new_inode:
            return "replaces"
        return "shortens" if new_size < old_size else "writes"

    paths = {path for path, _ in before.items() ^ after.items()}
    return frozenset((change(path), _NUMBER.sub("*", Path(path).name)) for path in paths)


def losses_in(effect: Effect) -> Effect:
    """Return the changes that destroy data, as those of a compaction do."""
    return frozenset((change, name) for change, name in effect if change in _LOSSES)


def upkeep_in(effect: Effect) -> Effect:
    """Return the changes that indicate a compaction or a rollover; none for a plain write.

    These are the changes that destroy data, or, if there are none, the creations of files.
    """
    created = frozenset((change, name) for change, name in effect if change == "creates")
    return losses_in(effect) or created


def shown_effect(effect: Effect) -> str:
    """Return words such as "replaces checkpoint and shortens journal"."""
    return " and ".join(f"{change} {name}" for change, name in sorted(effect)[:_MOST_SHOWN])

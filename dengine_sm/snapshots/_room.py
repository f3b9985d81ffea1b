"""Builds the error message for a snapshot that did not fit on the disk."""

from __future__ import annotations

import math
from collections.abc import Iterable
from pathlib import Path

from dengine_sm.files import KEPT_FREE_BYTES, free_bytes

_MIB = 1 << 20


class NeededRoom:
    """Measures a built-in machine's snapshot that does not fit, and keeps the size for the retries.

    Counting the size reads the whole state, and a node retries for as long as the disk is full.
    """

    def __init__(self) -> None:
        self._counted_bytes = 0

    def describe(self, directory: Path, reached_bytes: int, rest: Iterable[bytes]) -> str:
        """Say how much free space a snapshot needs. The caller must have deleted its files.

        Args:
            directory: where the snapshot was being written.
            reached_bytes: the size of the blocks that the attempt has read.
            rest: the remaining blocks. They are read only at the first failure, and when an attempt
                has reached the counted size, which shows that the state has outgrown it.
        """
        is_counted_now = reached_bytes >= self._counted_bytes
        if is_counted_now:
            self._counted_bytes = reached_bytes + sum(map(len, rest))

        needed_mib = math.ceil((self._counted_bytes + KEPT_FREE_BYTES) / _MIB)
        free_mib = free_bytes(directory) // _MIB
        room = f"{needed_mib:,} MiB of free space, but the disk has {free_mib:,} MiB"
        if is_counted_now:
            return f"the snapshot needs {room}"
        return f"an earlier attempt needed {room}; the state's size may have changed since"

    def forget(self) -> None:
        """Forget the counted size, after a snapshot has fit."""
        self._counted_bytes = 0


def least_room_needed(directory: Path, previous_bytes: int) -> str:
    """Say what is known of the size of a snapshot that a custom machine has left half written."""
    written_bytes = sum(path.stat().st_size for path in directory.rglob("*") if path.is_file())
    free_mib = (free_bytes(directory) + written_bytes) // _MIB

    text = f"the snapshot needs more than the {free_mib:,} MiB that are free"
    if previous_bytes:
        text += f", and the previous one has {math.ceil(previous_bytes / _MIB):,} MiB"
    return text

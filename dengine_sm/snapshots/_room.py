"""Builds the error message for a snapshot that did not fit on the disk."""

from __future__ import annotations

import math
from collections.abc import Iterable
from pathlib import Path

from dengine_sm.files import KEPT_FREE_BYTES, free_bytes

_MIB = 1 << 20


class NeededRoom:
    """Measures a built-in machine's snapshot that does not fit, and keeps the size for the retries.

    The size is kept because measuring it reads the whole state, and a node retries the snapshot for
    as long as the disk is full.
    """

    def __init__(self) -> None:
        self._counted_bytes = 0

    def describe(self, directory: Path, reached_bytes: int, rest: Iterable[bytes]) -> str:
        """Return a text that says how much free space a snapshot needs.

        The caller must have deleted the snapshot's files, so that their space counts as free.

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
    """Return a text about the space that a custom machine's half-written snapshot needs.

    Its full size is unknown. So the text gives the free space, which was too little, and the size
    of the previous snapshot, `previous_bytes`, unless that is 0.
    """
    written_bytes = sum(path.stat().st_size for path in directory.rglob("*") if path.is_file())
    free_mib = (free_bytes(directory) + written_bytes) // _MIB

    text = f"the snapshot needs more than the {free_mib:,} MiB that are free"
    if previous_bytes:
        text += f", and the previous one has {math.ceil(previous_bytes / _MIB):,} MiB"
    return text

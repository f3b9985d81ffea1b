"""Words the error of a snapshot that has not fit on the disk."""

from __future__ import annotations

import math
from pathlib import Path

from dengine_sm.files import KEPT_FREE_BYTES, free_bytes

_MIB = 1 << 20


def room_needed(directory: Path, size_bytes: int) -> str:
    """Say how much free space a snapshot of a known size needs. Its files must be deleted."""
    needed_mib = math.ceil((size_bytes + KEPT_FREE_BYTES) / _MIB)
    free_mib = free_bytes(directory) // _MIB
    return f"the snapshot needs {needed_mib:,} MiB of free space, but the disk has {free_mib:,} MiB"


def least_room_needed(directory: Path, previous_bytes: int) -> str:
    """Say what is known of the size of a snapshot that a custom machine has left half written."""
    written_bytes = sum(path.stat().st_size for path in directory.rglob("*") if path.is_file())
    free_mib = (free_bytes(directory) + written_bytes) // _MIB

    text = f"the snapshot needs more than the {free_mib:,} MiB that are free"
    if previous_bytes:
        text += f", and the previous one has {math.ceil(previous_bytes / _MIB):,} MiB"
    return text

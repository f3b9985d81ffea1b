"""Follows the log of a data directory for a process that does not know whether a node runs."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from dengine_sm._base.codec import decode
from dengine_sm._base.platform import boot_id
from dengine_sm.contract import LogId
from dengine_sm.errors import StorageError
from dengine_sm.files import read_file
from dengine_sm.log._embedded import Tail


def tail_of(data_dir: Path, last: LogId) -> Tail:
    """Return a tail that begins after an entry, and ends where those of the workers do.

    A killed node may leave an entry after the end in SYNCED. It was not acknowledged, and may not
    be on the disk yet, so no reader may see it until the next node has synced it.
    """
    return Tail(data_dir / "log", last, has_node=_was_opened_since_boot(data_dir))


def _was_opened_since_boot(data_dir: Path) -> bool:
    """Tell whether a node runs on these very files, or was killed since the host has started."""
    # A node writes STATE after it has corrected SYNCED; `node/_directory.py` has the format.
    with suppress(OSError, StorageError, ValueError, LookupError, TypeError):
        record = decode(read_file(data_dir / "STATE"))
        name, _, was_closed, *place = record[1:7] if record[0] in (2, 3) else record[:6]
        status, boot = (data_dir / name).stat(), boot_id()
        return bool(boot) and not was_closed and place == [boot, status.st_dev, status.st_ino]
    return False

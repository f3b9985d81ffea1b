"""Follows the log of a data directory for a process that does not know whether a node runs."""

from __future__ import annotations

from pathlib import Path

from dengine_sm.contract import LogId
from dengine_sm.log._embedded import Tail
from dengine_sm.node._state.data_directory import DataDirectory


def tail_of(data_dir: Path, last: LogId) -> Tail:
    """Return a reader of the entries after `last` in a directory's log that queries may see.

    The file SYNCED records where the synced part of the log ends. A killed node may leave an entry
    after that end. The entry was not acknowledged, and may not be on the disk yet, so no reader may
    see it until the next node has synced it.
    """
    # A power failure can leave SYNCED out of date. A node corrects SYNCED before it writes the file
    # STATE. So SYNCED is exact if STATE shows that a node has opened the directory since the last
    # boot.
    return Tail(data_dir / "log", last, has_node=DataDirectory(data_dir).was_opened_since_boot())

"""Tells a continuous backup from a data directory and from a shared log."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path

from dengine_sm._backup.targets import is_backup_url
from dengine_sm.files import is_clutter, storage_errors

_BRANCH = "[0-9]" * 8
_OF_A_NODE = ("log", "snapshots", "STATE", "STATES", "state_machine", "upgrade-in-progress")
"""A directory with one of these names may be a data directory, of any release, or its remains."""


def is_continuous(where: str | Path) -> bool:
    """Tell whether a URL or a path names a continuous backup; this touches no network."""
    if isinstance(where, str):
        return is_backup_url(where)
    if not os.path.isdir(where) or os.path.exists(where / "STATE"):
        return False
    patterns = (f"{kind}/{_BRANCH}" for kind in ("branches", "log", "snapshots"))
    return any(next(where.glob(pattern), None) for pattern in patterns)


def no_backup(place: str | Path, names: Iterable[str]) -> str:
    """Say that a place has no backup, and which names it has instead."""
    shown = ", ".join(map(repr, sorted({name.partition("/")[0] for name in names})[:4]))
    return f"{place}: has no backup: " + (f"it holds {shown}" if shown else "it is empty")


def why_no_data(path: Path) -> str:
    """Explain a directory that is neither a backup nor a node's; return nothing for any other."""
    is_of_node = any(os.path.lexists(path / name) for name in _OF_A_NODE)
    if is_of_node or not os.path.isdir(path) or is_continuous(path):
        return ""
    with storage_errors(path, "open"):
        names = [name for name in os.listdir(path) if not is_clutter(name)]
    return (
        f"{no_backup(path, names)}; it is not a data directory of dengine-sm either. For a "
        "continuous backup, check the path, and that its disk is mounted"
    )

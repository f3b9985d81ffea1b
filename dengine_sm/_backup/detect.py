"""Tells a continuous backup from a data directory and from a shared log."""

from __future__ import annotations

import os
from pathlib import Path

from dengine_sm._backup.targets import is_backup_url

_BRANCH = "[0-9]" * 8


def is_continuous(where: str | Path) -> bool:
    """Tell whether a URL or a path names a continuous backup; this touches no network."""
    if isinstance(where, str):
        return is_backup_url(where)
    if not os.path.isdir(where) or os.path.exists(where / "STATE"):
        return False
    patterns = (f"{kind}/{_BRANCH}" for kind in ("branches", "log", "snapshots"))
    return any(next(where.glob(pattern), None) for pattern in patterns)

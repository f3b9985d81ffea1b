"""Empties a state's directory so that a kill leaves all of its files, or none."""

from __future__ import annotations

import shutil
from pathlib import Path

from dengine_sm.files import sync_path


def empty_directory(directory: Path, keep: Path | None = None) -> None:
    """Replace a directory by an empty one, if it exists.

    An engine may open a part of its files as an older or a partial state. So the directory gets
    another name before any file is deleted. The next call deletes what a kill has left there.

    Args:
        directory: the directory of a closed engine.
        keep: the resolved path of a folder that stays, even if it lies inside `directory`.
    """
    directory = directory.resolve()
    if not directory.exists():
        return

    discarded = directory.with_name(f".{directory.name}.deleted")
    if discarded.exists():
        shutil.rmtree(discarded)

    directory.rename(discarded)
    directory.mkdir()
    shutil.copymode(discarded, directory)
    if keep is not None and keep.is_relative_to(directory):
        keep.parent.mkdir(parents=True, exist_ok=True)
        (discarded / keep.relative_to(directory)).rename(keep)

    sync_path(directory.parent)
    shutil.rmtree(discarded)

"""Empties a state's directory so that a kill leaves all of its files, or none.

An engine might take a subset of its files for an older or a partial state. So the directory is
renamed before any file is deleted. The rename may be refused, as an overlay file system does for a
directory of a container image. The directory then gets a *mark* instead: the file `_MARK`, which
makes the next start delete the files that a kill has left.
"""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path

from dengine_sm.errors import StorageError
from dengine_sm.files import sync_path, write_whole

_MARK = ".dengine-sm-emptying"
"""This file exists while its directory is emptied in place. It may name a folder that stays."""


def empty_directory(directory: Path, keep: Path | None = None) -> None:
    """Empty a directory, if it exists.

    A kill may leave the old files beside it, in `.NAME.deleted`. The next call deletes those.

    Args:
        directory: the directory of a closed engine.
        keep: the resolved path of a folder that stays, even if it lies inside `directory`.
    """
    directory = directory.resolve()
    if not directory.exists():
        return
    if keep is not None and not keep.is_relative_to(directory):
        keep = None

    discarded = directory.with_name(f".{directory.name}.deleted")
    try:
        _set_aside(directory, discarded)
    except OSError:
        _empty_in_place(directory, keep)
        return

    if keep is not None:
        keep.parent.mkdir(parents=True, exist_ok=True)
        (discarded / keep.relative_to(directory)).rename(keep)
    shutil.rmtree(discarded)


def _set_aside(directory: Path, discarded: Path) -> None:
    """Rename a directory, and put an empty one in its place; undo that if a step fails."""
    if discarded.exists():
        shutil.rmtree(discarded)

    directory.rename(discarded)
    try:
        directory.mkdir()
        shutil.copymode(discarded, directory)
        sync_path(directory.parent)
    except OSError:
        with suppress(FileNotFoundError):
            directory.rmdir()
        discarded.rename(directory)
        raise


def _empty_in_place(directory: Path, keep: Path | None) -> None:
    kept_name = b"" if keep is None else bytes(keep.relative_to(directory))
    try:
        write_whole(directory / _MARK, kept_name)
    except StorageError:
        # A reset has to work on a full disk too, although a kill may then leave some of the files.
        _delete_contents(directory, [] if keep is None else [keep])
    else:
        finish_emptying(directory)


def finish_emptying(directory: Path) -> None:
    """Complete the emptying of a directory that has the file `_MARK`; otherwise do nothing.

    This deletes everything except the folder that `_MARK` names, and then `_MARK` itself.
    """
    mark = directory / _MARK
    if not os.path.lexists(mark):
        return

    kept = [mark]
    if kept_name := mark.read_bytes():
        kept.append(directory / os.fsdecode(kept_name))
    _delete_contents(directory, kept)

    # A power failure must leave neither old files without the mark, nor new files with the mark.
    sync_path(directory)
    mark.unlink()
    sync_path(directory)


def _delete_contents(directory: Path, kept: list[Path]) -> None:
    """Delete everything in a directory except the paths `kept`, which may lie in subdirectories."""
    for path in sorted(directory.iterdir()):
        if path in kept:
            continue

        if path.is_symlink() or not path.is_dir():
            path.unlink()
        elif any(path in kept_path.parents for kept_path in kept):
            _delete_contents(path, kept)
        else:
            shutil.rmtree(path)

"""Keeps the directory of the sockets private to the user who runs the service.

That user may change. Kubernetes then gives the volume's group all rights, but changes no owners.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from dengine_sm._base.os_errors import needing
from dengine_sm.files import storage_errors, sync_path


def make_private(directory: Path) -> None:
    """Create the directory if it is missing, and let only its owner enter it."""
    directory.mkdir(mode=0o700, exist_ok=True)
    with needing("file modes", may_be_denied=True):
        directory.chmod(0o700)


def take_from_earlier_user(directory: Path) -> None:
    """Replace another user's directory by a new one with the same name and files.

    Only the owner can make a directory private. The caller holds the data directory's lock.
    """
    earlier = directory.with_name(f"{directory.name}-earlier")
    with storage_errors(directory, "take it over from another user"):
        _move_files(earlier, directory)  # a process may have been killed during the move
        if directory.is_dir() and directory.stat().st_uid != os.geteuid():
            try:
                directory.chmod(0o700)  # this works for root, and the service's user stays owner
            except PermissionError:
                if directory.is_symlink():  # a rename would not move the files in the link's target
                    raise
                os.listdir(directory)  # fail before any change if the files cannot be moved
                directory.rename(earlier)
                _move_files(earlier, directory)


def _move_files(earlier: Path, directory: Path) -> None:
    if earlier.is_symlink():  # the files in the link's target are not the service's
        earlier.unlink()
    elif earlier.is_dir():
        directory.mkdir(mode=0o700, exist_ok=True)
        for path in earlier.iterdir():
            with suppress(FileNotFoundError):
                path.rename(directory / path.name)
        # The files include the retention, without which the node would purge its history.
        sync_path(directory)
        sync_path(directory.parent)
        with suppress(OSError):  # a starting worker may have added a file
            earlier.rmdir()

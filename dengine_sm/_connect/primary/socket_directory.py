"""Keeps the directory of the sockets private to the user who runs the service.

The service may be restarted as another user. Kubernetes then gives the volume's group all rights,
but does not change the owners of the files. So the new user has to take the directory over.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from dengine_sm._base.system.os_errors import needing
from dengine_sm.files import storage_errors, sync_path


def make_private(directory: Path) -> None:
    """Create the directory if it is missing, and let only its owner enter it."""
    directory.mkdir(mode=0o700, exist_ok=True)
    with needing("file modes", may_be_denied=True):
        directory.chmod(0o700)


def take_from_earlier_user(directory: Path) -> None:
    """If the sockets' directory belongs to another user, make it usable for this process's user.

    Only the owner or root can make a directory private. So any other user replaces it by a new
    directory with the same name and files. The caller holds the data directory's lock.
    """
    earlier = directory.with_name(f"{directory.name}-earlier")
    with storage_errors(directory, "take it over from another user"):
        _move_files(earlier, directory)  # a process may have been killed during the move
        if directory.is_dir() and directory.stat().st_uid != os.geteuid():
            try:
                # This succeeds for root, and the service's own user then remains the owner.
                directory.chmod(0o700)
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
        # The move is synced, because the files include the `history=` setting. If a crash lost
        # that setting, the node would purge its history.
        sync_path(directory)
        sync_path(directory.parent)
        with suppress(OSError):  # a starting worker may have added a file
            earlier.rmdir()

"""The backup target that keeps each object as a file, usually on another disk."""

from __future__ import annotations

import errno
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from dengine_sm._base.concurrency.greenlets import beside_the_hub
from dengine_sm._base.system.os_errors import reason_of
from dengine_sm._base.system.platform import lock, sync
from dengine_sm.backup import ObjectExistsError, ObjectMissingError, TargetUnavailableError
from dengine_sm.errors import StorageError
from dengine_sm.files import is_clutter, sync_path, write_at


class DirectoryTarget:
    """A `BackupTarget` that stores its objects as files in an existing directory.

    The directory is never created, because if it is missing, its disk may not be mounted.

    Objects are written in the folder `.incoming`, and then linked to their names. That folder also
    shows that the backup exists: once this instance has seen the folder, its absence is an outage.
    A new instance cannot tell an empty mount point from a new backup, so a node must itself
    remember whether it has uploaded anything here.
    """

    def __init__(self, root: Path) -> None:
        self.name = os.path.abspath(root)
        self._root = Path(self.name)
        self._incoming = self._root / ".incoming"
        self._has_existed = False

    @beside_the_hub
    def create(self, name: str, data: bytes) -> None:
        path = self._path(name)
        with self._reaching(f"create {name}"):
            if not self._has_existed:
                _make_folders(self._root, self._incoming)
                self._has_existed = True
            with tempfile.NamedTemporaryFile(dir=self._incoming) as temporary:
                # The lock keeps `_remove_leftovers` from deleting the file.
                lock(temporary.fileno(), is_shared=False)
                write_at(temporary.fileno(), data, 0)
                sync(temporary.fileno())
                _make_folders(self._root, path.parent)
                self._link(temporary.name, path)

    def _link(self, source: str, path: Path) -> None:
        try:
            os.link(source, path)  # unlike a rename, a link never replaces an existing file
        except FileExistsError:
            sync_path(path.parent)  # the file's writer may have died before it synced the folder
            raise ObjectExistsError(f"{path}: exists already", path=path) from None
        except OSError as exc:
            if exc.errno in (errno.EPERM, errno.ENOTSUP, errno.ENOSYS):
                text = f"{self.name}: a backup needs a file system with hard links: {exc.strerror}"
                raise StorageError(text, path=self._root) from exc
            raise
        sync_path(path.parent)

    @beside_the_hub
    def read(self, name: str) -> bytes:
        path = self._path(name)
        with self._reaching(f"read {name}"), suppress(FileNotFoundError):
            return path.read_bytes()
        raise ObjectMissingError(f"{path}: missing", path=path)

    @beside_the_hub
    def list(self, prefix: str) -> list[str]:
        folder = prefix[: prefix.rfind("/") + 1]
        with self._reaching("list"):
            return sorted(_names(self._path(folder[:-1]) if folder else self._root, folder, prefix))

    @beside_the_hub
    def delete(self, name: str) -> None:
        path = self._path(name)
        with self._reaching(f"delete {name}"):
            self._remove_leftovers()
            with suppress(FileNotFoundError):
                path.unlink()
                sync_path(path.parent)
            with suppress(OSError):  # remove the emptied folders, up to the first that is not empty
                for folder in Path(name).parents[:-1]:
                    (self._root / folder).rmdir()

    def close(self) -> None:
        """Do nothing: no file stays open between calls."""

    def _remove_leftovers(self) -> None:
        """Delete the temporary files that killed processes have left in `.incoming`.

        Those files may hold data that a purge is meant to erase.
        """
        # This uses `listdir`, because a glob would hide errors.
        for name in os.listdir(self._incoming) if self._has_existed else ():
            path = self._incoming / name
            with suppress(BlockingIOError, FileNotFoundError), path.open("r+b") as file:
                # A live writer locks its file before it writes. So a file that has content and is
                # not locked is abandoned, whereas an empty file may be about to be locked.
                if file.read(1):
                    lock(file.fileno(), is_shared=False)
                    path.unlink()

    def _path(self, name: str) -> Path:
        if any(not part or is_clutter(part) for part in name.split("/")):
            raise ValueError(f"{name!r} is not a valid name for an object of a backup")
        return self._root / name

    @contextmanager
    def _reaching(self, action: str) -> Iterator[None]:
        """Turn an `OSError` of the block, or a missing directory, into `TargetUnavailableError`.

        The directory is also checked after the block, because it may have been unmounted meanwhile.
        """
        try:
            self._require_present()
            yield
            self._require_present()
        except OSError as exc:
            text = f"{self.name}: cannot {action}: {reason_of(exc, self._root)}"
            raise TargetUnavailableError(text, path=self._root) from exc

    def _require_present(self) -> None:
        # The flag is read before the folder is checked. Otherwise another thread could create the
        # folder and set the flag in between, and the backup would seem to be gone.
        has_existed = self._has_existed
        if self._incoming.is_dir():
            self._has_existed = True
        elif has_existed:
            raise OSError("the backup is gone; its directory was deleted or unmounted")
        elif not os.path.lexists(self._root):
            raise OSError("the directory is missing; mount its disk, or create it for a new backup")
        elif not self._root.is_dir():
            raise OSError("it is not a directory, or is a link to a missing one")


def _make_folders(base: Path, folder: Path) -> None:
    """Create the folders below `base` durably; `base` itself must exist."""
    if folder != base and not folder.is_dir():
        _make_folders(base, folder.parent)
        folder.mkdir(0o700, exist_ok=True)
        sync_path(folder.parent)


def _names(path: Path, folder: str, prefix: str) -> Iterator[str]:
    with suppress(FileNotFoundError), os.scandir(path) as entries:
        for entry in entries:
            if (name := folder + entry.name).startswith(prefix) and not is_clutter(entry.name):
                yield from _names(Path(entry), f"{name}/", prefix) if entry.is_dir() else [name]

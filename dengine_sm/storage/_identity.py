"""The identity of a state, for machines and engines that store it outside its directory."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import attrs

from dengine_sm._base.codec import decode, encode
from dengine_sm.errors import CorruptionError
from dengine_sm.files import make_directory, read_file, storage_errors, write_file

IDENTITY_FILE = "STATE_ID"


@attrs.frozen
class Identity:
    """The content of STATE_ID."""

    id: str
    backend: str
    """That a node created the state for; empty outside a node."""
    device: int
    inode: int
    """Of the directory: a rename keeps both, a copy does not."""


def state_id(directory: Path) -> str:
    """Return the identity of the state in a directory: 32 random hexadecimal digits.

    Use it to name a table, bucket or key prefix on a server. It is stored durably in the file
    `STATE_ID`, which the first call may create: call it when the state is opened or destroyed, not
    in a constructor. A copy of the directory has the same identity, so a node neither opens nor
    destroys a copied state.

    Raises:
        StorageError: the disk refused.
    """
    return (_read(directory) or create_identity(directory)).id


def create_identity(directory: Path, backend: str = "") -> Identity:
    """Give a directory a new identity."""
    with storage_errors(directory, "create"):
        make_directory(directory)
        status = directory.stat()
    identity = Identity(os.urandom(16).hex(), backend, status.st_dev, status.st_ino)
    write_file(directory / IDENTITY_FILE, encode(list(attrs.astuple(identity))))
    return identity


def identity_of(directory: Path) -> Identity | None:
    """Return a directory's own identity; None if it is missing, damaged, or copied."""
    return None if is_copy(directory) else _read(directory)


def is_copy(directory: Path) -> bool:
    """Tell whether a directory has the identity of another one."""
    if (identity := _read(directory)) is None:
        return False
    with storage_errors(directory, "read"):
        status = directory.stat()
    return (identity.device, identity.inode) != (status.st_dev, status.st_ino)


def _read(directory: Path) -> Identity | None:
    with storage_errors(directory, "read"), suppress(CorruptionError, ValueError, TypeError):
        if (directory / IDENTITY_FILE).exists():
            return Identity(*decode(read_file(directory / IDENTITY_FILE)))
    return None


def states_under(root: Path) -> list[Path]:
    """Return the directories in a tree that have an identity file."""
    return sorted(path.parent for path in root.rglob(IDENTITY_FILE))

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
    """The content of the file `STATE_ID` in a state's directory.

    A backend that keeps the state on a database server uses the random `id` to name its table or
    key prefix there. The other fields tell who created the state, and whether the directory is a
    copy.
    """

    id: str
    backend: str
    """The backend for which a node created the state; empty if no node created it."""
    device: int
    inode: int
    """The directory's inode number. A rename keeps `device` and `inode`, but a copy does not."""


def state_id(directory: Path) -> str:
    """Return the identity of the state in a directory: 32 random hexadecimal digits.

    Use it to name a table, bucket or key prefix on a server. It is stored durably in the file
    `STATE_ID`, which the first call may create: call it when the state is opened or destroyed, not
    in a constructor. A copy of the directory has the same identity, so a node neither opens nor
    destroys a copied state.

    The node calls `destroy_state`:

    - for the temporary states of the loader's check at each start, even if the check fails;
    - for the old state after a rebuild or a snapshot's installation, once the new one has
      caught up;
    - at the next start, for a state that a killed rebuild or upgrade has left unfinished;
    - in `reset()`, after which the state gets a new identity.

    If that call raises, the node logs a warning, keeps the directory, and retries at its next
    start. You have to delete the storage yourself:

    - after a switch to another backend; the node logs a warning with the old identity;
    - after you change the connection options, or delete a data directory or its `STATE_ID`;
    - after a data directory has moved to another file system, or its device number has changed,
      because the node takes it for a copy, and rebuilds the state under a new identity;
    - after `dengine-sm recover`, which keeps the previous state in `before-recovery-*`;
    - after a process was killed during the loader's check.

    This lists the identities that a data directory uses. Keep those of all nodes on the server.

        [state_id(file.parent) for file in Path("data").rglob("STATE_ID")]

    A node recognizes a copy by the directory's device and inode numbers. A disk image or a cloned
    virtual machine can keep both, so delete the clone's `state-*` directories before it starts.

    Raises:
        StorageError: the disk refused.
    """
    return (_read(directory) or create_identity(directory)).id


def create_identity(directory: Path, backend: str = "") -> Identity:
    """Write a `STATE_ID` file with a new random id into a directory, which is created if needed."""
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
    """Tell whether a directory is a copy: its `STATE_ID` was created for another directory."""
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

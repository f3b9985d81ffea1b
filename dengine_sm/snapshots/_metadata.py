"""Reads a snapshot's metadata file, SNAPSHOT, and keeps state machines from using that name.

The docstring of this package describes the file's format.
"""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from itertools import product
from pathlib import Path

from dengine_sm._base.codec import decode
from dengine_sm._base.reporting.log_once import warn_once
from dengine_sm.contract import LogId, SnapshotMetadata
from dengine_sm.errors import CorruptionError, SnapshotError, SnapshotFormatError
from dengine_sm.files import checked_content, storage_errors
from dengine_sm.snapshots._checksums import METADATA

_NEW_METADATA = f"{METADATA}.tmp"
"""The name under which `write_file` writes the metadata first."""

logger = logging.getLogger("dengine_sm.snapshots")


def sessions_in(directory: Path) -> bytes:
    """Return the session table of a snapshot, or empty bytes if it has none.

    Raises:
        SnapshotError, StorageError: the metadata is not readable.
    """
    path = directory / METADATA
    with storage_errors(path, "read"):
        return content_of(path.read_bytes(), path)[1] if path.exists() else b""


def content_of(data: bytes, path: Path) -> tuple[SnapshotMetadata, bytes]:
    content = b""
    with suppress(ValueError, CorruptionError):
        content = checked_content(data, path)
        match decode(content):
            case [str(name), int(term), int(index), bytes(checksum)]:
                return SnapshotMetadata(LogId(term, index), checksum, name), b""
            case [2, str(name), int(term), int(index), bytes(checksum), bytes(sessions)]:
                return SnapshotMetadata(LogId(term, index), checksum, name), sessions
    if content:
        raise SnapshotFormatError(unknown_version(path, content), path=path)
    raise SnapshotError(f"{path}: its metadata is not readable", path=path)


def unknown_version(path: Path, content: bytes) -> str:
    """Return the error message for a STATE or SNAPSHOT file of an unknown format version.

    From version 2 on, the version is the first field of such a file.
    """
    found = "an unknown format"
    with suppress(ValueError):
        match decode(content):
            case [int(version), *_]:
                found = f"format version {version}"
            case other:
                found += f", {other!r:.60}"
    advice = "use the release that wrote it; nothing was changed"
    known = "1 or 2" if path.name == METADATA else "1, 2 or 3"
    return f"{path}: has {found}, expected {path.name} version {known}; {advice}"


def refuse_reserved_names(directory: Path) -> None:
    """Raise `SnapshotError` if the metadata would overwrite a file that the machine has written."""
    _check_letter_case(directory)
    name = _NEW_METADATA
    if not os.path.lexists(directory / name):
        try:
            sessions_in(directory)  # a machine may have copied the metadata of an earlier snapshot
            return
        except SnapshotError:
            name = METADATA

    text = f"the state machine has written a file named {name!r} into its snapshot"
    advice = "the node needs that name for the metadata, so give the file another one"
    raise SnapshotError(f"{text}; {advice}", path=directory / name)


def _check_letter_case(directory: Path) -> None:
    """Warn of a file such as `snapshot`, or refuse it if the file system ignores letter case."""
    names = os.listdir(directory)
    for name, reserved in product(names, (METADATA, _NEW_METADATA)):
        if name == reserved or name.casefold() != reserved.casefold():
            continue

        text = (
            f"the state machine has written a file named {name!r} into its snapshot, and the node "
            f"needs the name {reserved!r} for the metadata"
        )
        advice = "so give the file another name"
        if reserved not in names and os.path.lexists(directory / reserved):
            text += f"; this file system ignores letter case, {advice}"
            raise SnapshotError(text, path=directory / name)

        text += f"; that fails where the file system ignores letter case, as on macOS, {advice}"
        warn_once(logger.name, "%s", text)

"""Computes the checksum of a snapshot, and finds the files that a checksum covers."""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import chain, combinations
from pathlib import Path
from typing import IO, NamedTuple

from dengine_sm._base.codec import encode
from dengine_sm.errors import SnapshotCorruptionError, SnapshotError
from dengine_sm.files import is_clutter, storage_errors

METADATA = "SNAPSHOT"
"""The name of the one file in a snapshot that its checksum does not cover."""
CHUNK_BYTES = 1 << 20
_MAX_SEARCHED_FILES = 12


class FileDigest(NamedTuple):
    """The name, size and digest of one file, from which a snapshot's checksum is computed."""

    name: str
    size_bytes: int
    digest: bytes
    """The file's SHA-256; only `_crc.py` puts a CRC-32 here."""


def checksum_of(directory: Path) -> bytes:
    """Return the checksum of a snapshot: 32 bytes over names, sizes and content of its files.

    Raises:
        SnapshotError: the directory holds something else than regular files with names in UTF-8.
        StorageError: the disk refused.
    """
    with storage_errors(directory, "read the snapshot"):
        return combined_checksum(map(digest_of, written_files(directory)))


def is_file_name(name: str) -> bool:
    """Tell whether a snapshot may have a file of this name.

    The name must not lead out of the directory, and must be text that the checksum can encode.
    """
    is_inside = name not in ("", "..") and name == Path(name).name
    return is_inside and not re.search(r"[\0\ud800-\udfff]", name)


def written_files(directory: Path) -> list[Path]:
    paths = [path for path in directory.iterdir() if path.name != METADATA]
    for path in paths:
        if path.is_symlink() or not path.is_file():
            raise SnapshotError(f"{path}: expected a regular file", path=path)
        if not is_file_name(path.name):
            text = f"{directory}: has a file named {os.fsencode(path.name)!r}"
            raise SnapshotError(f"{text}, expected a name in UTF-8", path=directory)
    return paths


def digest_of(path: Path, copy: IO[bytes] | None = None) -> FileDigest:
    """Return a file's name, size and SHA-256; also write its content into `copy`, if given."""
    digest = hashlib.sha256()
    with open(path, "rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            digest.update(chunk)
            if copy is not None:
                copy.write(chunk)
        return FileDigest(path.name, file.tell(), digest.digest())


def covered_names(directory: Path, checksum: bytes) -> set[str] | None:
    """Find the files in a directory whose combined checksum is `checksum`, and return their names.

    The result is None if no set of files matches. Among more than `_MAX_SEARCHED_FILES` files, not
    every subset is tried.

    A snapshot has no list of its files, so only the checksum tells them from files added later.
    """
    paths = [path for path in directory.iterdir() if path.name != METADATA and path.is_file()]
    files = []
    for path in paths:
        # An unreadable file is assumed to be another user's. If it does belong to the snapshot, no
        # set of files matches.
        with suppress(PermissionError):
            if is_file_name(path.name):
                files.append(digest_of(path))

    # Files such as `.DS_Store` are the likeliest to have been added by another program, so they are
    # left out first. But a machine may use such names too, so their subsets are tried as well.
    hidden = [file for file in files if is_clutter(file.name)]
    visible = [file for file in files if not is_clutter(file.name)]
    with_hidden = ([*visible, *subset] for subset in _subsets(hidden))
    for candidate in chain([files, visible], with_hidden, _subsets(visible), _subsets(files)):
        if combined_checksum(candidate) == checksum:
            return {file.name for file in candidate}

    return None


def _subsets(files: list[FileDigest]) -> Iterator[Iterable[FileDigest]]:
    """Yield the proper subsets of some files, unless there are too many to try."""
    for size in range(len(files) if len(files) <= _MAX_SEARCHED_FILES else 0):
        yield from combinations(files, size)


def combined_checksum(files: Iterable[tuple[str, int, bytes]]) -> bytes:
    """Return what `checksum_of` returns for files of these names, sizes and sha256 digests."""
    return hashlib.sha256(encode([list(file) for file in sorted(files)])).digest()


def mismatch(directory: Path) -> SnapshotCorruptionError:
    text = f"{directory}: damaged: it does not match its checksum"
    return SnapshotCorruptionError(text, path=directory)

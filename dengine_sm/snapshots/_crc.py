"""Checks a snapshot again by a CRC-32, once this process has computed its SHA-256.

The SHA-256 identifies a snapshot among hosts. To detect a damaged disk, a CRC-32 is enough, as it
is for the log, and it is many times as fast. A CRC comes only from the pass that has computed the
SHA-256 of the same bytes, and is never saved. A node uses CRCs only for the built-in machines,
whose snapshots have one file.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import attrs
from zlib_ng.zlib_ng import crc32

from dengine_sm.errors import SnapshotError
from dengine_sm.snapshots._checksums import (
    CHUNK_BYTES,
    FileDigest,
    combined_checksum,
    written_files,
)


@attrs.frozen
class Hashed:
    """The checksum of a snapshot that has one file, and that file's CRC, from the same pass."""

    checksum: bytes
    crc: FileDigest


class Crc32:
    """A CRC-32 with the methods of a hash from `hashlib`."""

    def __init__(self) -> None:
        self._value = 0

    def update(self, data: bytes, /) -> None:
        """Add the next bytes."""
        self._value = crc32(data, self._value)

    def digest(self) -> bytes:
        """Return the CRC of all bytes so far."""
        return self._value.to_bytes(4, "big")


class BothHashes:
    """Computes the SHA-256 and the CRC-32 of a file from the same bytes."""

    def __init__(self) -> None:
        self._sha256 = hashlib.sha256()
        self._crc = Crc32()

    def update(self, data: bytes, /) -> None:
        """Add the next bytes."""
        self._sha256.update(data)
        self._crc.update(data)

    def result(self, name: str, size_bytes: int) -> Hashed:
        """Return the checksum of a snapshot that has only this file, and the file's CRC."""
        checksum = combined_checksum([FileDigest(name, size_bytes, self._sha256.digest())])
        return Hashed(checksum, FileDigest(name, size_bytes, self._crc.digest()))


def match_only_file(directory: Path, checksum: bytes, earlier: Hashed | None) -> Hashed | None:
    """Verify a snapshot that has one file, and return its checksum and CRC.

    If `earlier` is the result of an earlier pass with the same `checksum`, only the file's CRC is
    computed and compared. Otherwise its SHA-256 has to match `checksum`.

    The result is None unless the snapshot is one readable file that matches. The caller then uses
    `PublishedSnapshot.verify`, which ignores added files and names the cause of a failure.
    """
    with suppress(OSError, SnapshotError):
        paths = written_files(directory)
        if len(paths) != 1:
            return None
        (path,) = paths

        if earlier is not None and earlier.checksum == checksum:
            crc = Crc32()
            size_bytes = _read(path, crc.update)
            if FileDigest(path.name, size_bytes, crc.digest()) == earlier.crc:
                return earlier
        else:
            hashes = BothHashes()
            size_bytes = _read(path, hashes.update)
            hashed = hashes.result(path.name, size_bytes)
            if hashed.checksum == checksum:
                return hashed

    return None


def _read(path: Path, update: Callable[[bytes], None]) -> int:
    """Pass the content of a file to `update`, and return its size."""
    with open(path, "rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            update(chunk)
        return file.tell()

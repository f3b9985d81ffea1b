"""Reads `.dsnap` files: a header of 4096 bytes, then a tar archive compressed by Zstandard."""

from __future__ import annotations

import hashlib
import struct
import sys
import zlib
from contextlib import ExitStack
from pathlib import Path
from typing import IO, cast

from dengine_sm._base.codec import decode
from dengine_sm.contract import LogId, SnapshotMetadata
from dengine_sm.errors import SnapshotCorruptionError, SnapshotError, SnapshotFormatError
from dengine_sm.files import storage_errors
from dengine_sm.snapshots import ByteStream, read_exactly
from dengine_sm.snapshots._archive import read_archive

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd  # type: ignore[import-not-found, unused-ignore]  # not on 3.14

_HEADER_BYTES = 4096
_PREFIX = struct.Struct(">4sHH")
_MANIFEST = "manifest.cbor"


class _Hashed:
    """A stream that hashes what is read from it."""

    def __init__(self, stream: ByteStream) -> None:
        self._stream = stream
        self.hash = hashlib.sha256()

    def read(self, size: int) -> bytes:
        data = self._stream.read(size)
        self.hash.update(data)
        return data


def unpack(stream: ByteStream, directory: Path | None) -> SnapshotMetadata:
    """Verify an archive, and write its files into an empty directory if one is given.

    Raises:
        SnapshotError: the archive is damaged, or of an unknown version.
    """
    body = _Hashed(stream)
    try:
        metadata, digest = _read_header(stream)
        with zstd.ZstdFile(cast("IO[bytes]", body)) as plain:
            manifest, files = _extract(plain, directory)
        while body.read(1 << 20):
            pass
        if body.hash.digest() != digest:
            raise SnapshotCorruptionError("damaged: it does not match its checksum")
        # A custom state machine could write any files, with a checksum of its own.
        if hashlib.sha256(manifest).digest() == metadata.checksum and manifest:
            _check_manifest(manifest, files)
    except (zstd.ZstdError, EOFError, ValueError) as exc:
        raise SnapshotCorruptionError(f"damaged: {exc}") from exc
    return metadata


def unpack_file(path: Path, directory: Path | None = None) -> SnapshotMetadata:
    """Verify a `.dsnap` file, and unpack it into `directory` if given; errors name the file."""
    with storage_errors(path, "read"), open(path, "rb") as file:
        try:
            return unpack(file, directory)
        except SnapshotError as exc:
            raise type(exc)(f"{path}: {exc}", path=path) from exc


def _read_header(stream: ByteStream) -> tuple[SnapshotMetadata, bytes]:
    header = read_exactly(stream, _HEADER_BYTES)
    if len(header) < _HEADER_BYTES or zlib.crc32(header[:-4]) != int.from_bytes(header[-4:], "big"):
        raise SnapshotCorruptionError("the header is damaged")
    magic, version, size = _PREFIX.unpack_from(header)
    if (magic, version) != (b"DSNP", 1):
        raise SnapshotFormatError(f"has .dsnap format version {version}, expected version 1")
    match decode(header[_PREFIX.size :][:size]):
        case [[[int(term), int(index)], bytes(checksum), str(name)], _, bytes(digest), _, _]:
            if name.startswith("kv-portable/") and name != "kv-portable/1":
                raise SnapshotFormatError(f"has format {name!r}, expected 'kv-portable/1'")
            return SnapshotMetadata(LogId(term, index), checksum, name), digest
    raise SnapshotCorruptionError("the header is damaged")


def _extract(stream: ByteStream, directory: Path | None) -> tuple[bytes, dict[str, bytes]]:
    """Return the manifest, and the digests of the other files."""
    manifest, files = b"", {}
    for name, content in read_archive(stream):
        digest = hashlib.sha256()
        with ExitStack() as stack:
            file = None
            if directory is not None:
                stack.enter_context(storage_errors(directory / name, "write"))
                file = stack.enter_context(open(directory / name, "xb"))
            for chunk in content:
                digest.update(chunk)
                if name == _MANIFEST:
                    manifest += chunk
                if file is not None:
                    file.write(chunk)
        if name != _MANIFEST:
            files[name] = digest.digest()
    return manifest, files


def _check_manifest(manifest: bytes, files: dict[str, bytes]) -> None:
    match decode(manifest):
        case ["dengine-snapshot", 1, _, _, list(listed), _]:
            if {name: digest for name, _, digest in listed} != files:
                raise SnapshotCorruptionError("damaged: its files do not match its manifest")
        case other:
            raise SnapshotFormatError(f"has the manifest {other!r:.40}, expected version 1")

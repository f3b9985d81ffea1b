"""Carries a snapshot to another node, or into a backup, as a tar archive."""

from __future__ import annotations

import hashlib
import os
import tarfile
from collections import deque
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, contextmanager
from itertools import islice
from pathlib import Path
from typing import IO, Protocol, cast

from dengine_sm.contract import SnapshotMetadata
from dengine_sm.errors import SnapshotCorruptionError, SnapshotError
from dengine_sm.files import storage_errors
from dengine_sm.snapshots._checksums import (
    CHUNK_BYTES,
    METADATA,
    FileDigest,
    combined_checksum,
    is_file_name,
    mismatch,
)
from dengine_sm.snapshots._crc import Crc32, Hashed
from dengine_sm.snapshots._metadata import content_of
from dengine_sm.snapshots._published import own_files

_LEAST_OPEN_FILES = 16
"""`send_files` may keep at least this many files open, whatever limit the system reports."""


class ByteStream(Protocol):
    """A source of bytes from which a snapshot's archive is read, such as a file."""

    def read(self, size: int, /) -> bytes:
        """Return at most `size` bytes, or empty bytes at the end of the stream."""
        ...


class _Hash(Protocol):
    def update(self, data: bytes, /) -> None: ...

    def digest(self) -> bytes: ...


def read_exactly(stream: ByteStream, size: int) -> bytes:
    """Read `size` bytes; fewer only at the end of the stream."""
    data = b""
    while len(data) < size and (more := stream.read(size - len(data))):
        data += more
    return data


def send_files(directory: Path, *, checksum: bytes | None = None) -> Iterator[bytes]:
    """Yield a snapshot as a tar archive, also if it is deleted meanwhile.

    The files are opened in advance, up to half of the process's limit of open files. A snapshot
    with more files than that must not be deleted while it is sent.

    Raises:
        SnapshotError: a `checksum` is given, and the files that were sent do not have it.
    """
    yield from _send(directory, checksum, hashlib.sha256)


def send_hashed(directory: Path, hashed: Hashed) -> Iterator[bytes]:
    """Yield a snapshot of one file as a tar archive, and verify it by its CRC on the way.

    This is `send_files` with a checksum, except that the CRC in `hashed` replaces the SHA-256.
    """
    return _send(directory, combined_checksum([hashed.crc]), Crc32)


def _send(
    directory: Path, checksum: bytes | None, new_hash: Callable[[], _Hash]
) -> Iterator[bytes]:
    sent = []
    with closing(_opened_ahead(own_files(directory))) as files:
        for file in files:
            status = os.fstat(file.fileno())
            member = tarfile.TarInfo(Path(file.name).name)
            member.size = status.st_size
            member.mtime = int(status.st_mtime)
            yield member.tobuf(tarfile.GNU_FORMAT)

            digest = new_hash()
            while chunk := file.read(CHUNK_BYTES):
                if checksum is not None:
                    digest.update(chunk)
                yield chunk

            if member.name != METADATA:
                sent.append(FileDigest(member.name, member.size, digest.digest()))
            if padding := -member.size % tarfile.BLOCKSIZE:
                yield bytes(padding)

        if checksum is not None and combined_checksum(sent) != checksum:
            raise mismatch(directory)

        yield bytes(2 * tarfile.BLOCKSIZE)


def _opened_ahead(paths: list[Path]) -> Generator[IO[bytes]]:
    """Yield each path as an open file, which is closed when the caller asks for the next.

    Later files are opened in advance, so that they stay readable if they are deleted meanwhile.
    """
    unopened = iter(paths)
    most_open = max(os.sysconf("SC_OPEN_MAX") // 2, _LEAST_OPEN_FILES)
    files: deque[IO[bytes]] = deque()
    try:
        for _ in paths:
            for path in islice(unopened, most_open - len(files)):
                files.append(open(path, "rb"))  # noqa: SIM115 - it is closed below
            with files.popleft() as file:
                yield file
    finally:
        for file in files:
            file.close()


def receive_files(stream: ByteStream, directory: Path) -> None:
    """Unpack an archive of `send_files` into an empty directory, treating it as untrusted.

    Raises:
        SnapshotError: the stream ends early, or has something else than plain files.
    """
    for name, content in _read_archive(stream):
        path = directory / name
        with storage_errors(path, "write"):
            if os.path.lexists(path) and name not in os.listdir(directory):
                text = f"the snapshot has a file {name!r}, and another whose name is the same here"
                advice = "use a file system that distinguishes letter case"
                raise SnapshotError(f"{text}; {advice}", path=path)
            with open(path, "xb") as file:
                file.writelines(content)


def verify_archive(stream: ByteStream) -> SnapshotMetadata:
    """Read an archive of `send_files`, and compare it with its checksum.

    Raises:
        SnapshotError: the archive is damaged, or is not a snapshot.
    """
    files = []
    metadata = None
    for name, content in _read_archive(stream):
        if name == METADATA:
            metadata, _ = content_of(b"".join(content), Path(name))
            continue
        digest = hashlib.sha256()
        size = 0
        for chunk in content:
            digest.update(chunk)
            size += len(chunk)
        files.append(FileDigest(name, size, digest.digest()))

    if metadata is None:
        raise SnapshotError(f"not a snapshot: it has no file {METADATA}")
    if combined_checksum(files) != metadata.checksum:
        raise SnapshotCorruptionError("damaged: it does not match its checksum")
    return metadata


def _read_archive(stream: ByteStream) -> Iterator[tuple[str, Iterator[bytes]]]:
    """Yield the name and the content of each file in a tar stream.

    The stream cannot seek, so the caller must read each content before it asks for the next file.
    """
    with (
        _archive_errors(),
        tarfile.open(fileobj=cast("IO[bytes]", stream), mode="r|", bufsize=CHUNK_BYTES) as tar,
    ):
        for member in tar:
            name = member.name
            if not is_file_name(name) or member.type != tarfile.REGTYPE:
                raise SnapshotError(f"a received snapshot has a file named {name!r}: refused")
            yield name, _read_member(cast("IO[bytes]", tar.extractfile(member)))


def _read_member(file: IO[bytes]) -> Iterator[bytes]:
    with _archive_errors():
        while chunk := file.read(CHUNK_BYTES):
            yield chunk


@contextmanager
def _archive_errors() -> Iterator[None]:
    try:
        yield
    except tarfile.TarError as exc:
        raise SnapshotError(f"not a whole snapshot: {exc}") from exc

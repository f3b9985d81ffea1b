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
from dengine_sm.files import is_clutter, storage_errors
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
from dengine_sm.snapshots._stream import ByteStream

_LEAST_OPEN_FILES = 16
"""`send_files` may keep at least this many files open, whatever limit the system reports."""
MOST_METADATA_BYTES = 64 << 20
"""The size limit of the file SNAPSHOT in an archive. A full session table takes a quarter of it."""
MOST_HEADER_BYTES = 1 << 20
"""The size limit of the tar headers of one file, which `tarfile` reads into memory."""
_FILES_CHECKED_EARLY = 256
"""After each of this many files, the files so far are compared with the checksum. The time for that
grows with the square of their number.
"""


class _Hash(Protocol):
    def update(self, data: bytes, /) -> None: ...

    def digest(self) -> bytes: ...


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


def receive_files(stream: ByteStream, directory: Path, *, verifies: bool = True) -> None:
    """Unpack an archive of `send_files` into an empty directory, treating it as untrusted.

    With `verifies`, the files are compared with the archive's metadata, if it has any, as they
    arrive. Other programs may have added hidden files, so an archive with some need not match.

    Raises:
        SnapshotError: the stream ends early, has something else than plain files, or is damaged.
    """
    arrivals = _Arrivals()
    has_clutter = False
    for name, content in read_archive(stream):
        has_clutter |= is_clutter(name)
        chunks = arrivals.checked(name, content) if verifies else content

        path = directory / name
        with storage_errors(path, "write"):
            if os.path.lexists(path) and name not in os.listdir(directory):
                text = f"the snapshot has a file {name!r}, and another whose name is the same here"
                advice = "use a file system that distinguishes letter case"
                raise SnapshotError(f"{text}; {advice}", path=path)
            with open(path, "xb") as file:
                file.writelines(chunks)

    if arrivals.metadata is not None and not has_clutter:
        arrivals.verified()


def verify_archive(stream: ByteStream) -> SnapshotMetadata:
    """Read an archive of `send_files`, and compare it with its checksum.

    Raises:
        SnapshotError: the archive is damaged, or is not a snapshot.
    """
    arrivals = _Arrivals()
    for name, content in read_archive(stream):
        for _ in arrivals.checked(name, content):
            pass
    return arrivals.verified()


class _Arrivals:
    """Compares the files of an archive with its metadata, while they arrive.

    The metadata has one checksum of all files, and no list of them. So a file is known to be
    foreign if the files before it have matched that checksum; other damage shows at the end.
    """

    def __init__(self) -> None:
        self.metadata: SnapshotMetadata | None = None
        self._files: list[FileDigest] = []

    def checked(self, name: str, content: Iterator[bytes]) -> Iterator[bytes]:
        """Return a file's content, which the caller must read; raise if the file is foreign."""
        if name == METADATA:
            data = b"".join(content)
            self.metadata, _ = content_of(data, Path(name))
            return iter([data])

        if len(self._files) <= _FILES_CHECKED_EARLY and not is_clutter(name) and self._matches():
            raise SnapshotCorruptionError(f"damaged: its checksum does not cover the file {name!r}")
        return self._hashed(name, content)

    def verified(self) -> SnapshotMetadata:
        """Return the metadata after the last file; raise unless the files match it."""
        if self.metadata is None:
            raise SnapshotError(f"not a snapshot: it has no file {METADATA}")
        if not self._matches():
            raise SnapshotCorruptionError("damaged: it does not match its checksum")
        return self.metadata

    def _matches(self) -> bool:
        metadata = self.metadata
        return metadata is not None and combined_checksum(self._files) == metadata.checksum

    def _hashed(self, name: str, content: Iterator[bytes]) -> Iterator[bytes]:
        digest = hashlib.sha256()
        size_bytes = 0
        for chunk in content:
            digest.update(chunk)
            size_bytes += len(chunk)
            yield chunk
        self._files.append(FileDigest(name, size_bytes, digest.digest()))


class _HeaderGuard:
    """A stream that refuses to be read far beyond the content of the latest file."""

    def __init__(self, stream: ByteStream) -> None:
        self._stream = stream
        self._position = 0
        self.content_end = 0
        """The position at which the headers of the next file begin."""

    def read(self, size: int, /) -> bytes:
        if self._position > self.content_end + MOST_HEADER_BYTES:
            limit = f"{MOST_HEADER_BYTES >> 20} MiB"
            raise SnapshotError(f"not a snapshot: a file's tar headers are larger than {limit}")
        data = self._stream.read(size)
        self._position += len(data)
        return data


def read_archive(stream: ByteStream) -> Iterator[tuple[str, Iterator[bytes]]]:
    """Yield the name and the content of each file in a tar stream.

    The stream cannot seek, so the caller must read each content before it asks for the next file.
    """
    guard = _HeaderGuard(stream)
    with (
        _archive_errors(),
        tarfile.open(fileobj=cast("IO[bytes]", guard), mode="r|", bufsize=CHUNK_BYTES) as tar,
    ):
        for member in tar:
            name = member.name
            # A sparse file could unpack to any size, however small the archive is.
            if not is_file_name(name) or member.type != tarfile.REGTYPE or member.issparse():
                raise SnapshotError(f"a received snapshot has a file named {name!r:.200}: refused")
            if name == METADATA and member.size > MOST_METADATA_BYTES:
                sizes = f"{member.size} bytes, expected at most {MOST_METADATA_BYTES}"
                raise SnapshotError(f"not a snapshot: its file {METADATA} has {sizes}")

            guard.content_end = member.offset_data + member.size
            yield name, _read_member(cast("IO[bytes]", tar.extractfile(member)))


def _read_member(file: IO[bytes]) -> Iterator[bytes]:
    with _archive_errors():
        while chunk := file.read(CHUNK_BYTES):
            yield chunk


@contextmanager
def _archive_errors() -> Iterator[None]:
    try:
        yield
    except (tarfile.TarError, RecursionError) as exc:  # `tarfile` recurses for each extra header
        raise SnapshotError(f"not a whole snapshot: {exc}") from exc

"""Published snapshots: a directory each, with a checksum, verified before a machine sees them.

    snapshots/<term>-<index>/    what the machine wrote, and a file SNAPSHOT with its metadata

SNAPSHOT is CBOR and a CRC-32. Version 1 begins with a text, and any later one with its number:

    [machine format, term, index, SHA-256]
    [2, machine format, term, index, SHA-256, session table]      release 0.3.0 refuses it

The SHA-256 covers the files that the state machine wrote; files that are added later are ignored.
Version 2 is written only if the node has a session table. The machine's files and their checksum
are the same with and without it.

`send_files` and `receive_files` carry one to another node, or into a backup, as a tar archive.

A machine may write any number of regular files, under any names in UTF-8 except SNAPSHOT and
SNAPSHOT.tmp. `_is_file_name` is the one rule, both for writing a snapshot and for reading it.
Those two names in another letter case get a warning, or an error if the file system ignores case.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import os
import re
import tarfile
import threading
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from itertools import chain, combinations, islice, product
from pathlib import Path
from typing import IO, Protocol, cast

import attrs

from dengine_sm._base.codec import decode, encode
from dengine_sm._base.file_stamps import Stamp, new_stamp, stamp_of
from dengine_sm._base.log_once import warn_once
from dengine_sm._base.platform import sync_data
from dengine_sm._base.shortage import is_shortage, suppress_unless_shortage
from dengine_sm.contract import LogId, SnapshotMetadata
from dengine_sm.errors import (
    CorruptionError,
    SnapshotCorruptionError,
    SnapshotError,
    SnapshotFormatError,
    StorageError,
)
from dengine_sm.files import (
    checked_content,
    is_clutter,
    is_elsewhere,
    make_directory,
    remove_directory,
    require_room,
    storage_errors,
    sync_path,
    write_file,
)

_METADATA = "SNAPSHOT"
_NEW_METADATA = f"{_METADATA}.tmp"
"""The name under which `write_file` writes the metadata first."""
_CHUNK_BYTES = 1 << 20
_MAX_SEARCHED_FILES = 12
_LEAST_OPEN_FILES = 16
"""The fewest files that `send_files` may keep open, also if the system reports no limit."""
_FINISHED = re.compile(r"[0-9]{20}-[0-9]{20}")
_UNFINISHED = re.compile(
    rf"({_FINISHED.pattern}|taken|fetched|restored|recovered|old|converted|state|trial)\.new"
)

logger = logging.getLogger("dengine_sm.snapshots")


def checksum_of(directory: Path) -> bytes:
    """Return the checksum of a snapshot: 32 bytes over names, sizes and content of its files.

    Raises:
        SnapshotError: the directory holds something else than regular files with names in UTF-8.
        StorageError: the disk refused.
    """
    with storage_errors(directory, "read the snapshot"):
        return combined_checksum(map(digest_of, _written_files(directory)))


def _is_file_name(name: str) -> bool:
    """Tell whether a snapshot may have a file of this name.

    The name must not lead out of the directory, and must be text that the checksum can encode.
    """
    is_inside = name not in ("", "..") and name == Path(name).name
    return is_inside and not re.search(r"[\0\ud800-\udfff]", name)


def _written_files(directory: Path) -> list[Path]:
    paths = [path for path in directory.iterdir() if path.name != _METADATA]
    for path in paths:
        if path.is_symlink() or not path.is_file():
            raise SnapshotError(f"{path}: expected a regular file", path=path)
        if not _is_file_name(path.name):
            text = f"{directory}: has a file named {os.fsencode(path.name)!r}"
            raise SnapshotError(f"{text}, expected a name in UTF-8", path=directory)
    return paths


def refuse_reserved_names(directory: Path) -> None:
    """Raise `SnapshotError` if the metadata would overwrite a file that the machine has written."""
    _check_letter_case(directory)
    name = _NEW_METADATA
    if not os.path.lexists(directory / name):
        try:
            sessions_in(directory)  # a machine may have copied the metadata of an earlier snapshot
            return
        except SnapshotError:
            name = _METADATA
    text = f"the state machine has written a file named {name!r} into its snapshot"
    advice = "the node needs that name for the metadata, so give the file another one"
    raise SnapshotError(f"{text}; {advice}", path=directory / name)


def _check_letter_case(directory: Path) -> None:
    """Warn of a file such as `snapshot`, or refuse it if the file system ignores letter case."""
    names = os.listdir(directory)
    for name, reserved in product(names, (_METADATA, _NEW_METADATA)):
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


def digest_of(path: Path, copy: IO[bytes] | None = None) -> tuple[str, int, bytes]:
    """Return a file's name, size and SHA-256; also write its content into `copy`, if given."""
    digest = hashlib.sha256()
    with open(path, "rb") as file:
        while chunk := file.read(_CHUNK_BYTES):
            digest.update(chunk)
            if copy is not None:
                copy.write(chunk)
        return path.name, file.tell(), digest.digest()


def _covered_names(directory: Path, checksum: bytes) -> set[str] | None:
    """Find the files in a directory whose combined checksum is `checksum`, and return their names.

    The result is None if no set of files matches.

    A snapshot has no list of its files, so only the checksum tells them from files added later.
    """
    paths = [path for path in directory.iterdir() if path.name != _METADATA and path.is_file()]
    files = []
    for path in paths:
        # An unreadable file is taken for another user's. If it belongs to the snapshot, no set of
        # files matches.
        with suppress(PermissionError):
            if _is_file_name(path.name):
                files.append(digest_of(path))
    # Names such as `.DS_Store` are the likeliest to be added, but a machine may use them too.
    hidden = [file for file in files if is_clutter(file[0])]
    visible = [file for file in files if not is_clutter(file[0])]
    with_hidden = ([*visible, *some] for some in _subsets(hidden))
    for some in chain([files, visible], with_hidden, _subsets(visible), _subsets(files)):
        if combined_checksum(some) == checksum:
            return {name for name, _, _ in some}
    return None


def _subsets(files: list[tuple[str, int, bytes]]) -> Iterator[Iterable[tuple[str, int, bytes]]]:
    """Yield the proper subsets of some files, unless there are too many to try."""
    for size in range(len(files) if len(files) <= _MAX_SEARCHED_FILES else 0):
        yield from combinations(files, size)


def _own_files(directory: Path) -> list[Path]:
    """Return the files of a snapshot, without any that other programs have added to its folder."""
    paths = sorted(directory.iterdir())
    if len(paths) > 2 or any(is_clutter(path.name) for path in paths):
        with suppress_unless_shortage(SnapshotError, StorageError):
            names = _covered_names(directory, describe(directory).metadata.checksum) or ()
            return [path for path in paths if path.name in (_METADATA, *names)]
    return [path for path in paths if path.is_file() and not is_clutter(path.name)]


def combined_checksum(files: Iterable[tuple[str, int, bytes]]) -> bytes:
    """Return what `checksum_of` returns for files of these names, sizes and sha256 digests."""
    return hashlib.sha256(encode([list(file) for file in sorted(files)])).digest()


_SYNC_BYTES = 4 << 20
"""How many bytes of a snapshot are written between two syncs. A larger sync would delay the syncs
of the commit log.
"""


async def write_blocks(
    path: Path, blocks: Iterable[bytes], release: Callable[[], None] = lambda: None
) -> bytes:
    """Write a snapshot of one file, in a thread that a cancelled caller ends; return its checksum.

    Args:
        path: of the new file.
        blocks: the content.
        release: called in the thread at the end, whatever happens.

    Raises:
        StorageError: the disk refused.
    """
    begun, cancelled = threading.Event(), threading.Event()

    def write() -> bytes:
        begun.set()
        try:
            return write_block_stream(path, blocks, cancelled)
        finally:
            release()

    writing = asyncio.ensure_future(asyncio.to_thread(write))
    try:
        return await asyncio.shield(writing)
    except asyncio.CancelledError:
        cancelled.set()
        await asyncio.wait([writing])
        writing.exception()
        raise
    finally:
        # The thread has not run if the process is exiting, so `release` is called here instead.
        if writing.done() and not begun.is_set():
            release()


def write_block_stream(path: Path, blocks: Iterable[bytes], cancelled: threading.Event) -> bytes:
    """Write a snapshot of one file in the calling thread, and return the snapshot's checksum."""
    digest, size, synced = hashlib.sha256(), 0, 0
    with storage_errors(path, "write the snapshot"), open(path, "xb") as file:
        for data in blocks:
            if cancelled.is_set():
                raise SnapshotError("cancelled", path=path)
            require_room(path.parent)
            block = len(data).to_bytes(4, "big") + data
            digest.update(block)
            size += file.write(block)
            if size - synced >= _SYNC_BYTES:
                file.flush()
                sync_data(file.fileno())
                synced = size
    return combined_checksum([(path.name, size, digest.digest())])


def read_blocks(path: Path) -> Iterator[bytes]:
    """Yield the blocks that `write_blocks` wrote."""
    with open(path, "rb") as file:
        yield from _blocks_in(file)


def read_archived_blocks(archive: IO[bytes], name: str) -> Iterator[bytes]:
    """Verify an archive of `send_files`, and yield the blocks of one of its files."""
    archive.seek(0)
    verify_archive(archive)
    archive.seek(0)
    with tarfile.TarFile(fileobj=archive) as tar:
        if name not in tar.getnames():
            raise SnapshotError(f"the snapshot has no file {name!r}; take a new snapshot")
        yield from _blocks_in(cast("IO[bytes]", tar.extractfile(name)))


def _blocks_in(file: IO[bytes]) -> Iterator[bytes]:
    while size := int.from_bytes(file.read(4), "big"):
        yield file.read(size)


@attrs.frozen
class PublishedSnapshot:
    """A finished snapshot in a `SnapshotStore`."""

    metadata: SnapshotMetadata
    directory: Path
    size_bytes: int

    def files(self) -> list[Path]:
        """Return the snapshot's files, without any that other programs have added."""
        return _own_files(self.directory)

    def verify(self) -> None:
        """Read all files of the snapshot, and compare them with its checksum.

        Raises:
            SnapshotError: the snapshot is damaged.
            StorageError: the process is short of file descriptors or memory.
        """
        try:
            with storage_errors(self.directory, "read the snapshot"):
                if _covered_names(self.directory, self.metadata.checksum) is not None:
                    return
                checksum_of(self.directory)  # raises an error that names any unreadable file
        except StorageError as exc:
            if is_shortage(exc):
                raise
            raise SnapshotError(str(exc), path=self.directory) from exc
        raise _mismatch(self.directory)

    def copy_to(self, directory: Path) -> None:
        """Copy the snapshot's files into an empty directory, and verify them in the same pass.

        Raises:
            SnapshotError: the snapshot is damaged.
            OSError: the disk refused.
        """
        files = []
        for path in self.files():
            with open(directory / path.name, "xb") as copy:
                files.append(digest_of(path, copy))
        if combined_checksum(one for one in files if one[0] != _METADATA) != self.metadata.checksum:
            raise _mismatch(self.directory)


@attrs.frozen
class _Staged(PublishedSnapshot):
    """A written snapshot that is being tested before it is published.

    Its checksum has to cover every file in its directory; no added file is ignored.
    """

    stamp: Stamp | None

    def files(self) -> list[Path]:
        return sorted(self.directory.iterdir())

    def verify(self) -> None:
        if checksum_of(self.directory) != self.metadata.checksum:
            raise _mismatch(self.directory)


def _complete(directory: Path, metadata: SnapshotMetadata, sessions: bytes) -> str:
    """Sync the files that a machine has written for a snapshot, and add the metadata file.

    Return the name that the snapshot's directory gets among the node's finished snapshots.
    """
    try:
        refuse_reserved_names(directory)
    except SnapshotError as exc:
        # If the node had a session table, release 0.7.0 overwrote a machine's own file named
        # SNAPSHOT. A machine that never reads that file worked, so it gets only a warning.
        if not sessions or exc.path != directory / _METADATA:
            raise
        logger.warning("%s. Until then, the node overwrites that file", exc)
    for path in directory.iterdir():
        sync_path(path)
    last = metadata.last_included
    content = [metadata.format, last.term, last.index, metadata.checksum]
    if sessions := sessions or sessions_in(directory):
        content = [2, *content, sessions]
    write_file(directory / _METADATA, encode(content))
    return f"{last.term:020}-{last.index:020}"


def _mismatch(directory: Path) -> SnapshotCorruptionError:
    text = f"{directory}: damaged: it does not match its checksum"
    return SnapshotCorruptionError(text, path=directory)


class SnapshotStore:
    """The snapshots of a node."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._verified: tuple[bytes, Stamp | None] | None = None
        """The checksum and the file stamp of the snapshot that was verified last. While the stamp
        is unchanged, `publish` and `keep` need not read that snapshot again.
        """

    def open(self) -> None:
        """Create the directory, and delete what a crash left unfinished."""
        with storage_errors(self.directory, "open"):
            make_directory(self.directory)
            for path in self._named(_UNFINISHED):
                remove_directory(path)

    def _named(self, pattern: re.Pattern[str]) -> list[Path]:
        paths = self.directory.iterdir() if os.path.lexists(self.directory) else ()
        return [path for path in paths if pattern.fullmatch(path.name) and path.is_dir()]

    def new_directory(self, name: str) -> Path:
        """Return an empty directory for a snapshot to be written into."""
        path = self.directory / f"{name}.new"
        with storage_errors(path, "create"):
            # The store's directory may have been deleted to make room.
            if self.directory.parent.is_dir():
                make_directory(self.directory)
            remove_directory(path)
            path.mkdir()
        return path

    def stage(self, directory: Path, metadata: SnapshotMetadata, sessions: bytes) -> _Staged:
        """Put a written snapshot into an empty scratch store, for a trial that verifies it.

        Raises:
            SnapshotError: the directory has something else than regular files.
            StorageError: the disk refused.
        """
        with storage_errors(directory, "publish the snapshot"):
            target = self.directory / _complete(directory, metadata, sessions)
            stamp = new_stamp(_written_files(directory))
            os.replace(directory, target)
        if not isinstance(metadata.checksum, bytes | bytearray):
            raise _mismatch(directory)
        found = describe(target)
        return _Staged(found.metadata, target, found.size_bytes, stamp)

    def note_verified(self, staged: _Staged) -> None:
        """Note that a snapshot is verified, so `publish` and `keep` reread it only if changed."""
        self._verified = staged.metadata.checksum, staged.stamp

    def _is_verified(self, directory: Path, metadata: SnapshotMetadata) -> bool:
        with suppress(OSError, SnapshotError):
            return self._verified == (metadata.checksum, stamp_of(_written_files(directory)))
        return False

    def publish(
        self, directory: Path, metadata: SnapshotMetadata, sessions: bytes = b""
    ) -> PublishedSnapshot:
        """Make a written snapshot durable, verify it, and put it in place in one step.

        A snapshot that was received or copied keeps its session table; a new one gets `sessions`.

        Raises:
            SnapshotError: what is on the disk does not match the checksum.
            StorageError: the disk refused.
        """
        with storage_errors(directory, "publish the snapshot"):
            target = self.directory / _complete(directory, metadata, sessions)
            if not self._is_verified(directory, metadata):
                stamp = new_stamp(_written_files(directory))
                if checksum_of(directory) != metadata.checksum:
                    raise _mismatch(directory)
                self._verified = metadata.checksum, stamp
            if target.is_symlink():
                os.replace(target, _kept_path(target))
            self.remove(target)
            os.replace(directory, target)
            sync_path(self.directory)
        return describe(target)

    def paths(self) -> list[Path]:
        """Return the directories of finished snapshots, damaged or not, and no stray files."""
        return self._named(_FINISHED)

    def list(self) -> list[PublishedSnapshot]:
        """Return the snapshots whose metadata is readable, newest first."""
        found = []
        with storage_errors(self.directory, "read"):
            paths = self.paths()
        for path in paths:
            try:
                found.append(describe(path))
            except (SnapshotError, StorageError) as exc:
                if is_shortage(exc):
                    raise
                if path.exists():  # otherwise the node has just deleted this snapshot
                    logger.warning("this snapshot is not used: %s", exc)
        return sorted(found, key=lambda one: one.metadata.last_included, reverse=True)

    def keep(self, count: int, also: PublishedSnapshot | None = None) -> int:
        """Keep the newest `count` undamaged snapshots, and delete the older snapshots.

        If `also` is older than those, only the snapshots before `also` are deleted.

        Returns:
            The last log index of the oldest snapshot that is kept. If there are fewer than `count`
            undamaged snapshots, nothing is deleted and the result is 0.
        """
        for snapshot in self.list():
            try:
                # The oldest snapshot that is kept is always read, because the log is purged up to
                # it.
                if count == 1 or not self._is_verified(snapshot.directory, snapshot.metadata):
                    snapshot.verify()
                count -= 1
            except SnapshotError as exc:
                logger.warning("this snapshot is not used: %s", exc)
            if not count:
                break
        else:
            return 0
        if also is not None and also.directory < snapshot.directory:
            snapshot = also
        with storage_errors(self.directory, "delete old snapshots"):
            for path in self.paths():
                if path < snapshot.directory:
                    self.remove(path)
        return snapshot.metadata.last_included.index

    def remove(self, path: Path) -> None:
        """Delete a snapshot atomically, so that a crash never leaves a partial snapshot."""
        if path.exists() and not is_elsewhere(path):
            if foreign := {*path.iterdir()} - {*_own_files(path)}:
                make_directory(kept := _kept_path(path))
                for one in foreign:
                    os.replace(one, kept / one.name)
                logger.warning("%s: files that are no part of it were moved to %s", path, kept)
            aside = path.with_suffix(".new")
            remove_directory(aside)
            os.replace(path, aside)
            remove_directory(aside)


def _kept_path(snapshot: Path) -> Path:
    """Return an unused path beside a snapshot, for things that must outlive its deletion.

    Files that other programs have put into the snapshot's directory are moved there. So is a
    symbolic link that stands in place of that directory.
    """
    return snapshot.with_name(f"kept-from-{snapshot.name}-{os.urandom(4).hex()}")


def describe(directory: Path) -> PublishedSnapshot:
    """Return a snapshot as its metadata describes it; nothing is verified.

    Raises:
        SnapshotError, StorageError: the metadata is not readable.
    """
    path = directory / _METADATA
    with storage_errors(path, "read"):
        metadata, _ = _content_of(path.read_bytes(), path)
        size = sum(path.stat().st_size for path in directory.iterdir() if path.is_file())
    return PublishedSnapshot(metadata, directory, size)


def sessions_in(directory: Path) -> bytes:
    """Return the session table of a snapshot, or empty bytes if it has none.

    Raises:
        SnapshotError, StorageError: the metadata is not readable.
    """
    with storage_errors(path := directory / _METADATA, "read"):
        return _content_of(path.read_bytes(), path)[1] if path.exists() else b""


def _content_of(data: bytes, path: Path) -> tuple[SnapshotMetadata, bytes]:
    content = b""
    with suppress(ValueError, CorruptionError):
        match decode(content := checked_content(data, path)):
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
    known = "1 or 2" if path.name == _METADATA else "1, 2 or 3"
    return f"{path}: has {found}, expected {path.name} version {known}; {advice}"


class ByteStream(Protocol):
    """A source of bytes from which a snapshot's archive is read, such as a file."""

    def read(self, size: int, /) -> bytes:
        """Return at most `size` bytes; none at the end."""
        ...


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
    sent = []
    with closing(_opened_ahead(_own_files(directory))) as files:
        for file in files:
            status = os.fstat(file.fileno())
            member = tarfile.TarInfo(Path(file.name).name)
            member.size, member.mtime = status.st_size, int(status.st_mtime)
            yield member.tobuf(tarfile.GNU_FORMAT)
            digest = hashlib.sha256()
            while chunk := file.read(_CHUNK_BYTES):
                if checksum is not None:
                    digest.update(chunk)
                yield chunk
            if member.name != _METADATA:
                sent.append((member.name, member.size, digest.digest()))
            if padding := -member.size % tarfile.BLOCKSIZE:
                yield bytes(padding)
        if checksum is not None and combined_checksum(sent) != checksum:
            raise _mismatch(directory)
        yield bytes(2 * tarfile.BLOCKSIZE)


def _opened_ahead(paths: list[Path]) -> Generator[IO[bytes]]:
    """Yield each path as an open file, which is closed when the caller asks for the next.

    Later files are opened in advance, so that they stay readable if they are deleted meanwhile.
    """
    unopened, most = iter(paths), max(os.sysconf("SC_OPEN_MAX") // 2, _LEAST_OPEN_FILES)
    files: deque[IO[bytes]] = deque()
    try:
        for _ in paths:
            for path in islice(unopened, most - len(files)):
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
        with storage_errors(path := directory / name, "write"):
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
    files, metadata = [], None
    for name, content in _read_archive(stream):
        if name == _METADATA:
            metadata, _ = _content_of(b"".join(content), Path(name))
            continue
        digest, size = hashlib.sha256(), 0
        for chunk in content:
            digest.update(chunk)
            size += len(chunk)
        files.append((name, size, digest.digest()))
    if metadata is None:
        raise SnapshotError(f"not a snapshot: it has no file {_METADATA}")
    if combined_checksum(files) != metadata.checksum:
        raise SnapshotCorruptionError("damaged: it does not match its checksum")
    return metadata


def _read_archive(stream: ByteStream) -> Iterator[tuple[str, Iterator[bytes]]]:
    """Yield the name and the content of each file in a tar stream.

    The stream cannot seek, so the caller must read each content before it asks for the next file.
    """
    with (
        _archive_errors(),
        tarfile.open(fileobj=cast("IO[bytes]", stream), mode="r|", bufsize=_CHUNK_BYTES) as tar,
    ):
        for member in tar:
            if not _is_file_name(name := member.name) or member.type != tarfile.REGTYPE:
                raise SnapshotError(f"a received snapshot has a file named {name!r}: refused")
            yield name, _read_member(cast("IO[bytes]", tar.extractfile(member)))


def _read_member(file: IO[bytes]) -> Iterator[bytes]:
    with _archive_errors():
        while chunk := file.read(_CHUNK_BYTES):
            yield chunk


@contextmanager
def _archive_errors() -> Iterator[None]:
    try:
        yield
    except tarfile.TarError as exc:
        raise SnapshotError(f"not a whole snapshot: {exc}") from exc

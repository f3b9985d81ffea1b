"""Fills new data directories from backups, which `Node.backup` makes, and verifies old ones."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import attrs

from dengine_sm.contract import LogId, SnapshotMetadata
from dengine_sm.errors import SnapshotError, StorageError
from dengine_sm.files import DirectoryLock, remove_directory, storage_errors
from dengine_sm.log.files import check_log, create_log
from dengine_sm.node import _formats
from dengine_sm.node.directory import DataDirectory, reached_in
from dengine_sm.snapshots import (
    ByteStream,
    SnapshotStore,
    _read_exactly,
    describe,
    receive_files,
    verify_archive,
)


class _Backup:
    """A stream whose first bytes have been looked at."""

    def __init__(self, stream: ByteStream) -> None:
        self._stream = stream
        self._head = _read_exactly(stream, 5)
        self.is_dsnap = self._head == b"DSNP\0"

    def read(self, size: int) -> bytes:
        head, self._head = self._head[:size], self._head[size:]
        return head + self._stream.read(size - len(head))


def check_backup(backup: ByteStream) -> SnapshotMetadata:
    """Read a backup of any release, and compare it with its checksums.

    Raises:
        SnapshotError: it is damaged, or of an unknown format.
    """
    stream = _Backup(backup)
    if stream.is_dsnap:
        from dengine_sm._compat.stored.archive import unpack

        return unpack(stream, None)
    metadata = verify_archive(stream)
    _formats.check_known(metadata.format)
    return metadata


def restore(backup: ByteStream, data_dir: Path) -> SnapshotMetadata:
    """Create a data directory from a backup; its log starts after the backup's last entry.

    Raises:
        SnapshotError: the backup is damaged, or of an unknown format.
        StorageError: the directory holds data already, or the disk refused.
    """
    directory = DataDirectory(data_dir)
    with storage_errors(data_dir, "open"):
        if directory.is_empty():  # otherwise not even a lock file is written
            directory.open(require_data=False)
    try:
        if not directory.is_new:
            raise StorageError(
                f"{data_dir}: holds data, expected an empty directory or none; nothing was changed",
                path=data_dir,
            )
        try:
            store = SnapshotStore(directory.snapshots)
            store.open()
            metadata = _receive(_Backup(backup), store)
            create_log(directory.log, metadata.last_included, (0, 0))
        except BaseException:
            remove_directory(directory.snapshots)  # so that it can be repeated
            raise
        return metadata
    finally:
        directory.close()


def _receive(backup: _Backup, store: SnapshotStore) -> SnapshotMetadata:
    if backup.is_dsnap:
        from dengine_sm._compat.stored.convert import convert_backup

        return convert_backup(backup, store, time.time_ns() // 10**6).metadata
    written = store.new_directory("restored")
    receive_files(backup, written)
    metadata = describe(written).metadata
    _formats.check_known(metadata.format)
    return store.publish(written, metadata).metadata


@attrs.frozen
class Finding:
    """What is known of a part of a data directory."""

    path: Path
    last: LogId | None
    """The entry that it ends with; None if it is damaged."""
    problem: str | None = None


def verify_directory(data_dir: Path) -> Iterator[Finding]:
    """Read all snapshots and the log of a stopped node; change nothing.

    Raises:
        StorageError: a node is running in the directory, or it cannot be read.
    """
    lock = DirectoryLock(data_dir)
    lock.acquire(is_reader=True)
    try:
        if _formats.is_first_release(data_dir):
            from dengine_sm._compat.stored.directory import verify

            findings = verify(data_dir)
        else:
            findings = _verify(data_dir)
        text = "nothing was verified: it has no snapshot, and its log is stored elsewhere"
        yield next(findings, Finding(data_dir, None, f"{data_dir}: {text}"))
        yield from findings
    finally:
        lock.release()


def _verify(data_dir: Path) -> Iterator[Finding]:
    if unknown := _find_unknown(data_dir):
        yield unknown
        return
    newest = LogId.ZERO
    with storage_errors(data_dir / "snapshots", "read"):
        paths = sorted(SnapshotStore(data_dir / "snapshots").paths())
    for path in paths:
        try:
            snapshot = describe(path)
            snapshot.verify()
            newest = snapshot.metadata.last_included
            yield Finding(path, newest)
        except (SnapshotError, StorageError) as exc:
            yield Finding(path, None, str(exc))
    log = data_dir / "log"
    names = {path.name for path in log.glob("*")}
    if not names or "SYNCED" in names or any(log.glob("*.log")):
        yield _verify_log(log, newest)
    elif "NODE" not in names:  # with it, the entries are on the servers of a shared log
        yield Finding(
            log, None, f"{log}: not verified: an unknown kind of log, with {min(names)!r}"
        )


def _find_unknown(data_dir: Path) -> Finding | None:
    try:
        _formats.refuse_foreign(data_dir)
        stored = _formats.stored_formats(data_dir)
    except (SnapshotError, StorageError) as exc:
        return Finding(exc.path or data_dir, None, str(exc))
    for path, name in stored.items():
        try:
            _formats.check_known(name)
        except SnapshotError as exc:
            return Finding(path, None, f"{path}: {exc}")
    return None


def _verify_log(path: Path, snapshot: LogId) -> Finding:
    """Check the log, and that it continues where the newest sound snapshot ends."""
    try:
        segments, _ = check_log(path)
    except StorageError as exc:
        return Finding(path, None, str(exc))
    before, last = segments[0].before, segments[-1].last_id
    if not before <= snapshot <= last:
        return Finding(
            path,
            None,
            f"{path}: follows {before} and ends at {last}, but the newest sound "
            f"snapshot ends at {snapshot}",
        )
    if last < (reached := reached_in(path.parent)):
        return Finding(path, None, f"{path}: ends at {last}, but the node had applied {reached}")
    return Finding(path, last)

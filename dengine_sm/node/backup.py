"""Fills new data directories from backups, which `Node.backup` makes, and verifies old ones."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import attrs

from dengine_sm.contract import LogId, SnapshotMetadata
from dengine_sm.errors import SnapshotError, StorageError
from dengine_sm.files import DirectoryLock, remove_directory, storage_errors
from dengine_sm.log.files import check_log, create_log
from dengine_sm.node.directory import DataDirectory, reached_in
from dengine_sm.snapshots import ByteStream, SnapshotStore, describe, receive_files


def restore(backup: ByteStream, data_dir: Path) -> SnapshotMetadata:
    """Make a data directory of a backup; its log begins behind that.

    Raises:
        SnapshotError: the backup is damaged.
        StorageError: the directory holds data already, or the disk refused.
    """
    directory = DataDirectory(data_dir)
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
            written = store.new_directory("restored")
            receive_files(backup, written)
            metadata = store.publish(written, describe(written).metadata).metadata
            create_log(directory.log, metadata.last_included, (0, 0))
        except BaseException:
            remove_directory(directory.snapshots)  # so that it can be repeated
            raise
        return metadata
    finally:
        directory.close()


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
        names = {path.suffix or path.name for path in (data_dir / "log").glob("*")}
        if not names or names & {".log", "SYNCED"}:  # otherwise it is another kind of log
            yield _verify_log(data_dir / "log", newest)
    finally:
        lock.release()


def _verify_log(path: Path, snapshot: LogId) -> Finding:
    """Check the log, and that it goes on where the newest sound snapshot ends."""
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

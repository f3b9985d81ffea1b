"""Fills a new data directory or a new shared log from a backup, or from a range of history."""

from __future__ import annotations

import logging
import shutil
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from itertools import chain
from pathlib import Path
from typing import Any

from dengine_sm._backup.ownership import NOTE_FILE, Note, write_note
from dengine_sm._backup.reader import InContinuousBackup
from dengine_sm._base.clock import LogClock, SystemClock
from dengine_sm._base.points_in_time import Moment
from dengine_sm._history import etcd_import
from dengine_sm._history.archive import unpack_backup
from dengine_sm._history.source import OLDEST, LogRange, range_of
from dengine_sm.contract import LogId, SnapshotMetadata
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import (
    CommitLogError,
    SnapshotCorruptionError,
    StorageError,
)
from dengine_sm.files import remove_directory, storage_errors
from dengine_sm.log._embedded import create_log
from dengine_sm.node._directory import DataDirectory, hand_to_owner
from dengine_sm.snapshots import (
    ByteStream,
    PublishedSnapshot,
    SnapshotStore,
)

logger = logging.getLogger("dengine_sm.snapshots")


def restore(backup: ByteStream, data_dir: Path, *, bump_revision: int = 0) -> SnapshotMetadata:
    """Create a data directory from a backup; its log starts after the backup's last entry.

    Args:
        backup: of any release, or a snapshot of etcd.
        data_dir: new or empty.
        bump_revision: added to the revision of a key-value store, whose history is then compacted.

    Raises:
        SnapshotError: the backup is damaged, or of an unknown format.
        StorageError: the directory holds data already, or the disk refused.
        ConfigError: the revision cannot be bumped.
    """
    with filling(data_dir) as (directory, store):
        snapshot = unpack_backup(backup, store.directory)
        if bump_revision:
            snapshot = with_bumped_revision(
                snapshot, bump_revision, store.directory, is_entry=False
            )
        create_log(directory.log, snapshot.metadata.last_included, (0, 0))
        return snapshot.metadata


@contextmanager
def filling(data_dir: Path) -> Iterator[tuple[DataDirectory, SnapshotStore]]:
    """Lock a new or empty data directory for a restore; after an error it is empty again."""
    with closing(DataDirectory(data_dir)) as directory:
        with storage_errors(data_dir, "open"):
            if directory.is_empty():  # otherwise not even a lock file is written
                directory.open(require_data=False)
        if not directory.is_new:
            raise StorageError(
                f"{data_dir}: holds data, expected an empty directory or none; nothing was changed",
                path=data_dir,
            )
        store = SnapshotStore(directory.snapshots)
        try:
            yield directory, store
        except BaseException:
            for name in ("STATE", NOTE_FILE):
                (data_dir / name).unlink(missing_ok=True)
            for path in store.paths():
                remove_directory(path)
            store.open()
            with suppress(OSError):  # it is a link or a mount point, or has others' files
                store.directory.rmdir()
            for path in data_dir.glob("log-*.new"):
                with suppress(OSError):
                    path.rmdir()
            raise
        finally:
            hand_to_owner(data_dir)


def with_bumped_revision(
    snapshot: PublishedSnapshot, amount: int, directory: Path, *, is_entry: bool = True
) -> PublishedSnapshot:
    """Publish a copy with a higher revision; see `etcd_import.bump`."""
    store = SnapshotStore(directory)
    store.open()
    written, format = store.new_directory("converted"), snapshot.metadata.format
    metadata = etcd_import.bump(snapshot.directory, format, amount, written, is_entry=is_entry)
    return store.publish(written, metadata)


async def seed_log(log: Any, snapshot: PublishedSnapshot) -> int:
    """Begin a new shared log after a snapshot, and return the log's term."""
    await log.open(LogClock(SystemClock()), is_new=True)
    try:
        term: int = log.term
        if term < (last := snapshot.metadata.last_included).term:  # log ids must not go back
            raise CommitLogError(
                f"the log has the term {term}, expected at least that of the data, {last.term}. A "
                "term is the second in which a log was made: name a new log in [log.options], and "
                "check the clocks of its servers"
            )
        await log.seed(snapshot.metadata, snapshot.directory)
        return term
    finally:
        await log.close()


def restore_range(
    log_range: LogRange,
    data_dir: Path,
    backend: str,
    report: Callable[[int], object],
    since: Moment = OLDEST,
    note: Note | None = None,
) -> None:
    """Copy the snapshot, and write a log of the entries; a node that starts replays them.

    Args:
        log_range: ends at the state to restore.
        data_dir: new or empty.
        backend: the one that stored the state; empty if that is not known.
        report: is called with the size of each part that was written.
        since: the beginning of the history that is copied from a continuous backup.
        note: lets the directory take a continuous backup over.
    """
    source, snapshot, history = log_range.source, log_range.snapshot, log_range
    backup = source if isinstance(source, InContinuousBackup) else None
    if backup and snapshot:  # the range that leads up to the snapshot
        backup.report = report
        history = range_of(backup, since, Moment(snapshot.metadata.last_included.index))

    def blocks() -> Iterator[EntryBlock]:
        for block in chain(() if history is log_range else history.blocks(), log_range.blocks()):
            yield block
            report(sum(map(len, block.payloads)))

    with filling(data_dir) as (directory, store):
        store.open()
        # The log comes last. A node refuses a directory that has this record and no log.
        directory.expect(backend, log_range.format)
        for one in filter(None, {history.snapshot, snapshot}):
            copy = store.new_directory("restored")
            with storage_errors(copy, "copy the snapshot"):
                for path in one.files():
                    shutil.copyfile(path, copy / path.name)
            store.publish(copy, one.metadata)
            report(one.size_bytes)
        start, start_ms = LogId.ZERO, 0
        if history.snapshot:
            start, start_ms = history.snapshot.metadata.last_included, history.snapshot_ms
        if backup and snapshot:
            for between in (
                s for s in backup.starts() if start.index < s.index < history.last.index
            ):
                try:
                    backup.fetch(between, store.directory, report)
                except SnapshotCorruptionError as exc:
                    logger.warning("%s; the log replaces that snapshot", exc)
        if note:
            write_note(data_dir, note)
        create_log(directory.log, start, (start_ms, 0), blocks())

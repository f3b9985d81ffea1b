"""Makes a data directory of a log range of history. It works for every state machine."""

from __future__ import annotations

import logging
import shutil
from collections.abc import Callable, Iterator
from itertools import chain
from pathlib import Path

from dengine_sm._admin.backup import filling
from dengine_sm._backup.note import Note, write_note
from dengine_sm._base.points_in_time import Moment
from dengine_sm._history.continuous import InContinuousBackup
from dengine_sm._history.source import OLDEST, LogRange, range_of
from dengine_sm.contract import LogId
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import SnapshotCorruptionError
from dengine_sm.files import storage_errors
from dengine_sm.log._embedded import create_log

logger = logging.getLogger("dengine_sm.snapshots")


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

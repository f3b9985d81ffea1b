"""Reads a data directory or a shared log into a mirror's *replica*, its private set of the rows.

The rows hold unmasked secrets, so this module writes only to unnamed temporary files.
"""

import sqlite3
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from dengine_sm._base.reporting.progress import ProgressLog
from dengine_sm._mirror.database import logger
from dengine_sm._tools.application.past_rows import PastRows
from dengine_sm._tools.history.shared_log import OnServers
from dengine_sm._tools.history.source import InDirectory
from dengine_sm.contract import Entry, LogId
from dengine_sm.errors import StorageError
from dengine_sm.files import storage_errors
from dengine_sm.storage._snapshot_file import SNAPSHOT_FILE, read_archived_rows, read_rows

Source = InDirectory | OnServers

_BATCH_BYTES = 1 << 20


@contextmanager
def replica_at(source: Source, start: LogId) -> Iterator[PastRows]:
    """Yield the rows of the snapshot that ends at the log id `start`, in a temporary file."""
    try:
        with closing(sqlite3.connect("")) as database:
            database.execute("PRAGMA secure_delete = ON")
            rows = PastRows(database, lambda _: None)
            if start != LogId.ZERO:
                _install(source, start, rows)
            yield rows
    except sqlite3.Error as exc:
        raise StorageError(f"cannot keep a replica of the rows in TMPDIR: {exc}") from exc


def _install(source: Source, start: LogId, rows: PastRows) -> None:
    progress = ProgressLog(logger)
    row_count = 0
    path = Path(SNAPSHOT_FILE)
    with storage_errors(path, "read the snapshot"), ExitStack() as stack:
        if isinstance(source, OnServers):
            archive = stack.enter_context(tempfile.TemporaryFile())
            source.download(start, archive)
            blocks = read_archived_rows(archive)
        elif snapshot := source.snapshot(start):
            blocks = stack.enter_context(closing(read_rows(snapshot.directory)))
        for keys, values in blocks:
            rows.write(dict(zip(keys, values, strict=True)))
            row_count += len(keys)
            progress.info("reading the snapshot: %d stored rows so far", row_count)


def batches(source: Source, start: LogId) -> Iterator[tuple[list[Entry], float]]:
    """Yield the entries after the log id `start` without end, in batches that may be empty.

    Each batch comes with a Unix time at which the log had no later entry. If more entries are
    waiting to be read, that time is 0.
    """
    entries: list[Entry] = []
    size_bytes = 0
    asked_s = time.time()
    progress = ProgressLog(logger)
    for block in source.follow(start):
        if block is None:
            yield entries, asked_s
            entries = []
            size_bytes = 0
            asked_s = time.time()
            progress = ProgressLog(logger)
        else:
            entries += block
            size_bytes += sum(map(len, block.payloads))
            if size_bytes >= _BATCH_BYTES:
                progress.info("reading the log: at log index %d", block.last_id.index)
                yield entries, 0
                entries = []
                size_bytes = 0

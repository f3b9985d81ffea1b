"""Makes a data directory of a log range of history. It works for every state machine."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

from dengine_sm._admin.backup import filling
from dengine_sm._history.source import LogRange
from dengine_sm.contract import LogId
from dengine_sm.entries import EntryBlock
from dengine_sm.files import storage_errors
from dengine_sm.log._embedded import create_log


def restore_range(
    log_range: LogRange, data_dir: Path, backend: str, report: Callable[[int], object]
) -> None:
    """Copy the snapshot, and write a log of the entries; a node that starts replays them.

    Args:
        log_range: ends at the state to restore.
        data_dir: new or empty.
        backend: the one that stored the state; empty if that is not known.
        report: is called with the size of each part that was written.
    """

    def blocks() -> Iterator[EntryBlock]:
        for block in log_range.blocks():
            yield block
            report(sum(map(len, block.payloads)))

    with filling(data_dir) as (directory, store):
        store.open()
        start = LogId.ZERO
        if snapshot := log_range.snapshot:
            copy, start = store.new_directory("restored"), snapshot.metadata.last_included
            with storage_errors(copy, "copy the snapshot"):
                for path in snapshot.files():
                    shutil.copyfile(path, copy / path.name)
            store.publish(copy, snapshot.metadata)
            report(snapshot.size_bytes)
        directory.expect(backend, log_range.format)
        create_log(directory.log, start, (log_range.snapshot_ms if snapshot else 0, 0), blocks())

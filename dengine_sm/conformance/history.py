"""Recorded histories: entries of a node's log with their results, to test changed code.

A file is one CBOR array: the snapshot that the history begins with, or null; blocks of entries with
their results; and a checksum of each field at the end.
"""

from __future__ import annotations

import hashlib
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from dengine_sm.application import Application, Machine
from dengine_sm.codec import decode_any, encode
from dengine_sm.conformance.driver import Driver
from dengine_sm.contract import ApplyResult, Entry, LogId, SnapshotMetadata
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import DataLossError
from dengine_sm.files import storage_errors
from dengine_sm.log.files import read_sound
from dengine_sm.node.directory import DataDirectory
from dengine_sm.snapshots import PublishedSnapshot, SnapshotStore


def record(machine: type[Machine], data_dir: Path, file: Path) -> int:
    """Write what the log in a data directory holds, with the results of this code.

    Returns:
        The number of entries.

    Raises:
        DataLossError: there is no log, or no snapshot that it goes on from.
        StorageError: a node is running in the directory, or the disk refused.
    """
    directory = DataDirectory(data_dir)
    directory.open(require_data=True)
    try:
        blocks = list(read_sound(directory.log))
        start = _start(data_dir, blocks, SnapshotStore(directory.snapshots).list())
    finally:
        directory.close()
    driver = _begun(machine, start)
    try:
        first_index = driver.last_applied().index + 1
        rows, count = [], 0
        for block in blocks:
            rest = EntryBlock.of(block[max(0, first_index - block.first_index) :])
            if rest:
                results = [_words(result) for result in driver.apply(rest)]
                count += len(results)
                rows.append([rest.first_index, rest.term, rest.times, rest.payloads, results])
        content = encode([start, rows, _checksums(machine, driver)])
    finally:
        driver.close()
    with storage_errors(file, "write the history"):
        file.write_bytes(content)
    return count


def changes(machine: type[Machine], file: Path) -> Iterator[tuple[Entry | None, str, str]]:
    """Yield each entry whose result has changed, with both; at the end None for the state."""
    start, rows, checksums = decode_any(file.read_bytes())
    driver = _begun(machine, start)
    try:
        for first_index, term, times, payloads, expected in rows:
            block = EntryBlock(first_index, term, [(t, elapsed) for t, elapsed in times], payloads)
            for entry, words, result in zip(block, expected, driver.apply(block), strict=True):
                if words != _words(result):
                    yield entry, words, _words(result)
        found = _checksums(machine, driver)
        if wrong := [name for name in found if checksums.get(name) not in (None, found[name])]:
            yield None, "as recorded", f"another {', '.join(wrong)}"
    finally:
        driver.close()


def _start(
    data_dir: Path, blocks: Sequence[EntryBlock], snapshots: Sequence[PublishedSnapshot]
) -> Any:
    """Return the oldest snapshot that the log goes on from; None if the log is complete."""
    if blocks and blocks[0].first_index == 1:
        return None
    for snapshot in reversed(snapshots):
        metadata, last = snapshot.metadata, snapshot.metadata.last_included
        if blocks and last.index + 1 >= blocks[0].first_index:
            files = {path.name: path.read_bytes() for path in snapshot.directory.iterdir()}
            return [last.term, last.index, metadata.checksum, metadata.format, files]
    raise DataLossError(
        f"{data_dir}: has no log, or no snapshot that the log goes on from; expected "
        "the directory of a single node: a cluster keeps its log on its servers"
    )


def _begun(machine: type[Machine], start: Any) -> Driver:
    """Return a started machine, with the snapshot that a history begins with."""
    driver = Driver(Application(machine, Path()), {})
    driver.start()
    if start is not None:
        term, index, checksum, form, files = start
        with tempfile.TemporaryDirectory(prefix="dengine-sm-") as directory:
            for name, content in files.items():
                (Path(directory) / Path(name).name).write_bytes(content)
            driver.install(SnapshotMetadata(LogId(term, index), checksum, form), Path(directory))
    return driver


def _checksums(machine: type[Machine], driver: Driver) -> dict[str, bytes]:
    contents = {name: driver.machine.get(name.encode()) for name in machine.fields}
    return {
        name: hashlib.sha256(content).digest()
        for name, content in contents.items()
        if content is not None
    }


def _words(result: ApplyResult) -> str:
    """Return a result in readable words; without the line of an error, which may move."""
    try:
        match decode_any(result.value or b""):
            case [None, [error, *_]]:
                return f"fails with {error}"
            case [str(kind), fields]:
                return f"raises {kind}: {fields}"
            case [int(), value]:
                return f"returns {value!r}"
    except ValueError:
        pass
    return f"{result.outcome.value}, {result.value!r}"

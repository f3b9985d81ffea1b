"""Recorded histories: the calls in a node's log and what they did, to test changed code.

A log entry is an *effect*, which holds changed rows, or in release 6286cdb a *call*, which holds a
command and its arguments. A history file is one CBOR array, with these items:

1. the snapshot before the calls, or null;
2. blocks of calls, with their results;
3. a checksum of each field after the last call;
4. the rows before the first effect;
5. a batch for each effect (see `rerun.py`).
"""

from __future__ import annotations

import hashlib
import os
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing
from itertools import groupby, takewhile
from pathlib import Path
from typing import Any

import attrs

from dengine_sm._base.codec import decode_any, encode
from dengine_sm.application import Application, Machine
from dengine_sm.application._containers.containers import Changes
from dengine_sm.application._model.scope import OwnRows
from dengine_sm.application._runtime import calls, effects
from dengine_sm.conformance._application.rerun import Batch, Change, Rerun, words_of
from dengine_sm.conformance._faults.nondeterminism import NondeterminismDetector
from dengine_sm.conformance._subject.driver import Driver
from dengine_sm.contract import ApplyResult, Entry, LogId, SnapshotMetadata
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import ConfigError, DataLossError, DEngineError
from dengine_sm.files import storage_errors
from dengine_sm.log._embedded import read_sound
from dengine_sm.node._state.data_directory import DataDirectory
from dengine_sm.snapshots import PublishedSnapshot, SnapshotStore
from dengine_sm.storage._overlay import Patched


@attrs.frozen
class Recorded:
    """A summary of the history file that `record` has written."""

    entries: int
    unchecked: Counter[str]
    """The number of calls, by the command's name, that the recording code could not reproduce. A
    test of changed code does not compare these calls.
    """


def record(machine: type[Machine], data_dir: Path, file: Path) -> Recorded:
    """Write a history file: the calls in a data directory's log, and what `machine` does for each.

    Raises:
        DataLossError: there is no log, or no snapshot that the log continues.
        ConfigError: the data is of another class.
        StorageError: a node is running in the directory, or the disk refused.
    """
    with closing(DataDirectory(data_dir)) as directory:
        directory.open_to_read()
        blocks = list(read_sound(directory.log))
        start = _start(data_dir, blocks, SnapshotStore(directory.snapshots).list())

    first_index = start[1] + 1 if start else 1
    log = [entry for block in blocks for entry in block if entry.index >= first_index]
    first_rows = _rows_at(machine, start)
    old_entries = [] if first_rows else [*takewhile(_is_before_switch, log)]
    batches = _record_effects(machine, first_rows, log)

    try:
        replayed = _record_calls(machine, start, old_entries)
    except DEngineError:
        if not batches:
            raise
        # The class has changed since those calls were logged, so only the effects are recorded.
        replayed = _record_calls(machine, None, [])
        log = log[len(old_entries) :]

    with storage_errors(file, "write the history"):
        file.write_bytes(encode([*replayed, first_rows, batches]))

    steps = [step for batch in batches for step in batch[-1]]
    unchecked = [
        calls.call_in(calls.decoded(command)) for _, command, _, words in steps if words is None
    ]
    return Recorded(len(log), Counter(call.name for call in unchecked if call))


def changes(machine: type[Machine], file: Path) -> Iterator[Change]:
    """Yield each call in a history file that behaves differently now, as a `Change`.

    The oldest logs (release 6286cdb) hold calls instead of changed rows. For these calls, the final
    state is compared too, and a difference in it is yielded with None as its entry.
    """
    start, rows, checksums, *of_effects = decode_any(file.read_bytes())
    blocks = [
        EntryBlock(index, term, [*map(tuple, times)], data) for index, term, times, data, _ in rows
    ]

    results, observed_checksums = _replay(machine, start, blocks)
    for block, row, block_results in zip(blocks, rows, results, strict=True):
        for entry, expected, observed in zip(block, row[-1], block_results, strict=True):
            if expected not in (None, observed):
                yield entry, expected, observed

    wrong = [
        name
        for name in observed_checksums
        if checksums.get(name) not in (None, observed_checksums[name])
    ]
    if wrong:
        yield None, "as recorded", f"another {', '.join(wrong)}"

    if of_effects:
        yield from Rerun(machine).changes(*of_effects)


# Effects


def _rows_at(machine: type[Machine], start: Any) -> Changes:
    """Return the rows from which a recorded history starts: those of the snapshot `start`.

    The result is empty if there is no snapshot, or if the snapshot is from when the log still held
    calls. The log's first effect then contains all rows.
    """
    application = Application(machine, Path())
    if start and not application.reads(start[3]):
        raise _of_another_class(machine, start[3])
    if start and start[3] == application.snapshot_format:
        with closing(_begun(machine, start)) as driver:
            state = driver.machine.state
            if state.progress.switched_at:
                return dict(state.rows.scan(b"", None))
    return {}


def _of_another_class(machine: type[Machine], found: str) -> ConfigError:
    return ConfigError(f"the data is of {found!r}, not {machine.data_name}; name that class")


def _is_before_switch(entry: Entry) -> bool:
    return effects.switch_version(calls.decoded(entry.data)) is None


def _record_effects(
    machine: type[Machine], first_rows: Changes, log: Sequence[Entry]
) -> list[Batch]:
    """Run the calls of each commit in `log` again, and return a record of what they did.

    There is one record for each commit, whose calls run on the state before that commit.
    """
    stored = {**first_rows}
    batches = []
    state = Patched(OwnRows(), stored)
    rerun = Rerun(machine)
    detector = NondeterminismDetector(Path(os.devnull))
    for entry, effect in effects.commits(state, stored.update, log):
        for call in map(calls.call_in, map(calls.decoded, effects.notes_of(effect)[2])):
            if call and call.data_name and call.data_name != machine.data_name:
                raise _of_another_class(machine, call.data_name)
        batches.append(rerun.record(state, entry.index, effect, detector))
    return batches


# Entries that are calls, as release 6286cdb logged them


def _record_calls(machine: type[Machine], start: Any, log: Sequence[Entry]) -> list[Any]:
    """Replay a log in the old format, whose entries are calls; return the data to record.

    The data has each call's result and each field's final checksum. The log is replayed twice, and
    whatever differs between the runs is left out, since no test could rely on it.
    """
    if not any(entry.data for entry in log):
        return [None, [], {}]

    blocks = [EntryBlock.of([*part]) for _, part in groupby(log, lambda entry: entry.term)]
    results, checksums = _replay(machine, start, blocks)
    second_results, second_checksums = _replay(machine, start, blocks)

    rows = []
    for block, first, second in zip(blocks, results, second_results, strict=True):
        words = [
            result if result == repeated else None
            for result, repeated in zip(first, second, strict=True)
        ]
        rows.append([block.first_index, block.last_id.term, block.times, block.payloads, words])
    return [start, rows, dict(sorted(checksums.items() & second_checksums.items()))]


def _replay(
    machine: type[Machine], start: Any, blocks: Sequence[EntryBlock]
) -> tuple[list[list[str]], dict[str, bytes]]:
    """Apply blocks of entries; return their results, and a checksum of each field at the end."""
    with closing(_begun(machine, start)) as driver:
        results = [[*map(_words, driver.apply(block))] for block in blocks]
        return results, _checksums(machine, driver)


def _start(
    data_dir: Path, blocks: Sequence[EntryBlock], snapshots: Sequence[PublishedSnapshot]
) -> Any:
    """Return the snapshot from which a history starts; None if the log begins at index 1.

    It is the oldest snapshot after which the log still has all entries, in the form
    `[term, index, checksum, format, content of each file by its name]`.
    """
    if blocks and blocks[0].first_index == 1:
        return None

    for snapshot in reversed(snapshots):
        metadata = snapshot.metadata
        last = snapshot.metadata.last_included
        if blocks and last.index + 1 >= blocks[0].first_index:
            files = {path.name: path.read_bytes() for path in snapshot.directory.iterdir()}
            return [last.term, last.index, metadata.checksum, metadata.format, files]

    raise DataLossError(
        f"{data_dir}: has no log, or no snapshot that the log continues; expected "
        "the directory of a single node: a cluster keeps its log on its servers"
    )


def _begun(machine: type[Machine], start: Any) -> Driver:
    """Start a machine, and install the history's first snapshot `start`, unless that is None."""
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
    return words_of((result.succeeded, result.value))

"""SNAP: writing and installing snapshots."""

from __future__ import annotations

import asyncio
import os
import shutil
import tempfile
import tracemalloc
from collections.abc import Callable, Coroutine, Iterator, Sequence
from pathlib import Path
from typing import Any

from dengine_sm._adapters.capabilities import is_reproducible
from dengine_sm._base.reporting.source_lines import defined_at
from dengine_sm._base.system.platform import IS_FREE_THREADED
from dengine_sm._base.system.processes import anonymous_memory
from dengine_sm.conformance._checks.optional_methods import reproducible_snapshots
from dengine_sm.conformance._engine import faults as engine_faults
from dengine_sm.conformance._harness.findings import describe_error, require
from dengine_sm.conformance._harness.fork_server import Process, open_files
from dengine_sm.conformance._harness.skips import not_bound
from dengine_sm.conformance._subject.divergence import blame_the_snapshot
from dengine_sm.conformance._subject.driver import Driver
from dengine_sm.conformance._subject.example_commands import at_once
from dengine_sm.conformance._subject.large_states import (
    PROBES,
    REMEDY,
    Growth,
    growth_of,
    large_sample,
    measure,
    noise,
)
from dengine_sm.conformance._subject.long_logs import affordable
from dengine_sm.conformance._subject.subject import Subject, engine_of
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.contract import LogId, SnapshotMetadata
from dengine_sm.entries import EntryBlock
from dengine_sm.kv import KeyValueStateMachine, MemoryEngine, Put, encode_command
from dengine_sm.snapshots import checksum_of, refuse_reserved_names
from dengine_sm.storage._model import brief

_ITEM_BYTES = (64 << 10, 4 << 10, 400)
_FILL_BUDGET_S = 4.0
_LONG_TEXT = "let Workload.grow store a text of 400 characters, if an item can hold one"


def apply_meanwhile(case: Case) -> None:
    """Apply the second half of the log while a snapshot of the first half is written."""
    driver = case.open(applied=case.chunks[: case.half])
    directory = case.trial.directory() / "snapshot"
    metadata = driver.snapshot(directory, case.chunks[case.half :])
    if not has_its_checksum(case, metadata, directory):
        return
    other = case.open(name="another machine")
    other.install(metadata, directory)
    case.expect_state("the installed state", other, metadata.last_included)
    blame_the_snapshot(case, metadata.last_included.index)


def apply_beside_a_large_state(trial: Trial) -> None:
    """Apply entries while a snapshot of a large state is written."""
    # The views of an engine have been tested on larger states already.
    count = trial.effort(200 if trial.is_only_an_engine else 1000, 3000, 50_000)
    large = large_sample(trial, affordable(trial, count))
    trial.attempt(apply_meanwhile, [*large, *trial.sample(50)], [*trial.sample(100), *large])


def expire_after_an_install(trial: Trial) -> None:
    """Let a key expire after a snapshot, which random histories may never do."""
    expiring = encode_command(Put(b"a", b"1", 10))
    trial.attempt(install_and_go_on, [[(expiring, 0)], [(b"", 1000)]])


def compare_with_memory_engine(case: Case) -> None:
    """Expect the snapshot that `MemoryEngine` gives, and install that one."""
    driver = case.open(applied=case.chunks)
    installed = case.open(name="another machine")
    reference = Driver(KeyValueStateMachine(case.trial.directory(), MemoryEngine(Path())), {})
    reference.start()
    reference.apply_all(case.chunks)
    metadata, directory = case.snapshot(reference)
    reference.close()
    expected = _contents(directory)
    case.expect("files of the snapshot", expected, _contents(case.snapshot(driver)[1]))
    installed.install(metadata, directory)
    case.expect_state("the state from the other engine", installed, metadata.last_included)
    observed = _contents(case.snapshot(installed)[1])
    case.expect("files of a snapshot after the install", expected, observed)


def compare_replicas(trial: Trial) -> None:
    """Compare the snapshots of a custom machine's replicas, if it declares them reproducible."""
    if not is_reproducible(trial.unstarted):
        not_bound("the machine does not declare has_reproducible_snapshots")
    reproducible_snapshots(trial)


def measure_memory(trial: Trial) -> None:
    """Measure the memory of processes that write and install a snapshot of a large state."""
    if (items := _large_items(trial)) is None:
        with trial.case() as case:
            case.open()  # the state may not grow because the machine does not even start
        if trial.findings:
            return

        what = "the memory for a snapshot of a large state"
        trial.partly_tested(what, _LONG_TEXT if growth_of(trial) else REMEDY)
        return

    growth, item_bytes = items
    size = trial.effort(24, 64, 512) << 20
    count = size // item_bytes
    # If the full state takes too long to build, nothing is measured. A copy of a smaller state
    # could not be told from the machine's ordinary buffers.
    if not trial.has_engine and affordable(trial, count, _FILL_BUDGET_S) < count:
        what = f"the memory for a snapshot of {count:,} items, which take too long to add"
        trial.partly_tested(what, "let Workload.grow store a longer text, or speed up commands")
        return

    with trial.case() as case:
        directory = trial.directory()
        first = Case(trial, trial.with_settings(at_once(growth.earlier))).chunks
        # The workload's `grow` may be a lambda, which cannot be pickled. With None, the other
        # process takes `grow` from its own copy of the workload.
        command = None if trial.workload.grow else growth.command
        process = trial.spawn(_fill, directory, first, command, count, item_bytes)
        # Allow as much growth as applying has caused, because a snapshot fills the same buffers
        # of the engine.
        most = _growth(process) + size * 2 // 3
        process = trial.spawn(_copy, directory, trial.directory())
        if next(process) > size // 2:
            not_bound("after a start, over half of the state is in memory anyway")

        # Allow for the rows that an engine's scan loads at once, although with such large rows
        # that page may be most of the state. `scan_in_bounded_memory` tests the engine's
        # paging with small rows.
        page = next(process)
        most += 2 * page

        # Free-threaded Python reuses freed memory late, by an amount that varies between runs.
        if IS_FREE_THREADED:
            most += 32 << 20

        for call in ("generate_snapshot_data", "apply_snapshot_from_file"):
            used = _growth(process)
            if used > most:
                expected = f"at most {most >> 20} MiB for a state of {size >> 20} MiB"
                case.expect(f"memory for {call}()", expected, f"{used >> 20} MiB")

        # The allowance for buffers could hide a copy of the state, so Python objects are
        # measured too. Two pages are allowed, because the background check after a start reads
        # a page of its own.
        if (peak := next(process)) > size * 2 // 3 + 2 * page:
            expected = f"well below the state's {size >> 20} MiB"
            case.expect("Python objects to read all rows", expected, f"{peak >> 20} MiB")


def fail_snapshots(trial: Trial) -> None:
    """Expect cancelled, unwritable and damaged snapshots to change nothing."""

    def run(case: Case) -> None:
        driver = case.open(applied=case.chunks)
        last = driver.last_applied()
        for number in range(trial.effort(6, 50, 500)):
            directory = trial.directory()
            case.history = [f"generate_snapshot_data(at {last}), cancelled"]
            error = driver.run(_cancel(driver.machine, directory, number * 0.0003))
            case.expect("error of a cancelled snapshot", "", error)
            case.expect("files open after a cancelled snapshot", [], open_files(directory))
            shutil.rmtree(directory)

        driver.note("generate_snapshot_data(into a missing directory)")
        writing = driver.machine.generate_snapshot_data(directory, last)
        case.expect("a snapshot into a missing directory", "an error", _error(driver, writing))
        case.expect_state("the state after failed snapshots", driver, last)
        metadata = driver.snapshot(directory)
        for path in directory.iterdir():
            path.write_bytes(b"nonsense")

        other = case.open(name="another machine")
        installing = other.machine.apply_snapshot_from_file(metadata, directory)
        case.expect("installing a damaged snapshot", "an error", _error(other, installing))
        case.expect("last_applied() after that", LogId.ZERO, other.last_applied())

    count = trial.effort(1200 if trial.is_only_an_engine else 3000, 12_000, 120_000)
    trial.attempt(run, large_sample(trial, affordable(trial, trial.if_fast(count))))


def has_its_checksum(case: Case, metadata: SnapshotMetadata, directory: Path) -> bool:
    """Tell whether `metadata` has the checksum of the snapshot's files; note a finding if not."""
    if not (is_right := metadata.checksum == checksum_of(directory)):
        expected = "dengine_sm.snapshots.checksum_of(new_snapshot_dir), of the finished files"
        place = defined_at(case.trial.unstarted, "generate_snapshot_data")
        what = "the checksum that generate_snapshot_data() returns"
        case.add(what, expected, brief(metadata.checksum) + place)
    return is_right


def install_and_go_on(case: Case) -> None:
    """Install a snapshot from the middle of the log, apply the rest, and compare the state.

    No machine may change the snapshot's files, or need them after the install.
    """
    before = case.chunks[: case.half]
    after = case.chunks[case.half :]
    source, first, second = (case.open(name=name) for name in ("the source", "one", "another"))
    source.apply_all(before)
    metadata, directory = case.snapshot(source)
    checksum = checksum_of(directory)  # SNAP-1 tests the checksum that the machine has returned
    refuse_reserved_names(directory)

    first.install(metadata, directory)
    for driver in (first, source):
        driver.apply_all(after)
        driver.flush()
        case.close(driver)
        is_same = checksum_of(directory) == checksum
        require("the files of a finished snapshot", is_same, "no change", "they have changed")

    second.install(metadata, directory)
    case.history.append("the snapshot is deleted")
    shutil.rmtree(directory)
    if len(case.log) % 2:
        case.restart_if_durable(second)

    case.expect_state("the state without its snapshot", second, metadata.last_included)
    case.apply(second, *after)
    case.restart_if_durable(second)
    case.expect_state("the state after an install and more entries", second, case.last_id)


def _contents(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


async def _cancel(machine: Any, directory: Path, after_s: float) -> str:
    """Cancel a snapshot after a delay; return what it raised instead of `CancelledError`."""
    call = machine.generate_snapshot_data(directory, machine.last_applied())
    writing = asyncio.ensure_future(call)
    await asyncio.sleep(after_s)
    writing.cancel()
    await asyncio.wait([writing])
    error = None if writing.cancelled() else writing.exception()
    return describe_error(error) if error else ""


def _error(driver: Driver, call: Coroutine[Any, Any, Any]) -> str:
    try:
        driver.run(call)
    except Exception:
        return "an error"
    return "no error"


def _large_items(trial: Trial) -> tuple[Growth, int] | None:
    """Return a way to add items to the state, and the size of a long text that an item can hold.

    Return None if the state cannot grow, or if no item holds any size in `_ITEM_BYTES`. The check
    is skipped if the state is declared to be bounded.
    """
    if trial.workload.is_bounded:
        not_bound("the state is declared to be bounded")
    if growth := growth_of(trial):
        for size in _ITEM_BYTES:
            # A snapshot may compress the text, but not to half.
            if trial.is_key_value or measure(trial, growth, noise(size))[1] > PROBES * size // 2:
                return growth, size
    return None


def _fill(
    subject: Subject,
    directory: Path,
    first: Sequence[EntryBlock],
    command: Callable[[int, str], bytes] | None,
    count: int,
    item_bytes: int,
) -> Iterator[int]:
    """Build a large state of about `count` items; this runs in a forked process.

    Each item is added by `command`, or by the workload's `grow` if `command` is None. So that the
    caller can measure memory, yield the process's memory in bytes before the items are added. Yield
    0 to signal the end.
    """
    command = command or (subject.workload.grow if subject.workload else None)
    assert command is not None
    driver = subject.open(directory)
    driver.apply_all(first)
    times = first[-1].times[-1] if first else (1, 1)
    step = (1 << 20) // item_bytes

    yield anonymous_memory(os.getpid())
    for start in range(0, count, step):
        commands = [command(start + number, noise(item_bytes)) for number in range(step)]
        last = driver.last_applied()
        driver.apply(EntryBlock(last.index + 1, last.term or 1, [times] * step, commands))

    driver.stop()
    yield 0


def _copy(subject: Subject, directory: Path, empty: Path) -> Iterator[int]:
    """Start a machine on a large state, write a snapshot, and install it in a second machine.

    Five measurements of memory are yielded on the way, in bytes:

    1. the size of all Python objects after the start;
    2. their peak size during a scan of the engine, or 0 without an engine;
    3. the memory of the process just before the snapshot is written;
    4. the memory of the process just before the snapshot is installed;
    5. the peak size of Python objects up to the end of writing the snapshot.
    """
    other = subject.open(empty)
    snapshot = Path(tempfile.mkdtemp(dir=directory.parent)) / "snapshot"
    tracemalloc.start()
    driver = subject.open(directory)
    yield tracemalloc.get_traced_memory()[0]
    engine = engine_of(driver.machine)
    yield 0 if engine is None else engine_faults.page_bytes(engine)
    yield anonymous_memory(os.getpid())
    metadata = driver.snapshot(snapshot)
    _, peak = tracemalloc.get_traced_memory()
    yield anonymous_memory(os.getpid())
    other.install(metadata, snapshot)
    yield peak


def _growth(process: Process) -> int:
    """Return the peak growth of another process's memory during one step of its work, in bytes.

    The process runs a generator, which must yield the process's memory size when the step begins,
    and yield again when the step ends.
    """
    before: int = next(process)
    highest = before
    while not process.connection.poll(0.001):
        highest = max(highest, anonymous_memory(process.pid))
    return highest - before

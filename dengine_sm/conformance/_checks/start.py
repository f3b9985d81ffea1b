"""START: constructing, starting and stopping."""

from __future__ import annotations

import gc
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import attrs

from dengine_sm._base.system.processes import held_resources
from dengine_sm.conformance._harness.findings import describe_error
from dengine_sm.conformance._harness.fork_server import open_files
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.conformance._subject.trial import Trial
from dengine_sm.contract import Entry, SnapshotMetadata, Survives
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import NotRunningError, StorageError
from dengine_sm.plugins._loader.load import declared_survives

_ROUNDS = 50
_MOST_ROUNDS = 150
_INTERVAL = 20
_MOST_LEAKED = 300
"""START-2 ends early once the process holds this many more resources of one kind, so that it does
not run out of descriptors.
"""


def construct(trial: Trial) -> None:
    """Compare a directory's files before and after a machine is constructed on it."""
    declared = declared_survives(type(trial.unstarted))
    tested = trial.subject.survives
    if [*Survives].index(declared) > [*Survives].index(tested):
        trial.warn(
            f"the class declares that its state survives {declared.value}, which is not tested",
            f"set survives = Survives.{declared.name} in its Backend or test class too",
        )

    used = trial.directory()
    with trial.case(trial.sample(20)) as case:
        case.open(used, applied=case.chunks).stop()
        for name, directory in (("a new", trial.directory()), ("a used", used)):
            before = _files(directory), open_files(directory)
            machine = case.open(directory, start=False).machine
            after = _files(directory), open_files(directory)
            case.expect(f"files and descriptors in {name} directory", before, after)
            case.expect("is_running() before start()", False, machine.is_running())


def restart_many_times(trial: Trial) -> None:
    """Count the resources that a process holds while its machine starts and stops."""
    with trial.case(trial.sample(60)) as case:
        directory = trial.directory() / "state"
        directory.mkdir()
        held: list[Counter[str]] = []
        refusal = ""
        case.history = ["repeat: start, apply a chunk, read in another thread, and stop"]
        for call, expected, observed in trial.spawn(_live, directory, case.chunks):
            if call == "held":
                held.append(observed)
            elif call == "refused":
                refusal = observed
            else:
                case.expect(call, expected, observed)

        if refusal:
            trial.warn(
                f"if its directory cannot be opened, start raises {refusal}",
                "raise StorageError, as dengine_sm.files.storage_errors does",
            )

        for kind in _rising(held):
            more = held[-1][kind] - held[-2][kind]
            what = f"{_INTERVAL} more starts and stops"
            if more >= _INTERVAL * 0.8:  # other threads may end meanwhile
                case.expect(f"{kind} after {what}", "no more", f"{more} more")
            else:
                trial.warn(
                    f"the process holds {more} more {kind} after {what}",
                    "release them in stop, unless they belong to a pool that has a limit",
                )


def call_while_stopped(trial: Trial) -> None:
    """Expect `NotRunningError` of every call before `start` and after `stop`."""
    with trial.case(trial.sample(10)) as case:
        (chunk, *_) = case.chunks
        for call, observed in trial.spawn(_use_while_stopped, trial.directory(), chunk):
            case.history = []
            if observed:
                case.expect(call, "NotRunningError", observed)
            case.history = [call]  # the finding names this call if the process dies


def _files(directory: Path) -> dict[str, tuple[int, int]]:
    stats = {str(path): path.stat() for path in [directory, *directory.rglob("*")]}
    return {path: (stat.st_size, stat.st_mtime_ns) for path, stat in stats.items()}


def _rising(held: Sequence[Counter[str]]) -> list[str]:
    """Return the kinds of resources whose count has risen from each measurement to the next."""
    return [kind for kind in held[0] if all(old[kind] < new[kind] for old, new in pairwise(held))]


def _live(
    subject: Subject, directory: Path, chunks: Sequence[Sequence[Entry]]
) -> Iterator[tuple[str, Any, Any]]:
    """Start and stop a machine many times; yield (what, expected, observed) to compare (START-2).

    Two kinds of tuple are no comparisons. ("held", None, counts) has the resources that the process
    holds after every `_INTERVAL` restarts, which show leaks. ("refused", None, text) describes a
    wrong error from a start that was made to fail; the text is empty if nothing was wrong.
    """
    tempfile.tempdir = str(directory.parent)
    driver = subject.open(directory, start=False)
    machine = driver.machine
    reader = ThreadPoolExecutor(1)
    held: list[Counter[str]] = []

    for number in range(1, _MOST_ROUNDS + 1):
        # A failed start precedes every fifth round, and every round after `_ROUNDS`. A leak in a
        # failed start then grows with each restart, so it fails the check like any other leak.
        if number % 5 == 1 or number > _ROUNDS:
            yield "refused", None, _fail_to_start(driver, directory)

        driver.start()
        applied = driver.last_applied()
        # Each round writes, because a machine may start a thread only at its first write.
        last = chunks[-1][-1]
        again = [attrs.evolve(last, index=applied.index + 1)]
        chunk = next(
            (candidate for candidate in chunks if candidate[0].index == applied.index + 1), again
        )
        driver.apply(EntryBlock.of(chunk))
        applied = chunk[-1].log_id

        driver.start()
        yield "last_applied() after a second start()", applied, driver.last_applied()

        # Read in a thread that stays alive after the stop, as the threads of a node do.
        reader.submit(driver.state).result()
        driver.stop()
        driver.stop()
        gc.collect()
        yield "files that are open after stop()", [], open_files(directory)
        yield "is_running() after stop()", False, machine.is_running()

        if (number - _ROUNDS) % _INTERVAL == 0:
            held.append(Counter({**held_resources(), "files": len([*directory.parent.iterdir()])}))
            yield "held", None, held[-1]
            leaked = max((held[-1][kind] - held[0][kind] for kind in _rising(held)), default=0)
            if number >= _ROUNDS and not 0 < leaked < _MOST_LEAKED:
                return


def _fail_to_start(driver: Any, directory: Path) -> str:
    """Start a machine while a file is in place of its directory; describe the error.

    Return an empty string if the start succeeds, or raises the proper `StorageError`.
    """
    aside = directory.rename(directory.with_name("aside"))
    directory.touch()
    error = ""
    try:
        driver.start()
    except Exception as exc:
        error = "" if isinstance(exc, StorageError) else describe_error(exc)
    driver.stop()
    directory.unlink()
    aside.rename(directory)
    return error


def _use_while_stopped(
    subject: Subject, directory: Path, chunk: Sequence[Entry]
) -> Iterator[tuple[str, str]]:
    """Make every call of a machine before `start` and after `stop`, for START-3.

    Yield (call, "") before each call, so that the caller can name it if the process dies. If the
    call does not raise `NotRunningError`, also yield (call, what it did instead).
    """
    driver = subject.open(directory, start=False)
    for when in ("before start()", "after stop()"):
        if when == "after stop()":
            driver.start()
            driver.apply(chunk)
            driver.stop()

        for name, call in _calls(driver.machine, directory.parent, chunk).items():
            yield f"{name}() {when}", ""
            try:
                observed = f"returned {driver.finish(call())!r}"
            except NotRunningError:
                continue
            except Exception as exc:
                observed = describe_error(exc)
            yield f"{name}() {when}", observed


def _calls(machine: Any, parent: Path, chunk: Sequence[Entry]) -> dict[str, Callable[[], Any]]:
    """Return every call that reads or changes state, by name."""
    last = chunk[-1].log_id
    metadata = SnapshotMetadata(last, bytes(32))
    snapshot = Path(tempfile.mkdtemp(dir=parent))

    arguments: dict[str, tuple[Any, ...]] = {
        "apply_chunk": (chunk,),
        "last_applied": (),
        "get": (b"a",),
        "len": (),
        "is_empty": (),
        "generate_snapshot_data": (snapshot, last),
        "apply_snapshot_from_file": (metadata, snapshot),
        "entry_term": (1,),
        "update_last_applied": (last,),
        "persist_last_applied": (last,),
        "snapshot_metadata": (),
        "update_last_snapshot_metadata": (metadata,),
        "persist_last_snapshot_metadata": (metadata,),
        "save_hard_state": (),
        "flush": (),
        "flush_async": (),
        "reset": (),
        "scan_prefix": (b"",),
    }
    return {
        name: partial(getattr(machine, name), *values)
        for name, values in arguments.items()
        if hasattr(machine, name)
    }

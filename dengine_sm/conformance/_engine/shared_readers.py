"""Tests shared readers beside busy, stopped and killed writers; see `SupportsSharedReaders`.

A *shared reader* is a read-only handle on an engine's directory, which any process may open. The
*writer* is the engine itself, and a *shared view* is a view that a shared reader has opened.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, suppress
from itertools import count
from pathlib import Path

from dengine_sm._base.concurrency.frames import reference_counting_only
from dengine_sm.conformance._engine.operations import generation, generation_of, latest_generation
from dengine_sm.conformance._harness.fork_server import Process, open_files
from dengine_sm.conformance._harness.skips import not_bound
from dengine_sm.conformance._subject.subject import Subject, engine_of
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.files import IDENTITY_FILE
from dengine_sm.storage._model import MismatchError
from dengine_sm.storage._store import directory_bytes
from dengine_sm.storage.engine import Engine, SharedReader, View, shared_reader_method

_ROWS = 200
_THREADS = 3
_STOPS = 3
_BLOCKED_S = 2.0
_OVERWRITES = 96
_VALUE_BYTES = 128 << 10
NOT_SHARED = "the machine has no engine with open_shared_reader"


def shared_readers(trial: Trial) -> None:
    """Run the scenarios of SHARE-1, each on a new state, until one of them has a finding."""
    if not shared_reader_method(engine_of(trial.unstarted)):
        not_bound(NOT_SHARED)
    for part in (_without_a_state, _in_one_process, _beside_killed_writers, _lost_views):
        with trial.case() as case:
            part(case, trial.state_directory())
        if trial.findings:
            return


def _writer(subject: Subject, directory: Path) -> closing[Engine]:
    return closing(subject.open_engine(directory).engine)


def _reader(subject: Subject, directory: Path) -> closing[SharedReader]:
    return closing(subject.engine(directory).open_shared_reader())


def _shown_by(view: View) -> int:
    return generation_of(view, _ROWS, "a shared view")


def _latest(source: Engine | SharedReader, least: int, what: str = "a new shared view") -> int:
    """Open a view, and return the number of the last test write that is visible in it.

    Each test write sets the rows to its own number. The check fails if the number is below `least`,
    or if only a part of a write is visible.
    """
    return latest_generation(source, _ROWS, least, what)


def _without_a_state(case: Case, directory: Path) -> None:
    with suppress(Exception), _reader(case.trial.subject, directory) as reader:
        reader.view().close()
    case.history.append("open_shared_reader(in an empty directory)")
    created = sorted({path.name for path in directory.iterdir()} - {IDENTITY_FILE})
    case.expect("files that a shared reader creates", [], created)


def _in_one_process(case: Case, directory: Path) -> None:
    """Check that an engine and read-only handles on its directory can share one process.

    The engine and these shared readers are opened and closed in varying order, also while a view is
    open. No file may stay open at the end.
    """
    subject = case.trial.subject
    note = case.history.append
    note("open_shared_reader(beside a writer in this process)")
    with _writer(subject, directory) as writer:
        writer.write(generation(1, _ROWS))
        opening = _reader(subject, directory)

    with opening as reader:
        for number in (2, 3):
            note("Engine.open(beside a shared reader in this process)")
            with _writer(subject, directory) as writer:
                held_view = reader.view()
                writer.write(generation(number, _ROWS))
                with _reader(subject, directory) as other:
                    _latest(other, number)
                _latest(reader, number)
                note("Engine.close(while a shared view is open)")

            with closing(held_view):
                case.expect(
                    "the write that a held shared view shows", number - 1, _shown_by(held_view)
                )

        note("Engine.open(after it was closed beside a shared view)")
        with _writer(subject, directory) as writer:
            late_view = reader.view()
            note("SharedReader.close(while a view is open)")
            reader.close()
            with suppress(Exception), closing(late_view):  # the view may raise now, but not crash
                late_view.get(b"absent")
            del late_view
            writer.write(generation(_latest(writer, 3, "the writer's state") + 1, _ROWS))

    case.expect("files that are open after everything was closed", [], open_files(directory))


def _write_for_ever(subject: Subject, directory: Path, least: int) -> Iterator[int]:
    """Make numbered writes until the process is killed; yield each number after its write."""
    with _writer(subject, directory) as writer:
        for number in count(_latest(writer, least, "the state of the next writer") + 1):
            writer.write(generation(number, _ROWS))
            yield number


def _beside_killed_writers(case: Case, directory: Path) -> None:
    """Read from threads while another process writes, and is stopped, killed and restarted."""
    trial = case.trial
    note = case.history.append
    writer = trial.spawn(_write_for_ever, directory, 0)
    latest = next(writer)
    note("open_shared_reader(beside a writer in another process)")
    with _reader(trial.subject, directory) as reader, ThreadPoolExecutor(_THREADS) as pool:
        for kills_left in reversed(range(trial.effort(3, 8, 200))):
            note("SharedReader.view(in threads, while another process writes)")
            with closing(reader.view()) as held_view:
                first = _shown_by(held_view)
                for _ in range(10):
                    latest = max([latest, next(writer), *writer.available()])
                    latest = max(pool.map(_latest, [reader] * _THREADS, [latest] * _THREADS))
                _read_beside_stops(case, writer, lambda: _latest(reader, first), pool)  # noqa: B023 - called at once
                note("kill(the writer)")
                latest = max([latest, *writer.kill()])
                trial.kill(writer)
                case.expect("the write that a held shared view shows", first, _shown_by(held_view))

            try:
                latest = _latest(reader, latest, "a shared view after the writer was killed")
            except MismatchError:
                raise
            except Exception:
                note("  a shared view raises, as it may while no writer runs")

            if kills_left:
                note("Engine.open(in a new process, beside the shared reader)")
                writer = trial.spawn(_write_for_ever, directory, latest)
                latest = next(writer)

    note("Engine.open(after the writer was killed, and then the shared reader closed)")
    with _writer(trial.subject, directory) as engine:
        _latest(engine, latest, "the state after a shared reader has closed")


def _read_beside_stops(
    case: Case, writer: Process, read: Callable[[], int], pool: ThreadPoolExecutor
) -> None:
    """Stop the writer with SIGSTOP several times, and expect reads not to wait for it.

    One blocked read is allowed, because the signal may stop the writer within the few instructions
    that make a write visible to readers.
    """
    case.history.append("SharedReader.view(while the writer is stopped by SIGSTOP)")
    blocked = 0
    for _ in range(_STOPS):
        # Drain the pipe on which the writer reports. If the pipe were full, the signal would find
        # the writer blocked on it, and not within a write to the engine.
        writer.available()
        time.sleep(case.trial.rng.random() * 0.002)
        os.kill(writer.pid, signal.SIGSTOP)
        try:
            time.sleep(0.002)  # the signal takes effect later
            reading = pool.submit(read)
            is_blocked = not wait([reading], _BLOCKED_S).done
        finally:
            os.kill(writer.pid, signal.SIGCONT)

        if is_blocked:
            blocked += 1
        if blocked > 1:
            writer.kill()
            raise MismatchError("a shared view beside a stopped writer", "no wait", "it waits")

        if not is_blocked:
            reading.result()

        wait([reading])


def _hold_a_view(subject: Subject, directory: Path) -> Iterator[None]:
    with _reader(subject, directory) as reader, closing(reader.view()) as view:
        view.get(b"large")
        while True:
            yield
            time.sleep(1)


def _lost_views(case: Case, directory: Path) -> None:
    """Check that a view which is closed, dropped or lost in a kill does not make the files grow.

    The growth during overwrites is compared with the growth before there was any view.
    """
    trial = case.trial
    note = case.history.append
    values = [trial.rng.randbytes(_VALUE_BYTES) for _ in range(2)]

    def growth_bytes() -> int:
        before = directory_bytes(directory)
        for number in range(_OVERWRITES):
            writer.write({b"large": values[number % 2]})
        return directory_bytes(directory) - before

    def expect_reuse(what: str) -> None:
        note(f"Engine.write(one row, {_OVERWRITES} times)")
        if (grown := growth_bytes()) > most:
            case.add(f"growth of the files after {what}", f"at most {most} bytes", f"{grown} bytes")

    with _writer(trial.subject, directory) as writer:
        most = max(growth_bytes(), 0) + _OVERWRITES * _VALUE_BYTES // 3
        note("kill(a shared reader that holds a view)")
        holder = trial.spawn(_hold_a_view, directory)
        next(holder)
        trial.kill(holder)
        expect_reuse("a reader was killed")
        with _reader(trial.subject, directory) as reader, reference_counting_only():
            note("SharedReader.view(which is closed in a scan; the reader stays idle)")
            with closing(reader.view()) as view:
                next(iter(view.scan(b"", None)))
            expect_reuse("a view was closed")
            note("SharedReader.view(which is dropped in a scan, without close)")
            next(iter(reader.view().scan(b"", None)))
            expect_reuse("a view was dropped")

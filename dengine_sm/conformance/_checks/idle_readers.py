"""Files that grow because a reader which has finished still pins an old state (READ-1)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

from dengine_sm.conformance._subject.case import Case
from dengine_sm.conformance._subject.example_commands import at_once
from dengine_sm.conformance._subject.trial import Trial
from dengine_sm.storage._store import directory_bytes


def files_stay_small(trial: Trial) -> None:
    """Check that the files do not grow because a thread has read once, and then stays idle.

    The same writes are made with and without such a thread.
    """

    def open_engine(directory: Path) -> Any:
        engine = case.open_engine(directory).engine

        def read() -> None:
            with closing(engine.view()) as view:
                next(iter(view.scan(b"", None)))
            engine.get(b"a")

        return engine.write, read

    def open_machine(directory: Path) -> Any:
        driver = case.open(directory)
        return driver.apply, lambda: (case.snapshot(driver), driver.state())

    if trial.has_engine:
        with trial.case() as case:
            rows = [dict.fromkeys([b"a", b"b"], trial.rng.randbytes(64 << 10)) for _ in range(2)]
            _compare(case, open_engine, rows * 64)
    elif trial.subject.is_durable:
        # SQLite's write-ahead log has up to 1,000 pages anyway, and a chunk adds at least one.
        count = trial.if_fast(trial.effort(2600, 5000, 50_000))
        with trial.case(at_once(*zip(trial.rng.choices(trial.commands, k=count)))) as case:
            _compare(case, open_machine, case.chunks)


def _compare(case: Case, open_state: Callable[[Path], Any], writes: Sequence[Any]) -> None:
    """Make the writes with and without an idle reader, and compare the peak sizes of the files.

    `open_state` opens a directory, and returns a function that writes and a function that reads.
    """
    peaks = []
    for has_reader in (False, True):
        write, read = open_state(directory := case.trial.directory())
        sizes, step = [], len(writes) // 32
        with ThreadPoolExecutor(1) as reader:
            for number, one in enumerate(writes, 1):
                write(one)
                if has_reader and number == step:
                    reader.submit(read).result()
                if number % step == 0:
                    sizes.append(directory_bytes(directory))
        peaks.append(max(sizes))
    if peaks[1] > peaks[0] * 3 // 2 + (1 << 20):
        case.history = ["a thread reads, and then stays idle", f"{len(writes)} writes follow"]
        expected = f"about {peaks[0]} bytes, as without the reader"
        case.add("size of the files beside an idle reader", expected, f"{peaks[1]} bytes")

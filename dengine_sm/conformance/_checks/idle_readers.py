"""Finds files that grow because a reader that has finished still pins an old state (READ-1)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import NamedTuple, TypeVar

from dengine_sm.conformance._subject.example_commands import Chunks, at_once
from dengine_sm.conformance._subject.long_logs import affordable_length
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.storage._store import directory_bytes

Write = TypeVar("Write")

_ROUNDS = 5
"""How many comparisons in a row must show larger files with an idle reader before the check fails.

If an engine frees space in the background, its peak size varies severalfold between equal runs.
"""


class _Peak(NamedTuple):
    """The largest size that the files have reached during a number of writes."""

    size_bytes: int
    writes: int


def files_stay_small(trial: Trial) -> None:
    """Check that the files do not grow because a thread has read once, and then stays idle.

    The same writes are made with and without such a thread.
    """
    if trial.has_engine:
        rows = [dict.fromkeys([b"a", b"b"], trial.rng.randbytes(64 << 10)) for _ in range(2)]
        _compare(trial, (), partial(_peak_of_engine, rows * 64))
    elif trial.subject.is_durable:
        # Thousands of chunks are needed. SQLite's write-ahead log grows to 1,000 pages even without
        # a reader, and a chunk may add only one page.
        count = affordable_length(trial, None, trial.if_fast(trial.effort(2600, 5000, 50_000)))
        chunks = at_once(*zip(trial.rng.choices(trial.commands, k=count)))
        _compare(trial, chunks, _peak_of_machine)


def _compare(trial: Trial, chunks: Chunks, measure: Callable[[Case, bool], _Peak]) -> None:
    """Note a finding if the files get much larger with an idle reader, `_ROUNDS` times in a row.

    `measure` makes the writes, and returns the peak size of the files. Its second argument says
    whether to add the idle reader.
    """
    for number in range(1, _ROUNDS + 1):
        has_grown = False

        # Each round has its own case, which closes its two states and reports any exception.
        with trial.case(chunks) as case:
            alone_bytes = measure(case, False).size_bytes
            beside_reader_bytes, writes = measure(case, True)
            has_grown = beside_reader_bytes > alone_bytes * 3 // 2 + (1 << 20)

            if has_grown and number == _ROUNDS:
                case.history = ["a thread reads, and then stays idle", f"{writes} writes follow"]
                expected = f"about {alone_bytes} bytes, as without the reader"
                observed = f"{beside_reader_bytes} bytes"
                case.add("size of the files beside an idle reader", expected, observed)

        if not has_grown:
            return


def _peak_of_engine(writes: Sequence[dict[bytes, bytes]], case: Case, has_reader: bool) -> _Peak:
    directory = case.trial.directory()
    engine = case.open_engine(directory).engine

    def read() -> None:
        with closing(engine.view()) as view:
            next(iter(view.scan(b"", None)))
        engine.get(b"a")

    return _peak(directory, writes, engine.write, read if has_reader else None)


def _peak_of_machine(case: Case, has_reader: bool) -> _Peak:
    directory = case.trial.directory()
    driver = case.open(directory)

    def read() -> None:
        case.snapshot(driver)
        driver.state()

    return _peak(directory, case.chunks, driver.apply, read if has_reader else None)


def _peak(
    directory: Path,
    writes: Sequence[Write],
    write: Callable[[Write], object],
    read: Callable[[], None] | None,
) -> _Peak:
    """Make the writes, and return the largest size that the directory was seen to have.

    If `read` is given, another thread calls it once after the first few writes, and then stays
    alive but idle.
    """
    step = len(writes) // 32
    sizes = []

    with ThreadPoolExecutor(1) as reader:
        for number, batch in enumerate(writes, 1):
            write(batch)
            if read and number == step:
                reader.submit(read).result()
            if number % step == 0:
                sizes.append(directory_bytes(directory))

    return _Peak(max(sizes), len(writes))

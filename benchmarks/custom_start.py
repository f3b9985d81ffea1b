"""The CPU time of a start with a large custom state machine, against that of its `load`."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.custom_machine import (
    MOST_THREADS,
    VALUE,
    Store,
)
from benchmarks.measure import (
    in_new_process,
    report,
    spread,
)
from dengine_sm import (
    connect,
)


def _fill(where: Path, size_mb: int) -> None:
    with (
        connect(Store, where, timeout_s=600) as store,
        ThreadPoolExecutor(MOST_THREADS) as threads,
    ):
        commands = (b"k%d=%b" % (number, VALUE * 100) for number in range(size_mb * 100))
        list(threads.map(store.execute, commands))


def _start(where: Path) -> tuple[float, float]:
    """Return the CPU time of a start, and that of `load` in it."""
    with connect(Store, where.with_name("empty")):  # imports all that a start needs
        began_s = time.process_time()
        with connect(Store, where) as store:
            return time.process_time() - began_s, float(store.query(b""))


def report_start(root: Path, size_mb: int, rounds: int) -> None:
    in_new_process(_fill, where := root / "large", size_mb)
    starts = [in_new_process(_start, where) for _ in range(rounds)]
    cells = {
        "Start": spread([start_s for start_s, _ in starts], " s"),
        "`load`": spread([load_s for _, load_s in starts], " s"),
        "Ratio": spread([start_s / load_s for start_s, load_s in starts]),
    }
    report("start", f"{size_mb} MB", cells)

"""`execute_many` on a directory: its rate against single calls, and its memory.

    python -m benchmarks batches

Both machines set one of 10,000 keys, so their state does not grow. The commands return nothing,
and the list of their results takes 8 bytes for each.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.custom_machine import KEYS, VALUE, Store
from benchmarks.measure import compare, in_new_process, peak_mib, report
from dengine_sm import Machine, command, connect

_SINGLE_CALLS, _SIZES = 500, (100_000, 1_000_000)


class Stock(Machine, strict=True, needs_serve=True):
    counts: dict[str, int]

    @command
    def put(self, item: str, count: int) -> None:
        self.counts[item] = count


def _commands(count: int) -> Iterator[bytes]:
    return (b"k%d=%b" % (number % KEYS, VALUE) for number in range(count))


def _rows(count: int) -> Iterator[tuple[str, int]]:
    return ((f"item {number % KEYS}", time.monotonic_ns()) for number in range(count))


def _singly(connection: Any, machine: type, count: int) -> object:
    if machine is Store:
        return [connection.execute(one) for one in _commands(count)]
    return [connection.execute(Stock.put, *row) for row in _rows(count)]


def _together(connection: Any, machine: type, count: int) -> object:
    if machine is Store:
        return connection.execute_many(_commands(count))
    return connection.execute_many(Stock.put, _rows(count))


def _rate(send: Callable[[int], object], count: int) -> float:
    began_s = time.perf_counter()
    send(count)
    return count / (time.perf_counter() - began_s)


def _peak_mib_of(machine: Any, data: Path, count: int) -> float:
    with connect(machine, data) as connection, connection.serve():
        _together(connection, machine, count)
    return peak_mib()


def run(root: Path) -> None:
    """Print every figure."""
    machines: list[tuple[str, Any, int]] = [
        ("a custom state machine", Store, 30_000),
        ("a `Machine`", Stock, 5_000),
    ]
    for name, machine, count in machines:
        with connect(machine, root / machine.__name__) as connection, connection.serve():
            together = partial(_rate, partial(_together, connection, machine), count)
            singly = partial(_rate, partial(_singly, connection, machine), _SINGLE_CALLS)
            compare(f"a batch, {machine.__name__}", together, singly, "single calls")
        peaks = {
            f"{size:,} commands": in_new_process(
                _peak_mib_of, machine, root / f"{count}-{size}", size
            )
            for size in _SIZES
        }
        report("batch_memory", name, {size: f"{mib:.0f} MiB" for size, mib in peaks.items()})

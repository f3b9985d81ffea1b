"""`execute_many` on a directory, against single calls.

    python -m benchmarks batches

Both machines set one of 10,000 keys, so their state does not grow.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.custom_machine import KEYS, VALUE, Store
from benchmarks.measure import compare
from dengine_sm import Machine, command, connect

_SINGLE_CALLS = 500


class Stock(Machine):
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


def run(root: Path) -> None:
    """Print every figure."""
    counts: dict[Any, int] = {Store: 30_000, Stock: 5_000}
    for machine, count in counts.items():
        with connect(machine, root / machine.__name__) as connection, connection.serve():
            together = partial(_rate, partial(_together, connection, machine), count)
            singly = partial(_rate, partial(_singly, connection, machine), _SINGLE_CALLS)
            compare(f"a batch, {machine.__name__}", together, singly, "single calls")

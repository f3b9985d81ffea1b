"""The CPU time of a write beside watches of other keys: `python -m benchmarks watches`.

A custom state machine on a directory gets up to 20 writes a second, so that each has the watched
queries run again. The time is that of the whole process, including the pauses.
"""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

from benchmarks.custom_machine import (
    Store,
    rows_of,
)
from benchmarks.measure import (
    report,
)
from dengine_sm import (
    connect_async,
)

_WATCHES, _WRITES, _PAUSE_S = (0, 300, 3000), 60, 0.05


async def _cpu_s_per_write(folder: Path, number: int) -> float:
    async with connect_async(Store, folder) as store, store.serve():
        await store.execute(b"other=")
        watches = [store.watch(b"k%d" % one) for one in range(number)]
        for watch in watches:
            await anext(watch)
        changes = asyncio.gather(*map(anext, watches))
        await asyncio.sleep(2)  # until all wait
        began_s = time.process_time()
        for one in range(_WRITES):
            await store.execute(b"other=%d" % one)
            await asyncio.sleep(_PAUSE_S)
        cpu_s = time.process_time() - began_s
        await store.execute(b"=%d" % number)
        assert await changes == [*rows_of(number).values()]
        return cpu_s / _WRITES


def run(root: Path) -> None:
    """Print a row for each number of watches."""
    times_s = []
    for number in _WATCHES:
        times_s.append(cpu_s := asyncio.run(_cpu_s_per_write(root / str(number), number)))
        cells = {"CPU time of a write": f"{cpu_s * 1000:.1f} ms"}
        report("watches", f"{number:,}", cells | {"Ratio": f"{cpu_s / times_s[0]:.1f}"})

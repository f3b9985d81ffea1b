"""How long many due timers hold up a command: `python -m benchmarks timers`.

A `Machine` on a directory has 30,000 timers that are due at the same moment, and each adds 1 to a
field. A command that is sent just after that moment waits until all of them have run.
"""

from __future__ import annotations

import statistics
import time
from datetime import timedelta
from pathlib import Path

from benchmarks.measure import report, spread
from dengine_sm import Machine, command, connect

_TIMERS, _ROUNDS, _DELAY_S = 30_000, 3, 0.01


class Reminders(Machine):
    """Counts the timers that have run."""

    sent: int = 0

    @command
    def plan(self, count: int) -> None:
        """Set timers that are all due by the time this command has committed."""
        for _ in range(count):
            self.call_later(timedelta(seconds=_DELAY_S), Reminders.send)

    @command
    def send(self) -> int:
        """Count a call, and return the number of calls."""
        self.sent += 1
        return self.sent


def _wait_and_cpu_s(folder: Path) -> tuple[float, float]:
    with connect(Reminders, folder, timeout_s=600).serve() as reminders:
        reminders.execute(Reminders.plan, _TIMERS)
        began_s, began_cpu_s = time.perf_counter(), time.process_time()
        assert reminders.execute(Reminders.send) == _TIMERS + 1
        return time.perf_counter() - began_s, time.process_time() - began_cpu_s


def run(root: Path) -> None:
    """Print the command's wait, and the CPU time of the process for each timer."""
    waits_s, cpus_s = zip(*(_wait_and_cpu_s(root / str(n)) for n in range(_ROUNDS)), strict=True)
    each = f"{statistics.median(cpus_s) / _TIMERS * 1000:.2f} ms"
    cells = {"A command waits": spread(waits_s, " s"), "CPU time of a timer": each}
    report("timers", f"{_TIMERS:,}", cells)

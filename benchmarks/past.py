"""`query --at` and `history --replay` against `verify --replay`, on one directory.

    python -m benchmarks past

The machine is a counter, so the figures show the cost of the tools, and none of a machine's own.
Each command runs in this process, and replays the same log from the empty state. A rate is the
number of entries divided by the CPU time, without the start of Python.
"""

from __future__ import annotations

import statistics
import time
from contextlib import redirect_stderr, redirect_stdout
from functools import partial
from itertools import repeat
from pathlib import Path

from benchmarks.measure import ROUNDS, in_turns, report, spread
from dengine_sm import SimpleStateMachine, connect
from dengine_sm.cli import main
from dengine_sm.config import HistorySection

_COMMANDS = 100_000


class Counter(SimpleStateMachine):
    """Answers each command with its number. The query `thousands` seldom changes its answer."""

    snapshot_format = "counter/1"

    def __init__(self) -> None:
        self.count = 0

    def apply(self, command: bytes) -> bytes:
        self.count += 1
        return b"%d" % self.count

    def query(self, query: bytes) -> bytes:
        return b"%d" % (self.count // 1000 if query == b"thousands" else self.count)

    def save(self, path: Path) -> None:
        path.write_text(str(self.count))

    def load(self, path: Path) -> None:
        self.count = int(path.read_text())


def _rate(words: list[str], data: Path, count: int, expected: str) -> float:
    """Run a command line, whose output has to show by `expected` that it has replayed `count`."""
    arguments = [*words, "--target", str(data), "--machine", f"{__name__}:Counter"]
    output = data.with_name("output")
    with open(output, "w") as file, redirect_stdout(file), redirect_stderr(file):
        began_s = time.process_time()
        code = main(arguments, standalone_mode=False)
        cpu_s = time.process_time() - began_s

    last_lines = output.read_text()[-500:]
    if code or expected not in last_lines:
        raise SystemExit(f"{words}: expected {expected!r}, observed {last_lines!r}")
    return count / cpu_s


def run(root: Path, count: int = _COMMANDS, rounds: int = ROUNDS) -> None:
    """Print a row for each command line."""
    data = root / "data"
    history = HistorySection(max_age_s=3600)
    with connect(Counter, data, history=history) as counter, counter.serve():
        counter.execute_many(repeat(b"add", count))
        last_index = counter.status()["last_applied"]["index"]

    # The stop has left a snapshot at the last entry, where `--at` would replay nothing.
    command_lines = {
        "`query --at`": (f"query count --at {last_index - 1}", count - 1),
        "`history --replay`": ("history --replay", count),
        "`--query`, which seldom changes": ("history --replay --query thousands", count),
        "`--query`, which always changes": ("history --replay --query count", count),
        "`--limit 0 --json`": ("history --replay --limit 0 --json", count),
    }
    programs = [
        partial(_rate, line.split(), data, replayed, f"{replayed} of {replayed} replayed")
        for line, replayed in command_lines.values()
    ]
    verify = partial(_rate, ["verify", "--replay"], data, count, f"the answers of {count}")

    *rates, verify_rates = in_turns([*programs, verify], rounds + 1)
    for name, own in zip(command_lines, rates, strict=True):
        ratios = [ours / other for ours, other in zip(own[1:], verify_rates[1:], strict=True)]
        cells = {
            "Entries": f"{statistics.median(own[1:]):,.0f}/s",
            "Ratio to `verify --replay`": spread(ratios),
        }
        report("past", name, cells)

"""The memory of large deletes, and the CPU time of plain puts and gets, beside another checkout.

    python -m benchmarks.applying [--baseline CHECKOUT] [--parts range] [--range-mb 300]

Each figure comes from a new process; see `applying_steps.py`. With `--baseline`, that checkout's
code takes turns with ours, in this Python. Needs Linux.

`range` deletes 30,000 keys with one command on `rocksdb`. `each` deletes 400 values of 1 MB with
one batch of commands on `sqlite`. Both run once, and give the rise of the peak of memory. `times`
applies chunks of puts whose entries have different times, as one client writes them, and the same
puts with equal times. `plain` puts and gets small values on each backend.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from benchmarks.measure import command_line, in_turns, report, spread

_OURS = Path(__file__).parents[1]
_STEPS = _OURS / "benchmarks/applying_steps.py"

_PARTS = ("range", "each", "times", "plain")
_BACKENDS = ("file", "rocksdb", "lmdb", "sqlite")
_ROUNDS = 9
_RANGE_MB = 300
_RANGE_KEYS = 30_000
_EACH_KEYS = 400
_MB = 10**6
_PLAIN = {"single_puts": "a single put", "batched_puts": "a put in a batch", "gets": "a `get`"}

Step = tuple[str, *tuple[object, ...]]
"""The name of a function in `applying_steps.py`, and its arguments after the directory."""


def _run_steps(root: Path, checkout: Path, steps: Sequence[Step]) -> float:
    """Run steps on one new directory with the code of a checkout; return the last one's figure."""
    sources = [checkout, *checkout.glob("plugins/*/src")]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, sources))}

    with tempfile.TemporaryDirectory(dir=root) as data:
        for name, *arguments in steps:
            command = [sys.executable, "-P", str(_STEPS), name, data, *map(str, arguments)]
            output = subprocess.check_output(command, env=environment, text=True)
    return float(output)


def _report(
    root: Path, checkouts: Sequence[Path], title: str, form: str, rounds: int, *steps: Step
) -> None:
    """Print the median of each checkout in the format `form`, and the ratio of the two."""
    ours, *others = in_turns([partial(_run_steps, root, one, steps) for one in checkouts], rounds)

    cells = {"Ours": form.format(statistics.median(ours))}
    for baseline in others:
        ratios = [own / other for own, other in zip(ours, baseline, strict=True) if other]
        cells["The baseline"] = form.format(statistics.median(baseline))
        if len(ratios) > 1:
            cells["Ratio"] = spread(ratios)
    report("applying", title, cells)


def run(
    root: Path,
    baseline: Path | None = None,
    parts: Sequence[str] = _PARTS,
    range_mb: int = _RANGE_MB,
    backends: Sequence[str] = _BACKENDS,
    rounds: int = _ROUNDS,
) -> None:
    """Print the rows of each part."""
    checkouts = [_OURS] if baseline is None else [_OURS, baseline.resolve()]
    measure: Callable[..., None] = partial(_report, root, checkouts)

    if "range" in parts:
        fill = "fill", "rocksdb", _RANGE_KEYS, range_mb * _MB // _RANGE_KEYS
        title = f"`rocksdb`: a range delete of {range_mb:,} MB"
        measure(title, "{:,.0f} MiB", 1, fill, ("delete_range", "rocksdb"))

    if "each" in parts:
        fill = "fill", "sqlite", _EACH_KEYS, _MB
        title = f"`sqlite`: {_EACH_KEYS} deletes of 1 MB"
        measure(title, "{:,.0f} MiB", 1, fill, ("delete_each", "sqlite", _EACH_KEYS))

    if "times" in parts:
        measure("puts with different ÷ equal times", "{:.2f}", rounds, ("different_times", "file"))

    for backend in backends if "plain" in parts else ():
        for step, title in _PLAIN.items():
            measure(f"`{backend}`: {title}", "{:,.2f} µs", rounds, (step, backend))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.applying", description=__doc__)
    parser.add_argument("--baseline", type=Path, metavar="CHECKOUT")
    parser.add_argument("--parts", nargs="+", choices=_PARTS, default=_PARTS)
    parser.add_argument("--range-mb", type=int, default=_RANGE_MB, help="the size of all values")
    parser.add_argument("--backends", nargs="+", default=_BACKENDS, help="of the part plain")
    parser.add_argument("--rounds", type=int, default=_ROUNDS, help="of the parts times and plain")
    with command_line(parser) as (scratch, asked):
        # Otherwise Python would find the installed package, and compare our code with itself.
        if asked.baseline and not (asked.baseline / "dengine_sm/__init__.py").exists():
            parser.error(f"--baseline {asked.baseline} is no checkout of this project")
        if min(asked.range_mb, asked.rounds) < 1:
            parser.error("expected --range-mb and --rounds of 1 or more")
        run(scratch, asked.baseline, asked.parts, asked.range_mb, asked.backends, asked.rounds)

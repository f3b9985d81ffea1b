"""The CPU time of a snapshot and of an install, and an install's memory, beside another checkout.

    python -m benchmarks.snapshots [--baseline CHECKOUT] [--rows 1000000] [--states DIR]

Each figure comes from a new process; see `snapshots_steps.py`. With `--baseline`, that checkout's
code takes turns with ours on the same files, in this Python. Needs Linux.

`small` has values of 100 bytes in the key-value store, and `large` a fiftieth as many of 10 KiB.
`table` has the small values in a `Machine` with one index. An install is a start without the state,
until the node answers. Its memory is that of the whole process, without mapped files.
"""

from __future__ import annotations

import argparse
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from benchmarks.measure import command_line, in_turns, report, spread

_OURS = Path(__file__).parents[1]
_STEPS = _OURS / "benchmarks/snapshots_steps.py"

_KINDS = ("small", "large", "table")
_BACKENDS = ("rocksdb", "lmdb")
_ROWS = 1_000_000
_ROUNDS = 5
_SMALL_BYTES = 100
_LARGE_BYTES = 10 << 10
_SMALL_PER_LARGE = 50


class Case(NamedTuple):
    """A state to measure; the fields are the arguments of a step."""

    backend: str
    machine: str
    rows: int
    value_bytes: int

    @classmethod
    def of(cls, backend: str, kind: str, rows: int) -> Case:
        """Return the case for one of `_KINDS`, where `rows` is the number of small rows."""
        if kind == "large":
            return cls(backend, "kv", max(1, rows // _SMALL_PER_LARGE), _LARGE_BYTES)
        return cls(backend, "table" if kind == "table" else "kv", rows, _SMALL_BYTES)

    @property
    def title(self) -> str:
        """The words for the state in a table."""
        things = "values" if self.machine == "kv" else "records"
        return f"`{self.backend}`, {self.rows:,} {things} of {self.value_bytes:,} bytes"


def _run_step(checkout: Path, name: str, data: Path, case: Case) -> list[float]:
    """Run a step with the code of a checkout, and return its figures."""
    sources = [checkout, *checkout.glob("plugins/*/src")]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, sources))}

    command = [sys.executable, "-P", str(_STEPS), name, str(data), *map(str, case)]
    return [*map(float, subprocess.check_output(command, env=environment, text=True).split())]


def _built(states: Path, checkout: Path, case: Case) -> Path:
    """Return the data directory of a case, and build it unless an earlier run has left it."""
    data = states / "-".join(map(str, case))
    if not data.exists():
        unfinished = Path(tempfile.mkdtemp(dir=states))
        _run_step(checkout, "fill", unfinished, case)
        unfinished.rename(data)
    return data


def _report(title: str, form: str, results: list[list[list[float]]], place: int = 0) -> None:
    """Print each checkout's median of one figure in the format `form`, and the ratio of the two."""
    ours, *others = ([figures[place] for figures in turns] for turns in results)

    cells = {"Ours": form.format(statistics.median(ours))}
    for baseline in others:
        cells["The baseline"] = form.format(statistics.median(baseline))
        cells["Ratio"] = spread([own / other for own, other in zip(ours, baseline, strict=True)])
    report("snapshots", title, cells)


def _measure(root: Path, data: Path, checkouts: Sequence[Path], case: Case, rounds: int) -> None:
    def turns(name: str, data: Path) -> list[list[list[float]]]:
        return in_turns([partial(_run_step, one, name, data, case) for one in checkouts], rounds)

    _report(f"{case.title}: a snapshot", "{:.2f} s", turns("snapshot", data))

    # An install writes the rows in key order, so it gets a copy and leaves the state as it grew.
    with tempfile.TemporaryDirectory(dir=root) as copy:
        shutil.copytree(data, copy, ignore=shutil.ignore_patterns("state*"), dirs_exist_ok=True)
        installs = turns("install", Path(copy))
    _report(f"{case.title}: an install", "{:.2f} s", installs)
    _report(f"{case.title}: an install's memory", "{:,.0f} MiB", installs, place=1)


def run(
    root: Path,
    baseline: Path | None = None,
    rows: int = _ROWS,
    kinds: Sequence[str] = _KINDS,
    backends: Sequence[str] = _BACKENDS,
    rounds: int = _ROUNDS,
    states: Path | None = None,
) -> None:
    """Print three rows for each kind of state on each backend."""
    checkouts = [_OURS] if baseline is None else [_OURS, baseline.resolve()]

    for kind in kinds:
        for backend in backends:
            case = Case.of(backend, kind, rows)
            with tempfile.TemporaryDirectory(dir=root) as scratch:
                # The older code builds the state, so that both can open it.
                data = _built(states or Path(scratch), checkouts[-1], case)
                _measure(root, data, checkouts, case, rounds)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.snapshots", description=__doc__)
    parser.add_argument("--baseline", type=Path, metavar="CHECKOUT")
    parser.add_argument("--rows", type=int, default=_ROWS, help="of the kinds small and table")
    parser.add_argument("--kinds", nargs="+", choices=_KINDS, default=_KINDS)
    parser.add_argument("--backends", nargs="+", default=_BACKENDS)
    parser.add_argument("--rounds", type=int, default=_ROUNDS)
    parser.add_argument("--states", type=Path, metavar="DIR", help="keeps states for later runs")
    with command_line(parser) as (scratch, asked):
        # Otherwise Python would find the installed package, and compare our code with itself.
        if asked.baseline and not (asked.baseline / "dengine_sm/__init__.py").exists():
            parser.error(f"--baseline {asked.baseline} is no checkout of this project")
        if min(asked.rows, asked.rounds) < 1:
            parser.error("expected --rows and --rounds of 1 or more")
        if asked.states and not asked.states.is_dir():
            parser.error(f"--states {asked.states} is no directory")
        choices = asked.rows, asked.kinds, asked.backends, asked.rounds
        run(scratch, asked.baseline, *choices, asked.states)

"""Selects the rows, measures each side in turns, and prints the figures."""

from __future__ import annotations

import argparse
import json
import shutil
import subprocess
import sys
from collections.abc import Sequence
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import NamedTuple

from benchmarks import costs
from benchmarks.costs import chunks, key_value, limits, machine, starts, watches
from benchmarks.costs.bench import Bench, Row
from benchmarks.measure import command_line, in_turns, report

ROWS = [
    *starts.rows(),
    *machine.rows(),
    *key_value.rows(),
    *watches.rows(),
    *chunks.rows(),
    *limits.rows(),
]

_SIZES = (2_000, 20_000)
_TURNS = 3


class Costs(NamedTuple):
    """The cost of each side of a row, on one size."""

    size: int | None
    cost: float
    peer_cost: float
    old_cost: float | None = None

    @property
    def ratio(self) -> float:
        return self.cost / self.peer_cost

    @property
    def share_of_old(self) -> float | None:
        return None if self.old_cost is None else self.cost / self.old_cost


def _measure(row: Row, ours: Bench, old: Bench | None, size: int | None, turns: int) -> Costs:
    sides = [(ours, row.ours), (ours, row.theirs)]
    if old is not None:
        sides.append((old, row.ours))

    programs = [partial(bench.measure, measure, size or 0) for bench, measure in sides]
    return Costs(size, *map(min, in_turns(programs, turns)))


def _print_json(row: Row, measured: Sequence[Costs]) -> None:
    for sides in measured:
        ratios = {
            "ratio": sides.ratio,
            "growth": sides.cost / measured[0].cost,
            "share_of_old": sides.share_of_old,
        }
        record = {"row": row.name, "peer": row.peer, "unit": row.unit, **sides._asdict(), **ratios}
        print(json.dumps(record), flush=True)


def _print_text(row: Row, measured: Sequence[Costs]) -> None:
    cells = {}
    if row.has_size:
        cells["Sizes"] = "; ".join(f"{sides.size:,}" for sides in measured)
    cells["Cost"] = "; ".join(f"{sides.cost:.3g} {row.unit}" for sides in measured)
    if len(measured) > 1:
        cells["Growth"] = f"{measured[-1].cost / measured[0].cost:.1f}"

    cells["Compared with"] = row.peer
    cells["Ratio"] = "; ".join(f"{sides.ratio:.1f}" for sides in measured)
    if measured[0].old_cost is not None:
        cells["Share of the old"] = "; ".join(f"{sides.share_of_old:.2f}" for sides in measured)

    report("costs", row.name, cells)


def _run(root: Path, rows: Sequence[Row], asked: argparse.Namespace) -> bool:
    """Print the figures of each row, and return whether none has failed."""
    ours = Bench(Path(sys.executable), root / "ours")
    old = Bench(asked.old_python, root / "old") if asked.old_python else None
    print_row = _print_json if asked.json else _print_text

    has_succeeded = True
    for row in rows:
        if missing := [program for program in row.needs if not shutil.which(program)]:
            print(f"{row.name}: skipped without {' and '.join(missing)}", file=sys.stderr)
            continue

        try:
            sizes = row.sizes_for(asked.sizes)
            print_row(row, [_measure(row, ours, old, size, asked.turns) for size in sizes])
        except subprocess.CalledProcessError as exc:
            print(f"{row.name}: failed: {exc}\n{exc.stderr}", file=sys.stderr)
            has_succeeded = False

    return has_succeeded


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.costs",
        description=costs.__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--only", nargs="+", default=["*"], metavar="PATTERN", help="of names, as in 'history*'")
    add("--list", action="store_true", help="print the names of the rows")
    add("--sizes", nargs="+", type=int, default=_SIZES)
    add("--turns", type=int, default=_TURNS)
    add("--old-python", type=_absolute, metavar="PYTHON", help="of another checkout's .venv")
    add("--keep", type=_absolute, metavar="DIR", help="keeps the generated states for later runs")
    add("--json", action="store_true", help="print one object a line, for each row and size")
    return parser


def _absolute(text: str) -> Path:
    # A resolved link would lead out of the Python's virtual environment.
    return Path(text).absolute()


def main() -> None:
    """Measure the rows that the command line names."""
    parser = _parser()
    with command_line(parser) as (scratch, asked):
        for pattern in asked.only:
            if not any(fnmatchcase(row.name, pattern) for row in ROWS):
                parser.error(f"no row matches {pattern!r}; --list prints their names")
        if min(*asked.sizes, asked.turns) < 1:
            parser.error("expected --sizes and --turns of 1 or more")
        if asked.old_python and not asked.old_python.with_name("dengine-sm").exists():
            parser.error(f"--old-python {asked.old_python} has no dengine-sm beside it")

        rows = [row for row in ROWS if any(fnmatchcase(row.name, one) for one in asked.only)]
        if asked.list:
            print(*(row.name for row in rows), sep="\n")
        elif not _run(asked.keep or scratch, rows, asked):
            sys.exit(1)


if __name__ == "__main__":
    main()

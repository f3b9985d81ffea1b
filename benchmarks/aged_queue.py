"""On RocksDB: the CPU time of a scan of a queue in which nearly all jobs are deleted.

    python -m benchmarks.aged_queue [--jobs 20000 200000] [--earlier CHECKOUT...] [--rocksdict]

The first column is this checkout, and each other column shows how many times as long that takes.
Each column has a process of its own, and they take turns. All use the default binding of this
Python, except for the column of `--rocksdict`.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
from collections.abc import Mapping, Sequence
from functools import partial
from multiprocessing.connection import Connection as Pipe
from pathlib import Path
from typing import NamedTuple

from benchmarks.measure import answers, command_line, in_turns, processes

_JOBS = (20_000, 200_000)
_FEWEST_JOBS = 1000
_ROUNDS = 9


class Queue(NamedTuple):
    """Which jobs still wait, and what has happened around them."""

    stuck: int = 1
    """So many jobs are spread evenly over the finished ones, from the first job on."""
    new: int = 0
    """So many jobs follow the finished ones."""
    has_finished_jobs: bool = True
    precedes_deleted_keys: bool = False
    """As many other keys as jobs were deleted, and they directly follow the queue."""
    is_restarted: bool = False


_QUEUES = {
    "one stuck key": Queue(),
    "one stuck key, after a restart": Queue(is_restarted=True),
    "one stuck key and 5 new ones": Queue(new=5),
    "5 stuck keys": Queue(stuck=5),
    "5 new keys": Queue(stuck=0, new=5),
    "one stuck key, before deleted keys": Queue(precedes_deleted_keys=True),
    "one stuck key and 5 new ones, before deleted keys": Queue(new=5, precedes_deleted_keys=True),
    "5 new keys and no finished one, before deleted keys": Queue(
        stuck=0, new=5, has_finished_jobs=False, precedes_deleted_keys=True
    ),
}


class Column(NamedTuple):
    checkout: Path
    options: Mapping[str, bool] = {}


def _serve(pipe: Pipe, data: Path, column: Column, queue: Queue, jobs: int) -> None:
    # The checkout has to be on the path before the first import of `dengine_sm`.
    plugin = column.checkout / "plugins/dengine-sm-rocksdb/src"
    sys.path[:0] = [str(column.checkout), str(plugin)]
    from benchmarks.aged_queue_state import QueueState

    state = QueueState(data, column.options)
    waiting = {number * jobs // queue.stuck for number in range(queue.stuck)}
    waiting.update(range(jobs, jobs + queue.new))

    if queue.precedes_deleted_keys:
        state.pass_through(b"mail/", range(jobs), left=set())
    first = 0 if queue.has_finished_jobs else jobs
    state.pass_through(b"job/", range(first, jobs + queue.new), left=waiting)
    if queue.is_restarted:
        state.restart()

    pipe.send(None)
    while pipe.recv():
        pipe.send(state.scan_s(b"job/", expected=len(waiting)))
    state.close()


def _scan_s(pipe: Pipe) -> float:
    return float(answers([pipe], [True])[0])


def _measure(root: Path, columns: Sequence[Column], queue: Queue, jobs: int) -> list[str]:
    """Return the text of each column."""
    calls = [
        (root / "cache", _serve, root / str(number), column, queue, jobs)
        for number, column in enumerate(columns)
    ]
    with processes(calls) as pipes:
        times_s = in_turns([partial(_scan_s, pipe) for pipe in pipes], _ROUNDS)

    ours_s, *others_s = map(statistics.median, times_s)
    others = (f"{other_s * 1000:.2f} ms ({ours_s / other_s:.2f})" for other_s in others_s)
    return [f"{ours_s * 1000:.2f} ms", *others]


def _print_row(title: str, cells: Sequence[str]) -> None:
    print(f"{title:52}", *(f"{cell:>18}" for cell in cells), flush=True)


def run(
    directory: Path,
    sizes: Sequence[int] = _JOBS,
    earlier: Sequence[Path] = (),
    with_rocksdict: bool = False,
    titles: Sequence[str] = (*_QUEUES,),
) -> None:
    """Print a table for each number of jobs."""
    here = Path(__file__).parents[1]
    columns = {"this checkout": Column(here)}
    columns |= {str(checkout): Column(checkout) for checkout in earlier}
    if with_rocksdict:
        columns["use_rocksdict"] = Column(here, {"use_rocksdict": True})

    for jobs in sizes:
        _print_row(f"{jobs:,} jobs", [*columns])
        for title in titles:
            queue = _QUEUES[title]
            with tempfile.TemporaryDirectory(dir=directory) as root:
                _print_row(title, _measure(Path(root), [*columns.values()], queue, jobs))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.aged_queue", description=__doc__)
    parser.add_argument("--jobs", type=int, nargs="+", default=_JOBS)
    parser.add_argument("--queues", nargs="+", choices=_QUEUES, default=[*_QUEUES], metavar="TITLE")
    parser.add_argument("--earlier", type=Path, nargs="+", default=[], metavar="CHECKOUT")
    parser.add_argument("--rocksdict", action="store_true", help="add a column with use_rocksdict")
    with command_line(parser) as (scratch, asked):
        if min(asked.jobs) < _FEWEST_JOBS:
            parser.error(f"expected --jobs of {_FEWEST_JOBS} or more")
        for checkout in asked.earlier:
            if not (checkout / "plugins/dengine-sm-rocksdb/src").is_dir():
                parser.error(f"{str(checkout)!r} is no checkout with the plugin for RocksDB")

        run(scratch, asked.jobs, asked.earlier, asked.rocksdict, asked.queues)

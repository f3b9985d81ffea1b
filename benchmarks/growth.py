"""What small jobs cost as a table grows, and how long commands wait while an index is built.

    python -m benchmarks.growth [--rows 100000 1000000] [--parts plan url] [--keep DIR]

Each size is filled once, and each part works on a copy. Jobs run at every size, each time in a new
process; indexes are built at the last size. Needs Linux and the `sqlite` plugin; `url` and
`url-index` need PostgreSQL's plugin and programs, and the `bench` extra.

The time of a `dengine-sm` command includes starting Python. The URL is that of PostgreSQL, and the
host has neither a node nor a cache directory; the log holds a snapshot, and later commits of 10,000
rows. On `sqlite`, a service keeps inserting orders. A failover lasts from the kill of that service
until another worker's command has committed.

The build lasts from the new worker's `connect` until its first command has used the index, so it
includes loading the state.
"""

from __future__ import annotations

import argparse
import logging
import multiprocessing
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cached_property, partial
from itertools import count
from multiprocessing.connection import Connection as Pipe
from pathlib import Path

from benchmarks.growth_machine import Shop, ShopWithField, ShopWithIndex, reference_of
from benchmarks.measure import command_line, in_new_process, peak_mib, report
from dengine_sm import connect

_ROWS, _ROUNDS = (100_000, 1_000_000), 3
_BATCH, _RECENT_ROWS, _JOBS = 1000, 10_000, 10
_TIMEOUT_S, _PAUSE_S = 900, 0.01
_PARTS = ("plan", "index", "sqlite", "url", "url-index")
_MEASURED = """
import resource, subprocess, sys, time
began_s = time.perf_counter()
subprocess.run(sys.argv[1:], check=True)
print(time.perf_counter() - began_s, resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss / 1024)
"""
"""A small parent for a command, whose peak memory is never less than its parent's."""

Cost = tuple[float, float]
"""Seconds, and the peak memory in MiB."""


def _run_command(root: Path, expected: str, *arguments: object) -> Cost:
    """Run `dengine-sm` as on a computer that has neither a node nor a cache."""
    command = [sys.executable, "-m", "dengine_sm.cli", *map(str, arguments)]
    with tempfile.TemporaryDirectory(dir=root) as cache:
        environment = os.environ | {"DENGINE_SM_CACHE_DIR": cache}
        output = subprocess.check_output(
            [sys.executable, "-S", "-c", _MEASURED, *command], env=environment, text=True
        )
    assert expected in output, output
    took_s, mib = output.split()[-2:]
    return float(took_s), float(mib)


def _fill(where: str, rows: int, jobs: int = 0, backend: str | None = None) -> None:
    logging.disable(logging.ERROR)  # the tasks fail on purpose
    with connect(Shop, where, backend=backend, timeout_s=_TIMEOUT_S) as shop, shop.serve():
        for first in range(0, rows, _BATCH):
            shop.execute(Shop.place, first, min(_BATCH, rows - first))
        shop.execute(Shop.leave_jobs, jobs)


class _Data:
    """The orders of one size, in each place that a part asks for."""

    def __init__(self, root: Path, kept: Path, rows: int, new_url: Callable[[], str]) -> None:
        self.root, self._kept, self.rows, self._new_url = root, kept, rows, new_url

    def _original(self, backend: str) -> Path:
        original = self._kept / f"{backend}-{self.rows}"
        if not original.exists():
            shutil.rmtree(unfinished := original.with_suffix(".new"), ignore_errors=True)
            if backend == "file":
                in_new_process(_fill, f"{unfinished}/", self.rows, _JOBS)
            else:
                shutil.copytree(self._original("file"), unfinished)
                in_new_process(_fill, f"{unfinished}/", 0, 0, backend)
            unfinished.rename(original)
        return original

    @contextmanager
    def copy(self, backend: str = "file") -> Iterator[str]:
        """Yield a data directory that may be changed."""
        with tempfile.TemporaryDirectory(dir=self.root) as parent:
            copy = shutil.copytree(self._original(backend), Path(parent, "data"))
            os.sync()  # or the first measured sync would write the copy
            yield f"{copy}/"

    @cached_property
    def url(self) -> str:
        """A log with a snapshot of all orders, and later commits that overwrite some."""
        url = self._new_url()
        with self.copy() as source:
            _run_command(self.root, "", "move", source, "--target", url)
        in_new_process(_fill, url, min(self.rows, _RECENT_ROWS))
        return url


def _serve(pipe: Pipe, where: str) -> None:
    """Send commands until the pipe has a message, and answer with the longest wait."""
    logging.disable(logging.ERROR)
    with connect(Shop, where, timeout_s=_TIMEOUT_S) as shop, shop.serve():
        shop.execute(Shop.place, 0)
        pipe.send(None)
        longest_s, numbers = 0.0, count(1 << 32)
        while not pipe.poll(_PAUSE_S):
            began_s = time.perf_counter()
            shop.execute(Shop.place, next(numbers))
            longest_s = max(longest_s, time.perf_counter() - began_s)
        pipe.send(longest_s)
        signal.pause()  # until the kill, so that no takeover begins


@contextmanager
def _service(where: str) -> Iterator[tuple[Pipe, int]]:
    """Yield the pipe and the id of a primary worker that keeps inserting orders."""
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    process = context.Process(target=_serve, args=(theirs, where))
    process.start()
    theirs.close()
    try:
        ours.recv()
        assert process.pid is not None
        yield ours, process.pid
    finally:
        process.kill()
        process.join()


def _read_only(where: str) -> Cost:
    began_s = time.perf_counter()
    with connect(Shop, where, readonly=True) as shop:
        assert shop.query(Shop.get, 1).cents == 1
        return time.perf_counter() - began_s, peak_mib()


def _take_over(where: str, primary_pid: int) -> Cost:
    with connect(Shop, where, timeout_s=_TIMEOUT_S) as shop, shop.serve():
        shop.execute(Shop.place, 0)
        began_s = time.perf_counter()
        os.kill(primary_pid, signal.SIGKILL)
        while _is_running(primary_pid):  # so that it cannot answer the next command
            time.sleep(0.001)
        shop.execute(Shop.place, 1)
        return time.perf_counter() - began_s, peak_mib()


def _is_running(pid: int) -> bool:
    return "\nState:\tZ" not in Path(f"/proc/{pid}/status").read_text()


def _deploy_index(where: str, cache: str, service: Pipe) -> tuple[float, float]:
    """Return the seconds until a command has used the new index, and the service's longest wait."""
    os.environ["DENGINE_SM_CACHE_DIR"] = cache
    logging.disable(logging.ERROR)
    began_s = time.perf_counter()
    with connect(ShopWithIndex, where, timeout_s=_TIMEOUT_S) as shop, shop.serve():
        assert shop.execute(ShopWithIndex.count_of, reference_of(1)) == 1
        took_s = time.perf_counter() - began_s
        time.sleep(1)  # the service may still have to catch up
        service.send(None)  # before closing, which would make it wait for another takeover
        return took_s, service.recv()


def _report_index(title: str, data: _Data, where: str) -> None:
    with _service(where) as (pipe, _), tempfile.TemporaryDirectory(dir=data.root) as cache:
        build_s, longest_s = in_new_process(_deploy_index, where, cache, pipe)
    cells = {"Rows": f"{data.rows:,}", "Build": f"{build_s:.1f} s"}
    cells |= {"Longest wait": f"{longest_s:.2f} s", "Ratio": f"{longest_s / build_s:.2f}"}
    report("index", title, cells)


def _report_job(title: str, costs: dict[int, list[Cost]]) -> None:
    """Print the medians at each size, and those of the last divided by those of the first."""
    medians = {
        rows: [statistics.median(column) for column in zip(*rounds, strict=True)]
        for rows, rounds in costs.items()
    }
    cells = {f"{rows:,} rows": f"{s:.2f} s, {mib:.0f} MiB" for rows, (s, mib) in medians.items()}
    (first_s, first_mib), (last_s, last_mib) = medians[min(medians)], medians[max(medians)]
    cells |= {"Time ratio": f"{last_s / first_s:.1f}"}
    report("growth", title, cells | {"Memory ratio": f"{last_mib / first_mib:.1f}"})


def _report_plan(sizes: Sequence[_Data], rounds: int) -> None:
    costs, machine = {}, f"{ShopWithField.__module__}:{ShopWithField.__name__}"
    for data in sizes:
        with data.copy() as where:
            arguments = "plan", "--machine", machine, "--target", where
            plan = partial(_run_command, data.root, "is_gift", *arguments)
            costs[data.rows] = [plan() for _ in range(rounds)]
    _report_job("`plan` of one new field, on a directory", costs)


def _report_url(sizes: Sequence[_Data], rounds: int) -> None:
    costs = {}
    for data in sizes:
        job = partial(_run_command, data.root, "pending", "status", "--target", data.url)
        costs[data.rows] = [job() for _ in range(rounds)]
    _report_job("`status`, by URL", costs)


def _report_sqlite(sizes: Sequence[_Data], rounds: int) -> None:
    reads: dict[int, list[Cost]] = {data.rows: [] for data in sizes}
    takeovers: dict[int, list[Cost]] = {data.rows: [] for data in sizes}
    for data in sizes:
        with data.copy("sqlite") as where:
            for _ in range(rounds):
                with _service(where) as (_, pid):
                    reads[data.rows].append(in_new_process(_read_only, where))
                    takeovers[data.rows].append(in_new_process(_take_over, where, pid))
    _report_job("the first query of `readonly=True`, on `sqlite`", reads)
    _report_job("a failover after a kill, on `sqlite`", takeovers)


def run(
    directory: Path,
    row_counts: Sequence[int] = _ROWS,
    parts: Sequence[str] = _PARTS,
    rounds: int = _ROUNDS,
    kept: Path | None = None,
) -> None:
    """Print the figures of each part."""
    os.environ["DENGINE_SM_CACHE_DIR"] = str(directory / "cache")
    with ExitStack() as stack:
        urls: list[str] = []
        if {"url", "url-index"} & {*parts}:
            from benchmarks.local_postgres import postgres  # the measured processes need no ORM

            names = (f"shop{rows}" for rows in row_counts)
            urls += stack.enter_context(postgres(directory, *names))
        sizes = [_Data(directory, kept or directory, rows, urls.pop) for rows in row_counts]
        if "plan" in parts:
            _report_plan(sizes, rounds)
        if "sqlite" in parts:
            _report_sqlite(sizes, rounds)
        if "url" in parts:
            _report_url(sizes, rounds)
        if "index" in parts:
            with sizes[-1].copy() as where:
                _report_index("two workers on a directory", sizes[-1], where)
        if "url-index" in parts:  # last, because it changes the log
            _report_index("two hosts on PostgreSQL", sizes[-1], sizes[-1].url)


def main() -> None:
    """Run with the sizes and parts that the command line names."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.growth", description=__doc__)
    parser.add_argument("--rows", nargs="+", type=int, default=_ROWS)
    parser.add_argument("--parts", nargs="+", choices=_PARTS, default=_PARTS)
    parser.add_argument("--rounds", type=int, default=_ROUNDS, help="of each job at each size")
    parser.add_argument("--keep", type=Path, help="a directory that keeps the filled data")
    with command_line(parser) as (directory, asked):
        if min(asked.rows) < _JOBS or asked.rounds < 1:
            parser.error(f"expected --rows of {_JOBS} or more, and --rounds of 1 or more")
        kept = asked.keep and asked.keep.resolve()
        run(directory, sorted({*asked.rows}), asked.parts, asked.rounds, kept)


if __name__ == "__main__":
    main()

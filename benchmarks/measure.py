"""Takes two programs in turns and compares their rates, so that a noisy machine hurts both."""

from __future__ import annotations

import argparse
import gc
import multiprocessing
import os
import statistics
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from multiprocessing.connection import Connection as Pipe
from pathlib import Path
from typing import Any, TypeVar

ROUNDS = 5
_T = TypeVar("_T")

Program = Callable[[], float]
"""Runs once, and returns a rate per second."""


def in_turns(programs: Sequence[Callable[[], _T]], rounds: int) -> list[list[_T]]:
    """Return the results of each program. Every round reverses their order."""
    results: list[list[_T]] = [[] for _ in programs]
    order = [*zip(programs, results, strict=True)]
    for _ in range(rounds):
        order.reverse()
        for program, own in order:
            gc.collect()
            own.append(program())
    return results


def compare(title: str, ours: Program, other: Program, other_is: str, rounds: int = ROUNDS) -> None:
    """Print both median rates and the median ratio, after a round that is not counted."""
    compare_each({title: ours}, other, other_is, rounds)


def compare_each(
    ours: Mapping[str, Program], other: Program, other_is: str, rounds: int = ROUNDS
) -> None:
    """Like `compare`, for several programs by their titles, which share the other's turns."""
    *rates, others = in_turns([*ours.values(), other], rounds + 1)
    for title, own in zip(ours, rates, strict=True):
        print_ratio(title, [*zip(own, others, strict=True)][1:], other_is)


def print_ratio(title: str, rates: Sequence[tuple[float, float]], other_is: str) -> None:
    """Print the medians, given our rate and the other's in each round."""
    ratios = sorted(one / two for one, two in rates)
    our_rate, other_rate = (statistics.median(column) for column in zip(*rates, strict=True))
    digits = 2 if our_rate < 10 else 0
    print(
        f"{title:44} {our_rate:12,.{digits}f}/s   {other_is:34} {other_rate:12,.{digits}f}/s   "
        f"ratio {statistics.median(ratios):.2f}  ({ratios[0]:.2f} to {ratios[-1]:.2f})"
    )
    sys.stdout.flush()


def report(table: str, row: str, cells: Mapping[str, str]) -> None:
    """Print a row of one of the manual's tables, with the text for each column."""
    print(f"[{table}] {row}", *map(": ".join, cells.items()), sep=" | ", flush=True)


def spread(values: Sequence[float], unit: str = "") -> str:
    """Return the median and the range."""
    return f"{statistics.median(values):.2f}{unit} ({min(values):.2f} to {max(values):.2f})"


def peak_mib() -> float:
    """Return the most memory that this process has had, on Linux."""
    status = Path("/proc/self/status").read_text()  # `ru_maxrss` may be the parent's
    return int(status.partition("VmHWM:")[2].split()[0]) / 1024


def in_new_process(function: Callable[..., Any], *arguments: object) -> Any:
    """Return the result of a call, which inherits no memory and no connection."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(function, *arguments).result()


def _main_of(cache: Path, serve: Callable[..., None], *arguments: object) -> None:
    os.environ["DENGINE_SM_CACHE_DIR"] = str(cache)
    serve(*arguments)


@contextmanager
def processes(calls: Iterable[tuple[Any, ...]]) -> Iterator[list[Pipe]]:
    """Start several processes at once, each with the arguments of `process`."""
    context, children = multiprocessing.get_context("spawn"), {}
    try:
        for cache, serve, *arguments in calls:
            ours, theirs = context.Pipe()
            child = context.Process(target=_main_of, args=(cache, serve, theirs, *arguments))
            child.start()
            children[ours] = child
            theirs.close()
        for pipe in children:
            pipe.recv()
        yield [*children]
        for pipe in children:
            pipe.send(None)
        for child in children.values():
            child.join()
    finally:
        for child in children.values():  # after an error, one may wait for the others forever
            child.kill()
            child.join()


@contextmanager
def process(cache: Path, serve: Callable[..., None], *arguments: object) -> Iterator[Pipe]:
    """Yield a pipe to a new process, once that has connected."""
    with processes([(cache, serve, *arguments)]) as [pipe]:
        yield pipe


def answers(pipes: Sequence[Pipe], requests: Sequence[object]) -> list[Any]:
    """Send each process its request, and return their answers."""
    for pipe, request in zip(pipes, requests, strict=True):
        pipe.send(request)
    return [pipe.recv() for pipe in pipes]


def ask(pipes: Sequence[Pipe], requests: Sequence[object]) -> float:
    """Send each process its request, and return the sum of their rates."""
    return float(sum(answers(pipes, requests)))


@contextmanager
def command_line(parser: argparse.ArgumentParser) -> Iterator[tuple[Path, argparse.Namespace]]:
    """Yield an empty directory, and the options of a parser, to which this adds `--scratch`."""
    parser.add_argument("--scratch", type=Path, help="measure the disk that has this directory")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=options.scratch) as directory:
        yield Path(directory), options

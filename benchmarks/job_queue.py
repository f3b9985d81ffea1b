"""The example job queue on three `peers`, against the same queue on three nodes of PySyncObj.

    python -m benchmarks.job_queue [--jobs 10000] [--rounds 3]

Both sides run the example's state machine and its client. A *job* is three commands: a worker adds
one, claims the oldest of a backlog, and acknowledges it. Then the whole backlog is leased for an
hour. One host abandons further leases, and a worker on another host waits for their jobs. Its
*delay* is the time from the end of a lease until it holds the job.

As in `custom.py`, every node has a process of its own, each turn starts its own cluster, and
PySyncObj has the best of five settings for each figure. It does not sync its journal, and takes no
snapshot. Needs the `bench` extra, and etcd.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from multiprocessing.connection import Connection as Pipe
from pathlib import Path

from benchmarks import job_queue_host as host
from benchmarks.custom_peer import SETTINGS, free_addresses
from benchmarks.job_queue_peer import serve_peer
from benchmarks.measure import answers, ask, command_line, in_turns, processes, report, spread
from benchmarks.peers_servers import HOSTS, Keepers, start_all

JOBS, ROUND_S, ROUNDS = 10_000, 1.0, 3
_WORKERS = {f"jobs a second, 3 x {workers} workers": workers for workers in (1, 10)}
_DELAY = "delay of an expired lease, ms"
_LEASES = 9

Figures = dict[str, float]
"""The results of one turn, by their titles."""


def _delay_ms(pipes: Sequence[Pipe], number: int) -> float:
    """Let one host abandon a lease, and another wait for its job. They share the clock."""
    holder = pipes[number % len(pipes)]
    waiter = pipes[(number + 1) % len(pipes)]

    [ends_s] = answers([holder], [(host.abandon_a_lease,)])
    [received_s] = answers([waiter], [(host.take_over,)])
    return float(received_s - ends_s) * 1000


def _measure(pipes: Sequence[Pipe], jobs: int, round_s: float) -> Figures:
    answers(pipes[:1], [(host.add_backlog, jobs)])

    figures = {}
    for title, workers in _WORKERS.items():
        ask(pipes, [(host.work, workers, round_s / 4)] * len(pipes))
        figures[title] = ask(pipes, [(host.work, workers, round_s)] * len(pipes))

    answers(pipes[:1], [(host.lease_backlog, jobs)])
    figures[_DELAY] = statistics.median(_delay_ms(pipes, number) for number in range(_LEASES))
    return figures


def _our_turn(root: Path, jobs: int, round_s: float) -> Figures:
    with tempfile.TemporaryDirectory(dir=root) as name, ExitStack() as servers:
        keepers = Keepers(servers, Path(name))
        start_all(keepers)
        calls = [(Path(name, f"host-{at}"), host.serve_ours, keepers.url(at)) for at in HOSTS]
        with processes(calls) as pipes:
            return _measure(pipes, jobs, round_s)


def _peers_turn(root: Path, setting: int, jobs: int, round_s: float) -> Figures:
    with tempfile.TemporaryDirectory(dir=root) as name:
        addresses = free_addresses(len(HOSTS))
        calls = []
        for at in HOSTS:
            own_first = addresses[at:] + addresses[:at]
            calls.append((root, serve_peer, Path(name, str(at)), own_first, SETTINGS[setting]))
        with processes(calls) as pipes:
            return _measure(pipes, jobs, round_s)


def _best_settings(root: Path, jobs: int, round_s: float) -> dict[str, int]:
    """Try each setting of PySyncObj, and return the best one for each figure."""
    tried = [_peers_turn(root, setting, jobs, round_s) for setting in range(len(SETTINGS))]

    best = {}
    for title in tried[0]:
        values = [figures[title] for figures in tried]
        best[title] = values.index(min(values) if title == _DELAY else max(values))
    return best


def _best_of_peers(root: Path, best: dict[str, int], jobs: int, round_s: float) -> Figures:
    turns = {setting: _peers_turn(root, setting, jobs, round_s) for setting in {*best.values()}}
    return {title: turns[setting][title] for title, setting in best.items()}


def _report(row: str, ours: Sequence[float], theirs: Sequence[float]) -> None:
    ratios = [our / their for our, their in zip(ours, theirs, strict=True)]
    cells = {
        "Ours": f"{statistics.median(ours):,.1f}",
        "PySyncObj": f"{statistics.median(theirs):,.1f}",
        "Ours ÷ PySyncObj": spread(ratios),
    }
    report("queue", row, cells)


def run(root: Path, jobs: int = JOBS, round_s: float = ROUND_S, rounds: int = ROUNDS) -> None:
    """Print every figure, with a tenth of the jobs and with all of them."""
    best = _best_settings(root, jobs // 10, round_s)

    for backlog in jobs // 10, jobs:
        sides: list[Callable[[], Figures]] = [
            partial(_our_turn, root, backlog, round_s),
            partial(_best_of_peers, root, best, backlog, round_s),
        ]
        ours, theirs = in_turns(sides, rounds)
        for title in best:
            row = f"{backlog:,} jobs: {title}"
            _report(row, [one[title] for one in ours], [one[title] for one in theirs])


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.job_queue", description=__doc__)
    parser.add_argument("--jobs", type=int, default=JOBS, help="of the larger backlog")
    parser.add_argument("--seconds", type=float, default=ROUND_S, help="of each round")
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    with command_line(parser) as (scratch, asked):
        run(scratch, asked.jobs, asked.seconds, asked.rounds)

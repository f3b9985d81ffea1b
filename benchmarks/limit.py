"""A custom state machine on three hosts, against the minimal program on the same servers.

    python -m benchmarks.limit [--logs etcd postgres nats] [--seconds 0.5] [--rounds 5]

Both sides run the commands of `custom.py`, with 1 and with 10 callers on each host. The CPU time is
that of the three hosts together, without the servers. Needs the programs of the logs' servers.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from multiprocessing.connection import Connection as Pipe
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.custom_machine import KEYS, serve_ours
from benchmarks.limit_peer import serve_minimal
from benchmarks.measure import (
    ROUNDS,
    ask,
    command_line,
    in_turns,
    process,
    processes,
    report,
    spread,
)

_HOSTS, _ROUND_S = 3, 0.5
_LOGS = {"etcd": "etcd", "postgres": "PostgreSQL", "nats": "NATS"}
_CALLERS = {1: "1 caller each", 10: "10 threads each"}


class _Turn(NamedTuple):
    rate: float
    cpu_ms: float
    """For each command."""


def _turn(pipes: Sequence[Pipe], callers: int, round_s: float) -> _Turn:
    cpu_s = partial(ask, pipes, [("cpu", 0)] * _HOSTS)
    before_s, began_s = cpu_s(), time.perf_counter()
    rate = ask(pipes, [(callers, round_s)] * _HOSTS)
    commands = rate * (time.perf_counter() - began_s)
    return _Turn(rate, (cpu_s() - before_s) * 1000 / commands)


def _report(title: str, ours: Sequence[_Turn], minimal: Sequence[_Turn]) -> None:
    cells = {
        "Ours": f"{median(one.rate for one in ours):,.0f}/s",
        "Ratio": spread([own.rate / other.rate for own, other in zip(ours, minimal, strict=True)]),
        "Our CPU time": f"{median(one.cpu_ms for one in ours):.2f} ms",
        "The minimal program's": f"{median(one.cpu_ms for one in minimal):.2f} ms",
    }
    report("limit", title, cells)


def run(
    root: Path, logs: Sequence[str] = tuple(_LOGS), round_s: float = _ROUND_S, rounds: int = ROUNDS
) -> None:
    """Print a row for each log and number of callers, after a round that is not counted."""
    from benchmarks.servers import start_for_url  # the measured processes need one plugin at most

    for log in logs:
        with ExitStack() as stack:
            url = start_for_url(stack, root, log)
            hosts = ((root / f"host-{log}-{at}", serve_ours, url, KEYS) for at in range(_HOSTS))
            ours = stack.enter_context(processes(hosts))
            minimal = [
                stack.enter_context(process(root, serve_minimal, log, url, at))
                for at in range(_HOSTS)
            ]
            for callers, load in _CALLERS.items():
                sides = [partial(_turn, pipes, callers, round_s) for pipes in (ours, minimal)]
                _report(f"{_LOGS[log]}: {load}", *(one[1:] for one in in_turns(sides, rounds + 1)))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.limit", description=__doc__)
    parser.add_argument("--logs", nargs="+", choices=_LOGS, default=tuple(_LOGS))
    parser.add_argument("--seconds", type=float, default=_ROUND_S, help="of each round")
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    with command_line(parser) as (scratch, asked):
        run(scratch, asked.logs, asked.seconds, asked.rounds)

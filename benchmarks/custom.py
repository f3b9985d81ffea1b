"""A custom state machine through `connect`, against PySyncObj, and each way to query it.

    python -m benchmarks custom
    python -m benchmarks.custom [--parts one queries local stale three] [--logs etcd]

The machine is a dict, and a command sets one of its keys to 100 bytes. Every node has a process of
its own. Needs the `bench` extra; `stale` and `three` need the programs of the logs' servers.

No snapshot is taken, and PySyncObj has the best of five settings. With few callers, PySyncObj waits
for its timers, whereas we wait for the CPU and the disk. A batch is one call of `execute_many`,
against up to 10,000 concurrent calls of PySyncObj. PySyncObj reads its local copy, which may be
stale, so the queries compare only our own ways to call.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path

from benchmarks.custom_machine import KEYS
from benchmarks.custom_queries import compare_local, compare_processes, compare_stale
from benchmarks.custom_writes import compare_writes
from benchmarks.measure import command_line

ROUND_S, ROUNDS = 1.0, 3
_PARTS = ("one", "queries", "local", "stale", "three")
_LOGS = ("peers", "etcd", "postgres", "nats")


def run(
    root: Path,
    parts: Sequence[str] = _PARTS,
    keys: int = KEYS,
    logs: Sequence[str] = _LOGS,
    round_s: float = ROUND_S,
    rounds: int = ROUNDS,
) -> None:
    """Print every figure."""
    root.chmod(0o711)  # under root, PostgreSQL runs as another user
    if "one" in parts:
        compare_writes(root, (), keys, round_s, rounds)
    if "queries" in parts:
        compare_processes(root, keys, round_s, rounds)
    if "local" in parts:
        compare_local(root, keys, round_s, rounds)
    if "stale" in parts:
        compare_stale(root, keys, round_s, rounds)
    if "three" in parts:
        compare_writes(root, logs, keys, round_s, rounds)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.custom", description=__doc__)
    parser.add_argument("--parts", nargs="+", choices=_PARTS, default=_PARTS)
    parser.add_argument("--keys", type=int, default=KEYS, help="of the dict")
    parser.add_argument("--logs", nargs="+", choices=_LOGS, default=_LOGS, help="of three hosts")
    parser.add_argument("--seconds", type=float, default=ROUND_S, help="of each round")
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    with command_line(parser) as (scratch, asked):
        run(scratch, asked.parts, asked.keys, asked.logs, asked.seconds, asked.rounds)

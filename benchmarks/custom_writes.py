"""Writes of a custom state machine against PySyncObj, on one host and on three.

An idle PySyncObj polls, and idle servers send heartbeats. So each turn starts its own processes and
servers, and all have ended before the next begins. A warm-up precedes each measurement.

A trial selects the best of PySyncObj's five settings for each number of callers. A batch is
compared with PySyncObj's best rate of the round, which it reaches with many calls in flight.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from multiprocessing.connection import Connection as Pipe
from operator import itemgetter
from pathlib import Path

from benchmarks.custom_machine import (
    BATCH,
    MOST_THREADS,
    serve_ours,
)
from benchmarks.custom_peer import SETTINGS, free_addresses, serve_peer
from benchmarks.measure import (
    ask,
    print_ratio,
    processes,
)

Rates = dict[int, float]
"""Writes per second, by the number of callers on each host."""


def _rates(pipes: Sequence[Pipe], loads: Sequence[int], round_s: float) -> Rates:
    rates = {}
    for callers in loads:
        ask(pipes, [(callers, round_s / 4)] * len(pipes))
        rates[callers] = ask(pipes, [(callers, round_s)] * len(pipes))
    return rates


def _start_log(servers: ExitStack, folder: Path, log: str) -> list[str]:
    """Start the servers of a shared log, and return the URL of each host."""
    # The measured processes import this module, and need one plugin at most.
    from benchmarks.peers_servers import HOSTS, Keepers, start_all
    from benchmarks.servers import start_for_url

    if log != "peers":
        return [start_for_url(servers, folder, log)] * len(HOSTS)

    keepers = Keepers(servers, folder)
    start_all(keepers)
    return [keepers.url(number) for number in HOSTS]


def _our_turn(root: Path, log: str, keys: int, loads: Sequence[int], round_s: float) -> Rates:
    with tempfile.TemporaryDirectory(dir=root) as name, ExitStack() as servers:
        folder = Path(name)
        places = _start_log(servers, folder, log) if log else [f"{folder}/data"]
        hosts = ((folder / f"host-{at}", serve_ours, one, keys) for at, one in enumerate(places))
        with processes(hosts) as pipes:
            if not log:
                time.sleep(2)  # until then, a new log makes one more system call for each append
            return _rates(pipes, loads, round_s)


def _peers_turn(
    root: Path, nodes: int, keys: int, setting: int, loads: Sequence[int], round_s: float
) -> Rates:
    with tempfile.TemporaryDirectory(dir=root) as name:
        addresses, calls = free_addresses(nodes), []
        for at in range(nodes):
            own_first = addresses[at:] + addresses[:at]
            calls.append(
                (root, serve_peer, Path(name, str(at)), own_first, SETTINGS[setting], keys)
            )
        with processes(calls) as pipes:
            return _rates(pipes, loads, round_s)


def compare_writes(root: Path, logs: Sequence[str], keys: int, round_s: float, rounds: int) -> None:
    """Compare three hosts on each log, or without logs, one host on a directory."""

    def best_peers() -> Rates:
        rates: Rates = {}
        for setting in {*best.values()}:
            rates |= peers(setting, [one for one in loads if best[one] == setting], round_s)
        return rates

    hosts, loads = (3, (1, 10, BATCH, 333)) if logs else (1, (1, MOST_THREADS, BATCH, 1000))
    peers = partial(_peers_turn, root, hosts, keys)
    tried = [peers(setting, loads, round_s) for setting in range(len(SETTINGS))]
    best = {one: tried.index(max(tried, key=itemgetter(one))) for one in loads}
    turns = {log: partial(_our_turn, root, log, keys, loads, round_s) for log in logs or [""]}
    order, measured = [*turns.items(), ("peer", best_peers)], []
    for _ in range(rounds):
        measured.append({side: turn() for side, turn in order})
        order.reverse()
    for log in turns:
        for callers in loads:
            load = "a batch" if callers == BATCH else f"{callers} writers"
            title = f"custom, {keys} keys: {hosts} x {load}{log and f', {log}'}"
            rivals = loads if callers == BATCH else [callers]
            pairs = [(one[log][callers], max(one["peer"][at] for at in rivals)) for one in measured]
            print_ratio(title, pairs, "PySyncObj")

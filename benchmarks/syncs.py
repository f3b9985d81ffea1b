"""How many commands of several processes share a sync: `python -m benchmarks syncs`.

Each process has one caller of a custom state machine on a directory. The node runs in the first of
them, or in another process that only serves. The node's metrics count the entries and the syncs.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from multiprocessing.connection import Connection as Pipe
from pathlib import Path

from benchmarks.custom_machine import (
    KEYS,
    Store,
    serve_ours,
)
from benchmarks.measure import (
    ROUNDS,
    ask,
    process,
    processes,
    report,
    spread,
)
from dengine_sm import (
    CustomConnection,
    connect,
)

_CALLERS, _ROUND_S = 6, 1.0
_METRICS = "etcd_server_proposals_applied_total", "etcd_disk_wal_fsync_duration_seconds_count"


def _counts(store: CustomConnection) -> list[float]:
    samples = dict(line.rpartition(" ")[::2] for line in store.metrics().splitlines())
    return [float(samples[name]) for name in _METRICS]


def _report(name: str, store: CustomConnection, pipes: Sequence[Pipe]) -> None:
    rates, shares = [], []
    for _ in range(ROUNDS + 1):  # the first is not counted
        before = _counts(store)
        rates.append(ask(pipes, [(1, _ROUND_S)] * len(pipes)))
        commands, syncs = (new - old for new, old in zip(_counts(store), before, strict=True))
        shares.append(commands / syncs)
    rate = f"{statistics.median(rates[1:]):,.0f}/s"
    report("syncs", name, {"Commands": rate, "For each sync": spread(shares[1:])})


def run(root: Path) -> None:
    """Print a row for each place of the node."""
    worker = root, serve_ours, f"{root}/data", KEYS
    with (
        process(*worker) as primary,
        processes([worker] * _CALLERS) as others,
        connect(Store, root / "data") as store,
    ):
        _report("in one of the six", store, [primary, *others[1:]])
        _report("in a seventh process", store, others)

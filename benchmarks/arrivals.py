"""Makes calls at random times, as web requests arrive, and summarizes their latencies."""

from __future__ import annotations

import random
import statistics
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Executor
from itertools import chain

from benchmarks.measure import spread

Arrival = tuple[float, str]
"""The seconds from the start of a round until a call is due, and the kind of the call."""
Latencies = dict[str, list[float]]
"""The seconds that each call took, by its kind."""


def schedule(
    rng: random.Random, rate: float, kinds: Sequence[str], round_s: float
) -> Iterator[Arrival]:
    """Yield a Poisson process of `rate` calls a second, each of a random one of the kinds."""
    due_s = 0.0
    while (due_s := due_s + rng.expovariate(rate)) < round_s:
        yield due_s, rng.choice(kinds)


def play(
    arrivals: Sequence[Arrival], calls: Mapping[str, Callable[[], object]], threads: Executor
) -> Latencies:
    """Begin each call when it is due, whether or not the earlier ones have returned."""

    def call(due_s: float, kind: str) -> None:
        calls[kind]()
        # From the due time, or a process that has fallen behind would hide its queue.
        latencies[kind].append(time.perf_counter() - began_s - due_s)

    latencies: Latencies = {kind: [] for kind in calls}
    running, began_s = [], time.perf_counter()
    for due_s, kind in arrivals:
        time.sleep(max(0, began_s + due_s - time.perf_counter()))
        running.append(threads.submit(call, due_s, kind))
    for one in running:
        one.result()
    return latencies


def summary(ours: Sequence[list[float]], orm: Sequence[list[float]]) -> dict[str, str]:
    """Return the cells of a row, given the latencies of each round.

    The percentiles are of all rounds together, because one has too few calls for the 99th.
    """
    cells = {}
    for whose, rounds in ("Our", ours), ("The ORM's", orm):
        percentiles_s = statistics.quantiles(chain(*rounds), n=100, method="inclusive")
        cells[f"{whose} median"] = f"{percentiles_s[49] * 1000:,.0f} ms"
        cells[f"{whose} p99"] = f"{percentiles_s[98] * 1000:,.0f} ms"
    pairs = zip(map(statistics.median, ours), map(statistics.median, orm), strict=True)
    return cells | {"Ratio": spread([other_s / own_s for own_s, other_s in pairs])}

"""The benchmark of random arrivals hides neither a queue nor a slow round."""

import importlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest


@pytest.fixture
def arrivals(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2])
    return importlib.import_module("benchmarks.arrivals")


def test_a_latency_counts_from_the_time_at_which_the_call_was_due(arrivals):
    with ThreadPoolExecutor(1) as threads:
        latencies = arrivals.play([(-3600, "write")], {"write": lambda: None}, threads)

    [took_s] = latencies["write"]
    assert took_s >= 3600


def test_the_percentiles_are_of_all_rounds_and_the_ratios_of_each(arrivals):
    ours, orm = [[0.01] * 49, [0.01] * 49, [0.5, 1, 2]], [[0.02]] * 3

    assert arrivals.summary(ours, orm) == {
        "Our median": "10 ms",
        "Our p99": "1,000 ms",
        "The ORM's median": "20 ms",
        "The ORM's p99": "20 ms",
        "Ratio": "2.00 (0.02 to 2.00)",
    }

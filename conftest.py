"""Setup for all tests: of the core, the plugins and the examples."""

from __future__ import annotations

import gc
import os
import signal
from pathlib import Path

import hypothesis
import pytest

# Shells start background jobs with SIGINT ignored, and child processes inherit that. Tests that
# send Ctrl-C to a program need the default.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# Hypothesis parses all modules of an editable install for constants, which takes seconds, and
# caches them below the working directory. Many tests run it in a process with a new directory.
os.environ.setdefault("HYPOTHESIS_STORAGE_DIRECTORY", str(Path(__file__).with_name(".hypothesis")))
# No test is timed: the machine may be busy.
hypothesis.settings.register_profile(
    "untimed", deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.load_profile("untimed")


def pytest_collection_finish() -> None:
    """Keep the modules and the tests out of garbage collections; each full one took 0.2 s."""
    gc.collect()
    gc.freeze()


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Keep the usual run short."""
    if item.get_closest_marker("exhaustive") and "DENGINE_SM_EXHAUSTIVE" not in os.environ:
        pytest.skip("a slow variant; set DENGINE_SM_EXHAUSTIVE")


@pytest.hookimpl(trylast=True)  # after `-k` and `-m`, which change the size of the blocks
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Begin with the tests marked `long` or `storm`, so that none of them delays the end of a run.

    xdist's `worksteal` gives each worker a contiguous block, and later steals from the ends of the
    blocks. At the front of the list, all these tests would go to one worker, so they are dealt out
    to the front of every block.
    """
    workers = getattr(config, "workerinput", {}).get("workercount", 1)
    first: list[pytest.Item] = []
    others: list[pytest.Item] = []
    for item in items:
        is_first = item.get_closest_marker("long") or item.get_closest_marker("storm")
        (first if is_first else others).append(item)
    items.clear()
    for left in range(workers, 0, -1):
        size = (len(first) + len(others)) // left  # as the scheduler computes it
        count = min(size, -(-len(first) // left))
        items += first[:count] + others[: size - count]
        del first[:count], others[: size - count]

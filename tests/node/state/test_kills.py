"""Nodes under load, killed again and again on one directory: nothing is lost, nothing doubled."""

from __future__ import annotations

import json
import random
import subprocess
import sys
import time
from pathlib import Path

import pytest
from support import victim
from support.damage import SEED
from support.effort import EFFORT
from support.nodes import BACKENDS
from support.variants import with_repeats

KILLS = 6 * EFFORT


def live(directory: Path, backend: str, rng: random.Random) -> list[str]:
    """Let a node run, kill it at some moment, and return the lines that it printed."""
    command = [sys.executable, victim.__file__, str(directory), backend]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        lines = []
        if rng.random() < 0.8:
            lines = [process.stdout.readline() for _ in range(rng.randrange(1, 3000))]
        time.sleep(rng.random() * (0.001 if lines else 0.6))  # the moment of the kill
        process.kill()
        lines += process.stdout.readlines()
    return [line for line in lines if line]


@pytest.mark.slow
# The kit kills each engine too.
@pytest.mark.parametrize("backend", with_repeats(BACKENDS, ["lmdb"]))
def test_killed_nodes_lose_and_double_nothing(tmp_path: Path, backend: str) -> None:
    print(f"DENGINE_SM_SEED={SEED}")
    rng = random.Random(f"{SEED} {backend}")
    acknowledged: dict[int, int] = {}
    answers = purged = settings = 0
    for kill in range(KILLS if backend == "file" else KILLS // 2):
        first, *others = live(tmp_path / "node", backend, rng) or [""]
        if not first:
            continue  # killed before it had started
        last_applied, purged, items = json.loads(first)
        found = dict(items)
        for chain, link in acknowledged.items():
            assert found[chain] in (link, link + 1), f"kill {kill}, chain {chain}"
        if not found:
            settings = last_applied  # one entry, if the backend has limits
        assert last_applied == settings + sum(found.values()), f"kill {kill}: applied twice"
        acknowledged = found
        for line in others:
            chain, link = map(int, line.split())
            acknowledged[chain] = link
        answers += len(others)
    print(answers, purged)
    assert answers

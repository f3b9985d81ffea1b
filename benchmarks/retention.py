"""Writes on a node that retains all its history, against one that keeps two snapshots."""

from __future__ import annotations

import shutil
import time
from functools import partial
from pathlib import Path

from benchmarks.measure import compare
from dengine_sm import Machine, NodeConfig, Table, command, connect
from dengine_sm.config import HistorySection, NodeSection, ServerSection, SnapshotSection

_COMMANDS, _ROWS = 3000, 20
_LOG_BYTES = 1 << 20
"""A sixteenth of the default, so that each run has several snapshots."""


class Notes(Machine):
    texts: Table[int, str]

    @command
    def write(self, first: int) -> None:
        for number in range(first, first + _ROWS):
            self.texts[number % 2000] = f"{number:200}"


def _rate(directory: Path, history: HistorySection) -> float:
    config = NodeConfig(
        NodeSection(data_dir=directory),
        snapshot=SnapshotSection(min_log_bytes=_LOG_BYTES),
        server=ServerSection(enabled=False),
        history=history,
    )
    with connect(Notes, config) as notes:
        notes.execute(Notes.write, 0)
        began_s = time.perf_counter()
        for number in range(_COMMANDS):
            notes.execute(Notes.write, number * _ROWS)
        rate = _COMMANDS / (time.perf_counter() - began_s)
    shutil.rmtree(directory)
    return rate


def run(directory: Path) -> None:
    """Print commands per second."""
    limits = HistorySection(max_age_s=86_400, max_bytes=1 << 40), HistorySection()
    retaining, default = (partial(_rate, directory / "data", one) for one in limits)
    compare("commands, all history retained", retaining, default, "two snapshots")

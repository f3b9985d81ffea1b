"""Describes the computer and the disk that the other benchmarks run on."""

from __future__ import annotations

import os
import platform
import statistics
import time
from pathlib import Path

from benchmarks.measure import report


def run(directory: Path) -> None:
    """Print the cores, Python's version, and the median time of a synced append of 256 bytes."""
    times_s = []
    with (directory / "appends").open("wb", buffering=0) as file:
        for _ in range(1000):
            began_s = time.perf_counter()
            file.write(bytes(256))
            os.fsync(file.fileno())
            times_s.append(time.perf_counter() - began_s)
    cells = {"Cores": str(os.cpu_count()), "Python": platform.python_version()}
    cells |= {"A synced append": f"{statistics.median(times_s) * 1000:.2f} ms"}
    report("computer", f"{platform.system()} on {platform.machine()}", cells)

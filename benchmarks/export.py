"""Time and peak memory of `dengine-sm export`, for a table of records in a data directory."""

from __future__ import annotations

import os
import sqlite3
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

from benchmarks.deploys import _fill, _in_new_process


def _export(data: Path, file: Path) -> tuple[float, float, int]:
    """Return the seconds, the CPU seconds and the peak memory in MB."""
    words = [sys.executable, "-m", "dengine_sm.cli", "export", str(file), "--from", str(data)]
    began_s = time.perf_counter()
    with subprocess.Popen(words, stdout=subprocess.DEVNULL) as process:
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise RuntimeError(f"export ended with the status {status}")
    return time.perf_counter() - began_s, usage.ru_utime + usage.ru_stime, usage.ru_maxrss >> 10


def run(directory: Path) -> None:
    """Print every figure."""
    times = []
    for rows in (100_000, 1_000_000):
        _in_new_process(_fill, data := directory / str(rows), rows)
        seconds, cpu_s, peak_mb = _export(data, file := directory / "export.sqlite")
        with closing(sqlite3.connect(file)) as database:
            [(count,)] = database.execute("SELECT count(DISTINCT email) FROM users")
        print(f"{count:,} rows: {seconds:.1f} s, {cpu_s:.1f} s of CPU, {peak_mb} MB", flush=True)
        times.append(seconds)
    print(f"ratio of the times: {times[1] / times[0]:.1f}")

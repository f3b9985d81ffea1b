"""Continuous backup into a directory: its cost, its lag, its idle requests and its memory.

python -m benchmarks.backup [--rows 100000 1000000] [--scratch DIR]
"""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import sys
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

from benchmarks.measure import command_line, in_new_process, peak_mib, report
from dengine_sm import Machine, NodeBuilder, NodeConfig, Table, command, connect
from dengine_sm._backup.directory import DirectoryTarget
from dengine_sm.cli import main
from dengine_sm.config import BackupSection, NodeSection
from dengine_sm.kv import Put, encode_command

_LAG_S, _IDLE_S = 8.0, 10.0
_MERGING_S = 70.0
"""Longer than the time between two merges."""
_ROWS, _BATCH = (100_000, 1_000_000), 1000


class Notes(Machine):
    texts: Table[int, str]

    @command
    def write(self, first: int, count: int = 1) -> None:
        for number in range(first, first + count):
            self.texts[number] = f"{number:100}"


def _report(figure: str, text: str) -> None:
    report("backup", figure, {"Measured": text})


def _clear(directory: Path) -> None:
    shutil.rmtree(directory)
    (directory / "backup").mkdir(parents=True)


def _share_of_cpu(directory: Path) -> None:
    """Unlike a rate, this hardly depends on other programs, so one long run is enough."""
    with connect(Notes, directory / "data", backup=directory / "backup") as notes:
        notes.execute(Notes.write, 0)
        [thread] = [one for one in threading.enumerate() if one.name == "dengine-sm-backup"]
        clock = time.pthread_getcpuclockid(thread.ident or 0)
        own_s, all_s = time.clock_gettime(clock), time.process_time()
        count, worst_s, end_s = 0, 0.0, time.monotonic() + _MERGING_S
        while time.monotonic() < end_s:
            notes.execute(Notes.write, (count := count + 1) % 2000)
            if not count % 20:
                worst_s = max(worst_s, notes.status()["backup"]["lag_s"])
        share = (time.clock_gettime(clock) - own_s) / (time.process_time() - all_s)
    _report(
        f"its share of the CPU time in {_MERGING_S:g} s of writes, with a merge", f"{share:.1%}"
    )
    _report("worst lag during those writes", f"{worst_s:.2f} s, at {count / _MERGING_S:,.0f}/s")
    _clear(directory)


async def _lag_and_idle(directory: Path) -> None:
    backup = BackupSection(directory / "backup")
    config = NodeConfig(NodeSection(data_dir=directory / "data"), backup=backup)
    puts = [encode_command(Put(b"%d" % number, bytes(100))) for number in range(_BATCH)]
    async with NodeBuilder(config).build() as node:
        count, worst_s, end_s = 0, 0.0, time.monotonic() + _LAG_S
        while (is_writing := time.monotonic() < end_s) or node.status().backup.lag_entries:
            count += len(await node.propose_many(puts)) if is_writing else 0
            await asyncio.sleep(0 if is_writing else 0.01)
            worst_s = max(worst_s, node.status().backup.lag_s)
        lag = f"{worst_s:.2f} s, at {count / _LAG_S:,.0f}/s"
        _report(f"worst lag in {_LAG_S:g} s of puts at full speed", lag)
    _clear(directory)
    async with NodeBuilder(config).build() as node:
        expiring = Put(b"key", b"value", 86_400)
        await node.propose(encode_command(expiring))
        await asyncio.sleep(2)
        requests: list[str] = []
        methods = {name: _counted(name, requests) for name in ("create", "read", "list", "delete")}
        with patch.multiple(DirectoryTarget, **methods):
            await asyncio.sleep(_IDLE_S)
        _report(f"requests of an idle node in {_IDLE_S:g} s", str(len(requests)))
    _clear(directory)


def _counted(name: str, requests: list[str]) -> Callable[..., Any]:
    method = getattr(DirectoryTarget, name)
    return lambda *arguments: requests.append(name) or method(*arguments)


def _fill(directory: Path, rows: int, has_backup: bool) -> None:
    backup = directory / "backup" if has_backup else None
    with connect(Notes, directory / f"data-{has_backup}", backup=backup) as notes:
        for first in range(0, rows, _BATCH):
            notes.execute(Notes.write, first, _BATCH)


def _restore(directory: Path) -> None:
    with open(os.devnull, "w") as sys.stdout:
        arguments = ["restore", str(directory / "backup"), "--target", str(directory / "new")]
        if main(arguments, standalone_mode=False):
            raise RuntimeError("the restore has failed")


def _measured(work: Callable[[], None]) -> float:
    work()
    return peak_mib()


def _peak_mib(work: Callable[[], None]) -> float:
    return float(in_new_process(_measured, work))


def run(directory: Path, sizes: Sequence[int] = _ROWS) -> None:
    """Print the figures; CPU time and memory are measured on Linux only."""
    (directory / "backup").mkdir()
    if sys.platform == "linux":
        _share_of_cpu(directory)
    asyncio.run(_lag_and_idle(directory))
    for rows in sizes if sys.platform == "linux" else ():
        without, with_ = (_peak_mib(partial(_fill, directory, rows, one)) for one in (False, True))
        restoring = _peak_mib(partial(_restore, directory))
        peaks = f"{without:.0f}; {with_:.0f}; {restoring:.0f} MiB"
        _report(f"peak memory at {rows:,} rows: no backup; backup; restore", peaks)
        _clear(directory)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.backup", description=__doc__)
    parser.add_argument("--rows", nargs="*", type=int, default=_ROWS, help="for the memory")
    with command_line(parser) as (scratch, asked):
        run(scratch, asked.rows)

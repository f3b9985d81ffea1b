"""How long a snapshot of a state in memory pauses commands, and how much memory it takes.

    python -m benchmarks pauses
    python -m benchmarks.pauses [--mb 100 1000] [--value-bytes 1000] [--objects 3000000]
                                [--earlier CHECKOUT]

A dict is pickled: by `dengine-sm run` without `has_forkable_state` and with it, and by PySyncObj,
which forks too. Its values are `bytes`, or in the last row small objects. One caller overwrites a
random row 2 ms after each answer, and a pause is the time between two answers.
Memory is the sum of the proportional set sizes of the process and its child, read every 0.1 s.

With `--earlier`, the program instead compares the CPU time of a snapshot without the declaration
with that of another checkout, in turns, and without a caller. Needs Linux and `pysyncobj`.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import psutil

from benchmarks import pauses_machines
from benchmarks.measure import command_line, in_new_process, in_turns, report, spread
from benchmarks.pauses_machines import (
    ROWS_PER_FILL,
    ForkableRecords,
    ForkableRows,
    JsonRows,
    Records,
    Rows,
    records_from,
    rows_from,
)
from dengine_sm import NodeBuilder, NodeConfig, connect
from dengine_sm.client import BlockingClient
from dengine_sm.config import NodeSection

SIZES_MB = 100, 1000
VALUE_BYTES = 1000
OBJECTS = 3_000_000
_OBJECT_VALUE_BYTES = 100
_LIMIT_S = 600
_INTERVAL_S = 0.002
_SAMPLE_S = 0.1
_CPU_ROUNDS = 3
_CHECKOUT = Path(__file__).resolve().parents[1]
_AT_REST = "at-rest"
"""This file gets the id of the process that has the state, and its memory at rest."""

_Arguments = tuple[int, int, int]
"""The arguments of `rows_from`."""


class _State(NamedTuple):
    rows: int
    value_bytes: int
    has_objects: bool = False

    @classmethod
    def of(cls, size_mb: int, value_bytes: int) -> _State:
        return cls(size_mb * 1_000_000 // value_bytes, value_bytes)

    def fills(self) -> Iterator[_Arguments]:
        for first in range(0, self.rows, ROWS_PER_FILL):
            yield first, min(ROWS_PER_FILL, self.rows - first), self.value_bytes

    def overwrite(self) -> _Arguments:
        return random.randrange(self.rows), 1, self.value_bytes


def _memory_bytes(pid: int) -> int:
    """Return the memory of a process and its children; 0 if one has begun or ended meanwhile."""
    with suppress(psutil.NoSuchProcess):
        process = psutil.Process(pid)
        children = process.children()
        total = sum(one.memory_full_info().pss for one in [*children, process])
        if children == process.children():
            return int(total)
    return 0


def _longest_pause_s(
    root: Path, pid: int, write: Callable[[], object], take: Callable[[], object]
) -> float:
    """Return the longest time between two answers of `write`, while `take` runs."""
    (root / _AT_REST).write_text(f"{pid} {_memory_bytes(pid)}")
    times_s = [time.perf_counter()]
    with ThreadPoolExecutor(1) as thread:
        taken = thread.submit(take)
        while not taken.done():
            time.sleep(_INTERVAL_S)
            write()
            times_s.append(time.perf_counter())
        taken.result()
    return max(later - earlier for earlier, later in pairwise(times_s))


class _FilledNode:
    """A node with its state, which runs until the process ends."""

    def __init__(self, cls: type[Rows], root: Path, state: _State) -> None:
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()

        config = NodeConfig(node=NodeSection(data_dir=root / "data"))
        self._node = NodeBuilder(config).state_machine(cls).build()
        self._run(self._node.start())
        for arguments in state.fills():
            self.send(arguments)

    def send(self, arguments: _Arguments) -> None:
        self._run(self._node.propose(b"%d %d %d" % arguments))

    def take_snapshot(self) -> None:
        self._run(self._node.take_snapshot())

    def _run(self, call: Coroutine[object, object, object]) -> None:
        asyncio.run_coroutine_threadsafe(call, self._loop).result()


def _our_pause_s(cls: type[Rows], root: Path, state: _State) -> float:
    machine = f"{cls.__module__}:{cls.__name__}"
    options = ["--machine", machine, "--target", str(root / "data"), "--listen", "127.0.0.1:0"]
    command = [sys.executable, "-m", "dengine_sm.cli", "run", *options, "--log-level", "warning"]

    with subprocess.Popen([*command, "--json"], cwd=_CHECKOUT, stdout=subprocess.PIPE) as node:
        try:
            assert node.stdout is not None
            address = json.loads(node.stdout.readline())["listen"]
            return _callers_pause_s(cls, address, node.pid, root, state)
        finally:
            node.kill()


def _callers_pause_s(cls: type[Rows], address: str, pid: int, root: Path, state: _State) -> float:
    with (
        connect(cls, address, timeout_s=_LIMIT_S) as rows,
        BlockingClient(address, timeout_s=_LIMIT_S) as operator,
    ):
        for arguments in state.fills():
            rows.execute(b"%d %d %d" % arguments)

        def write() -> None:
            rows.execute(b"%d %d %d" % state.overwrite())

        return _longest_pause_s(root, pid, write, operator.take_snapshot)


def _peers_pause_s(root: Path, state: _State) -> float:
    from benchmarks.custom_peer import SETTINGS, Peer, free_addresses

    peer = Peer(root, free_addresses(1), SETTINGS[0], keys=0)
    make_rows = records_from if state.has_objects else rows_from
    for arguments in state.fills():
        peer.rows.update(make_rows(*arguments))

    def write() -> None:
        [row] = make_rows(*state.overwrite()).items()
        peer.set(*row, sync=True)

    def take() -> None:
        peer.forceLogCompaction()
        while not (root / "dump").exists():
            time.sleep(_SAMPLE_S)

    write()  # this waits for the election
    pause_s = _longest_pause_s(root, os.getpid(), write, take)
    peer.destroy_synchronous()
    return pause_s


class _Figures(NamedTuple):
    pause_s: float
    memory: float
    """The peak of the memory, as a multiple of the memory at rest."""


def _measure(pause_s: Callable[[Path, _State], float], directory: Path, state: _State) -> _Figures:
    """Run a program in a new process, and watch the memory of that process and its children."""
    with TemporaryDirectory(dir=directory) as root, ThreadPoolExecutor(1) as thread:
        at_rest = Path(root, _AT_REST)
        measured = thread.submit(in_new_process, pause_s, Path(root), state)
        peak_bytes = rest_bytes = 0
        while not measured.done():
            time.sleep(_SAMPLE_S)
            if at_rest.exists() and (text := at_rest.read_text()):
                pid, rest_bytes = map(int, text.split())
                peak_bytes = max(peak_bytes, _memory_bytes(pid))
        return _Figures(measured.result(), peak_bytes / rest_bytes)


def _compare_pauses(directory: Path, row: str, state: _State) -> None:
    usual_class = Records if state.has_objects else Rows
    forkable_class = ForkableRecords if state.has_objects else ForkableRows

    usual = _measure(partial(_our_pause_s, usual_class), directory, state)
    forked = _measure(partial(_our_pause_s, forkable_class), directory, state)
    peer = _measure(_peers_pause_s, directory, state)

    cells = {
        "Pause": f"{usual.pause_s:.3f} s",
        "Forkable": f"{forked.pause_s:.3f} s",
        "Forkable ÷ pause": f"{forked.pause_s / usual.pause_s:.3f}",
        "PySyncObj": f"{peer.pause_s:.3f} s",
        "Memory ÷ at rest": f"{usual.memory:.2f}",
        "Forkable's memory ÷ at rest": f"{forked.memory:.2f}",
    }
    report("pauses", row, cells)


def run(
    directory: Path,
    sizes_mb: Sequence[int] = SIZES_MB,
    value_bytes: int = VALUE_BYTES,
    objects: int = OBJECTS,
) -> None:
    """Print a row for each size of the state, and one for small objects."""
    for size_mb in sizes_mb:
        _compare_pauses(directory, f"{size_mb:,} MB", _State.of(size_mb, value_bytes))

    if objects:
        state = _State(objects, _OBJECT_VALUE_BYTES, has_objects=True)
        _compare_pauses(directory, f"{objects:,} small objects", state)


def print_cpu_s(class_name: str, root: str, rows: int, value_bytes: int) -> None:
    """Print the CPU time of one snapshot; `_cpu_s` calls this in a new process."""
    node = _FilledNode(getattr(pauses_machines, class_name), Path(root), _State(rows, value_bytes))
    began_s = time.process_time()
    node.take_snapshot()
    print(time.process_time() - began_s)


def _cpu_s(checkout: Path, cls: type[Rows], directory: Path, state: _State) -> float:
    """Return the CPU time of a snapshot, with these benchmarks and the package of a checkout."""
    with TemporaryDirectory(dir=directory) as root:
        Path(root, "benchmarks").symlink_to(_CHECKOUT / "benchmarks")
        Path(root, "dengine_sm").symlink_to(checkout.resolve() / "dengine_sm")
        call = f"print_cpu_s{(cls.__name__, root, state.rows, state.value_bytes)}"
        command = [sys.executable, "-c", f"from benchmarks.pauses import print_cpu_s; {call}"]
        return float(subprocess.check_output(command, cwd=root))


def _compare_cpu(directory: Path, earlier: Path, size_mb: int, value_bytes: int) -> None:
    state = _State.of(size_mb, value_bytes)
    for name, cls in ("pickle", Rows), ("JSON", JsonRows):
        programs = [partial(_cpu_s, one, cls, directory, state) for one in (_CHECKOUT, earlier)]
        now_s, earlier_s = in_turns(programs, _CPU_ROUNDS)
        cells = {
            "CPU time": f"{statistics.median(now_s):.2f} s",
            "Earlier": f"{statistics.median(earlier_s):.2f} s",
            "Ratio": spread([one / other for one, other in zip(now_s, earlier_s, strict=True)]),
        }
        report("snapshot_cpu", f"{size_mb:,} MB, {name}", cells)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.pauses", description=__doc__)
    parser.add_argument("--mb", type=int, nargs="*", default=SIZES_MB, help="the state's sizes")
    parser.add_argument("--value-bytes", type=int, default=VALUE_BYTES, help="the size of a row")
    parser.add_argument("--objects", type=int, default=OBJECTS, help="how many small objects, or 0")
    parser.add_argument("--earlier", type=Path, help="compare CPU times with this checkout")
    with command_line(parser) as (scratch, options):
        if options.earlier:
            for mb in options.mb:
                _compare_cpu(scratch, options.earlier, mb, options.value_bytes)
        else:
            run(scratch, options.mb, options.value_bytes, options.objects)

"""The life of a large state on each backend: its time, memory and disk, with every value checked.

    python -m benchmarks.large_state [--backends rocksdb lmdb] [--rows 1000000] [--value-bytes 100]
                                     [--machine kv] [--steps load churn] [--keep DIR]

One node with the default configuration gets its rows in batches. `kv` is the key-value store, with
keys in random order, and `table` is a `Machine` with one table and one index. Values do not
compress. Needs Linux.

Each step runs in a new process, and prints a line when it ends. With `--keep`, a later run can
continue with any step. Memory is the peak of the process's anonymous memory, so mapped files do not
count. The disk is the peak of the data directory, and each of its parts has a peak of its own.
Written are the bytes of all write calls.

The steps are:
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from benchmarks.large_state_steps import CHURN_ROUNDS, MIB, STEPS, Case
from benchmarks.measure import command_line, report

_BACKENDS = ("rocksdb", "lmdb", "sqlite")
_LIFE = tuple(name for name in STEPS if name != "churn")
_PARTS = ("state", "snapshots", "log")
_SAMPLE_S = 0.1
_REST_PER_WORK = 100
"""A sample of many files takes long, and should not take the processor from the node."""


@dataclass(frozen=True)
class Cost:
    """What a step has taken. The peaks are those of its whole process."""

    cpu_s: float
    wall_s: float
    written_bytes: int
    peak_bytes: Mapping[str, int]
    """The peaks of "memory", of "disk", and of each part of the disk."""
    state_bytes: int
    snapshot_bytes: int


def _size_of(directory: Path) -> int:
    sizes = {}  # by inode, because a flush of RocksDB makes hard links
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(OSError):
                status = os.stat(Path(parent, name))
                sizes[status.st_ino] = min(status.st_size, status.st_blocks * 512)
    return sum(sizes.values())


def _sample(case: Case, pid: int) -> Counter[str]:
    sizes = Counter[str]()
    for part in _PARTS:
        with suppress(OSError):  # a step may delete the directory
            sizes[part] = sum(map(_size_of, case.data.glob(f"{part}*")))
    sizes["disk"] = sizes.total()

    with suppress(OSError, IndexError):  # the process may have ended
        status = Path(f"/proc/{pid}/status").read_text()
        sizes["memory"] = int(status.partition("RssAnon:")[2].split()[0]) * 1024
    return sizes


def run_step(case: Case, step: str) -> Cost:
    """Run a step, and watch its memory and disk from outside."""
    command = [sys.executable, "-m", "benchmarks.large_state_steps", step, json.dumps(asdict(case))]
    peaks = Counter[str]()
    with tempfile.TemporaryFile("w+") as output:
        with subprocess.Popen(command, stdout=output, cwd=Path(__file__).parents[1]) as child:
            while child.poll() is None:
                began_s = time.process_time()
                peaks |= _sample(case, child.pid)
                time.sleep(max(_SAMPLE_S, _REST_PER_WORK * (time.process_time() - began_s)))
        output.seek(0)
        printed = [line for line in output if line.startswith("{")]

    if child.returncode != (-signal.SIGKILL if step == "kill" else 0) or not printed:
        raise SystemExit(f"the step {step} has failed with the exit code {child.returncode}")

    snapshots = (path for path in case.data.glob("snapshots/*") if path.suffix != ".new")
    return Cost(
        **json.loads(printed[0]),
        peak_bytes=peaks,
        state_bytes=sum(map(_size_of, case.data.glob("state-*"))),
        snapshot_bytes=max(map(_size_of, snapshots), default=0),
    )


def _mib(size_bytes: float) -> str:
    return f"{size_bytes / MIB:,.0f} MiB"


def _print_step(step: str, cost: Cost) -> None:
    peaks = (f"{name} {_mib(cost.peak_bytes[name])}" for name in ("memory", "disk", *_PARTS))
    times = f"{cost.cpu_s:7.2f} s of CPU in {cost.wall_s:7.2f} s"
    print(f"{step:9}{times}", f"written {_mib(cost.written_bytes)}", *peaks, sep=", ", flush=True)


def _report_life(title: str, costs: Mapping[str, Cost]) -> None:
    cells = {
        "Start after a kill": f"{costs['restart'].cpu_s:.1f} s",
        "Snapshot": f"{costs['snapshot'].cpu_s:.1f} s",
        "New host": f"{costs['rebuild'].cpu_s:.1f} s",
        "Memory": _mib(max(cost.peak_bytes["memory"] for cost in costs.values())),
        "State on disk": _mib(costs["restart"].state_bytes),
    }
    report("large_state", title, cells)


def _report_churn(title: str, case: Case, cost: Cost) -> None:
    peaks = cost.peak_bytes
    value_bytes = CHURN_ROUNDS * case.rows * case.value_bytes
    cells = {
        "One snapshot": _mib(cost.snapshot_bytes),
        **{part.capitalize(): _mib(peaks[part]) for part in _PARTS},
        "Together": f"{_mib(peaks['disk'])}, {peaks['disk'] / cost.snapshot_bytes:.1f} snapshots",
        "Written per byte": f"{cost.written_bytes / value_bytes:.1f}",
    }
    report("disk", f"{title}, {'shared' if case.log_url else 'embedded'} log", cells)


def run_case(case: Case, steps: Sequence[str]) -> dict[str, Cost]:
    """Run some steps, and print their costs and the rows of the manual's tables."""
    title = f"`{case.backend}`, {case.rows:,} values of {case.value_bytes:,} bytes"
    title += " in a `Machine`" if case.machine == "table" else ""
    print(title, flush=True)

    costs = {}
    for step in steps:
        costs[step] = run_step(case, step)
        _print_step(step, costs[step])

    if costs.keys() >= {"snapshot", "restart", "rebuild"}:
        _report_life(title, costs)
    if "churn" in costs:
        _report_churn(title, case, costs["churn"])
    return costs


def _log_urls(stack: ExitStack, directory: Path, backends: Sequence[str]) -> list[str]:
    from benchmarks.local_postgres import postgres  # only a shared log needs that plugin

    return stack.enter_context(postgres(directory, *backends))


def _parser() -> argparse.ArgumentParser:
    steps = "".join(f"    {name:9} {step.__doc__}\n" for name, step in STEPS.items())
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.large_state",
        description=f"{__doc__}\n{steps}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--backends", nargs="+", default=_BACKENDS)
    parser.add_argument("--machine", choices=["kv", "table"], default="kv")
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--value-bytes", type=int, default=100, help="at least 8")
    parser.add_argument("--steps", nargs="+", choices=STEPS, default=_LIFE, help="all but churn")
    parser.add_argument("--pause", action="store_true", help="write nothing during a snapshot")

    place = parser.add_mutually_exclusive_group()
    place.add_argument("--keep", type=Path, help="keep the data in this directory")
    place.add_argument("--shared", action="store_true", help="keep the log in a new PostgreSQL")
    return parser


def main() -> None:
    """Run what the command line asks for."""
    parser = _parser()
    with command_line(parser) as (scratch, asked), ExitStack() as stack:
        if asked.shared and {"restore", "install"} & {*asked.steps}:
            parser.error("--shared: the steps restore and install need the embedded log")
        urls = _log_urls(stack, scratch, asked.backends) if asked.shared else []

        for backend in asked.backends:
            name = f"{backend}-{asked.machine}-{asked.rows}-{asked.value_bytes}"
            root = (asked.keep or scratch).absolute() / name
            root.mkdir(parents=True, exist_ok=True)

            case = Case(
                root=str(root),
                backend=backend,
                machine=asked.machine,
                rows=asked.rows,
                value_bytes=asked.value_bytes,
                log_url=urls.pop() if urls else "",
                pauses=asked.pause,
            )
            run_case(case, asked.steps)
            if not asked.keep:
                shutil.rmtree(root)


if __name__ == "__main__":
    main()

"""An urgent task after many others, and the memory of the task runner, for `tasks.py`."""

from __future__ import annotations

import asyncio
import queue
import threading
import time
from contextlib import suppress
from pathlib import Path

import psutil

from benchmarks.measure import in_new_process, report
from dengine_sm import Machine, after_commit, command, connect, task

_BATCH = 5_000
_CHARGED: list[int] = []
_MAILED: queue.SimpleQueue[tuple[float, int]] = queue.SimpleQueue()
"""For each urgent task: when it began, and how many other tasks had begun."""
_IS_READ = threading.Event()


@task
async def charge(invoice: int) -> None:
    _CHARGED.append(invoice)
    await asyncio.sleep(0.2)


@task
async def mail() -> None:
    _MAILED.put((time.perf_counter(), len(_CHARGED)))


@task
async def note_middle() -> None:
    """Tell that the whole backlog has been read, because a restart reads its middle last."""
    _IS_READ.set()


class Billing(Machine):
    @command
    def bill(self, first: int, end: int, middle: int) -> None:
        for invoice in range(first, end):
            after_commit(charge, invoice)
            if invoice == middle:
                after_commit(note_middle)

    @command
    def log_in(self) -> None:
        after_commit(mail)


def _resident_mib() -> float:
    """Return the present memory, because the peak of the start would hide the runner's."""
    return psutil.Process().memory_info().rss / 2**20


def _fill(data: Path, backend: str, size: int) -> None:
    with connect(Billing, data, backend=backend, run_tasks=False, timeout_s=120).serve() as billing:
        for first in range(0, size, _BATCH):
            billing.execute(Billing.bill, first, min(size, first + _BATCH), size // 2)
        billing.execute(Billing.log_in)


def _mib_without_runner(data: Path) -> float:
    with connect(Billing, data, run_tasks=False).serve() as billing:
        billing.execute(Billing.bill, 0, 0, 0)
        return _resident_mib()


def _restart(data: Path, patience_s: float) -> tuple[dict[str, str], float]:
    """Wait for the stored urgent task, and then for a new one; return the cells and the memory."""
    others, delay = "unknown", f"over {patience_s:g} s"
    began_s = time.perf_counter()
    with connect(Billing, data).serve() as billing:
        with suppress(queue.Empty):
            delay = f"{_MAILED.get(timeout=patience_s)[0] - began_s:.2f} s"
            billing.execute(Billing.log_in)
            before = len(_CHARGED)
            # The urgent task may have begun before its command returned.
            others = f"{max(0, _MAILED.get(timeout=patience_s)[1] - before):,}"
        _IS_READ.wait(patience_s)
        return {"Others that begin first": others, "Wait after a restart": delay}, _resident_mib()


def measure(root: Path, backend: str, size: int, patience_s: float) -> None:
    """Print the rows of one backlog."""
    data, row = root / f"{backend}-{size}", f"{size:,} tasks on `{backend}`"
    in_new_process(_fill, data, backend, size)
    idle_mib = in_new_process(_mib_without_runner, data)
    cells, mib = in_new_process(_restart, data, patience_s)
    report("urgent_task", row, cells)
    sizes = {"`run_tasks=False`": idle_mib, "Running tasks": mib, "The runner": mib - idle_mib}
    report("task_memory", row, {name: f"{one:z.0f} MiB" for name, one in sizes.items()})

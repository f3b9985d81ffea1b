"""Processes that work on a machine until they are killed."""

from __future__ import annotations

import random
import tempfile
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import dropwhile, islice
from pathlib import Path
from typing import Any

import attrs

from dengine_sm.conformance._harness.fork_server import Process
from dengine_sm.conformance._harness.overlap import overlap
from dengine_sm.conformance._subject.driver import Driver
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.contract import LogId
from dengine_sm.entries import EntryBlock

Call = tuple[Any, ...]
"""A call to make in another process, as a name followed by the arguments. The name is that of a
method of `Driver` or `ModelledEngine`, or "flush_beside" for the function below.
"""
METHODS = {"apply": "apply_chunk", "snapshot": "generate_snapshot_data", "reopen": "close and open"}
"""Maps the name of a call to that of the plugin's method, where the two differ."""
_RUNNING: list[Driver] = []
"""The machines that are kept alive until the process ends, so that no finalizer writes out their
buffers.
"""


@attrs.frozen
class ReturnedCall:
    """A call of the machine that has returned, with the machine's `last_applied()` at that time."""

    call: str
    last_applied: LogId

    def __str__(self) -> str:
        return f"{self.call}() returns, last_applied() is {self.last_applied}"

    @property
    def is_durable(self) -> bool:
        """Whether the call promises that the entries up to `last_applied` survive a crash."""
        return self.call in (*Driver.FLUSHES, "flush_beside", "stop")


def with_calls(chunks: Iterable[EntryBlock], after: Iterable[str]) -> list[Call]:
    """Return an "apply" call for each chunk, each followed by further calls without arguments.

    `after` has one string for each chunk, which names those calls, as in "flush stop start".
    """
    calls: list[Call] = []
    for chunk, names in zip(chunks, after, strict=False):
        calls += [("apply", chunk), *((name,) for name in names.split())]
    return calls


def flush_beside(
    driver: Driver, chunks: Iterable[EntryBlock], paused: str, step: int | None, each: int = 1
) -> int:
    """Overlap a flush in another thread with applying chunks, `each` chunks at a time.

    `paused` is "flush" or "apply_chunk". That call is paused at its `step`, or at every step for
    None, while the other call runs. A step is a function call or a return; see `overlap`. Return
    the number of steps of the paused call.
    """
    rest = iter(chunks)
    flush = driver.machine.flush

    def apply_next() -> None:
        driver.apply_all(islice(rest, each))

    with ThreadPoolExecutor(1) as thread:
        if paused == "flush":
            return overlap(thread, flush, step, apply_next)
        return overlap(thread, apply_next, step, flush, pauses_here=True)


def make(owner: Any, directory: Path, name: str, *arguments: Any) -> None:
    """Make the call `name` on `owner`, the `Driver` or `ModelledEngine` that uses `directory`."""
    if name == "snapshot":
        arguments = (Path(tempfile.mkdtemp(dir=directory.parent), name),)
    if name == "flush_beside":
        flush_beside(owner, *arguments)
    elif name in Driver.FLUSHES[1:]:
        owner.flush(name)
    else:
        getattr(owner, name)(*arguments)


def work(subject: Subject, directory: Path, calls: Iterable[Call]) -> Iterator[ReturnedCall]:
    """Start a machine and make the calls; yield a `ReturnedCall` for the start and for each call.

    The calls before the first chunk that the machine lacks are skipped. So a new process goes on
    from the state that a killed process has left.
    """
    driver = subject.open(directory)
    _RUNNING.append(driver)
    first = last = driver.last_applied()
    yield ReturnedCall("start", first)
    for call in dropwhile(
        lambda candidate: candidate[0] != "apply" or candidate[1].last_id <= first, calls
    ):
        make(driver, directory, *call)
        # A flush promises nothing for the chunks that are applied while it runs.
        last = last if call[0] in ("stop", "flush_beside") else driver.last_applied()
        yield ReturnedCall(METHODS.get(call[0]) or call[0], last)


def kill_somewhere(process: Process, rng: random.Random) -> list[ReturnedCall]:
    """Kill a process after a random number of calls and a delay; return its finished calls."""
    steps = [*islice(process, rng.randrange(12))]
    time.sleep(rng.random() * 0.002)  # the delay only makes the instant of the kill random
    return [*steps, *process.kill()]

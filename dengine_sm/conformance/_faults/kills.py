"""Processes that work on a machine until they are killed."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path

import attrs

from dengine_sm.conformance._harness.fork_server import Process
from dengine_sm.conformance._subject.driver import Driver
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.contract import LogId
from dengine_sm.entries import EntryBlock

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
        """Whether the call promises that everything applied is kept."""
        return self.call in (*Driver.FLUSHES, "stop")


def work(
    subject: Subject, directory: Path, chunks: Sequence[EntryBlock], seed: int
) -> Iterator[ReturnedCall]:
    """Apply the chunks that the machine in `directory` lacks, and yield the calls that return.

    Between chunks, the machine randomly flushes, takes a snapshot, or stops and starts.
    """
    rng = random.Random(seed)  # noqa: S311 - no secret
    driver = subject.open(directory)
    yield ReturnedCall("start", driver.last_applied())
    for chunk in chunks:
        if chunk.first_index <= driver.last_applied().index:
            continue
        driver.apply(chunk)
        yield ReturnedCall("apply_chunk", driver.last_applied())
        match rng.randrange(8):
            case 0 | 1:
                driver.machine.flush()
                yield ReturnedCall("flush", driver.last_applied())
            case 2:
                driver.snapshot(directory.with_name(f"snapshot-{seed}-{chunk.first_index}"))
            case 3:
                last = driver.last_applied()
                driver.stop()
                yield ReturnedCall("stop", last)
                driver.start()


def flush_each(
    subject: Subject, directory: Path, chunks: Sequence[EntryBlock], names: Sequence[str]
) -> Iterator[ReturnedCall]:
    """For each of `names`, apply a chunk and call the flushing method of that name.

    The machine is never stopped, so only these calls can have made the chunks durable.
    """
    driver = subject.open(directory)
    for chunk, name in zip(chunks, names, strict=False):
        driver.apply(chunk)
        driver.flush(name)
        yield ReturnedCall(name, driver.last_applied())
    _RUNNING.append(driver)


def kill_somewhere(process: Process, rng: random.Random) -> list[ReturnedCall]:
    """Kill a process after a random number of calls and a delay; return its finished calls."""
    steps = [*islice(process, rng.randrange(12))]
    time.sleep(rng.random() * 0.002)  # this picks a random instant, and waits for nothing
    return [*steps, *process.kill()]

"""Threads that read while entries are applied."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from random import Random
from typing import Any

import attrs

from dengine_sm.conformance._harness.case import Case
from dengine_sm.conformance._harness.driver import Driver, Reads
from dengine_sm.conformance._harness.findings import describe_error
from dengine_sm.contract import LogId

_SWITCH_INTERVAL_S = 1e-5
"""Python's thread switch interval during `observe`. It is so short that a reader can run between
any two lines of the machine's code.
"""


@attrs.frozen
class Observation:
    """The result of one read that a thread made while entries were being applied.

    `before` and `after` are the machine's `last_applied()` just before and just after the read.
    """

    name: str
    before: LogId
    value: Any
    after: LogId
    error: str = ""
    """The description of the exception that the read raised; empty if the read returned."""


@contextmanager
def in_threads(
    *loops: Callable[[threading.Event], None], switch_interval_s: float | None = None
) -> Iterator[list[Future[None]]]:
    """Run each function in a thread of its own while the `with` block runs.

    Each function gets an event that is set when the block ends, and must then return. An exception
    of a function is raised after the block.
    """
    has_ended, usual_s = threading.Event(), sys.getswitchinterval()
    with ThreadPoolExecutor(len(loops)) as pool:
        sys.setswitchinterval(switch_interval_s or usual_s)
        try:
            yield (running := [pool.submit(loop, has_ended) for loop in loops])
        finally:
            has_ended.set()
            sys.setswitchinterval(usual_s)
    for loop in running:
        loop.result()


def stumbling(loop: Callable[[threading.Event], None]) -> Callable[[threading.Event], None]:
    """Wrap a function for `in_threads` so that its thread pauses at random calls.

    The pauses resemble those on a busy computer, and make races more likely.
    """

    def run(has_ended: threading.Event) -> None:
        rng = Random(0)  # noqa: S311 - no secret
        sys.setprofile(lambda *_: time.sleep(0.0005) if rng.random() < 0.03 else None)
        loop(has_ended)

    return run


def observe(case: Case, reads: Reads | None = None) -> list[Observation]:
    """Apply the case's log while two threads read; return their answers, without repetitions.

    Args:
        case: the case that has the log.
        reads: the reads to make; by default, those that show the state.
    """
    driver = case.open()
    reads = reads or driver.reads
    seen: list[Observation] = []

    def read_until(has_ended: threading.Event) -> None:
        latest: dict[str, Observation] = {}
        while not has_ended.is_set():
            for name, read in reads.items():
                if (one := _observation(driver, name, read)) != latest.get(name):
                    latest[name] = one
                    seen.append(one)

    with in_threads(read_until, stumbling(read_until), switch_interval_s=_SWITCH_INTERVAL_S):
        driver.apply_all(case.chunks)
    case.history = [f"entries 1 to {len(case.log)} are applied, while threads read"]
    return seen


def _observation(driver: Driver, name: str, read: Callable[[Any], Any]) -> Observation:
    try:
        return Observation(name, driver.last_applied(), read(driver.machine), driver.last_applied())
    except Exception as exc:
        return Observation(name, LogId.ZERO, None, LogId.ZERO, describe_error(exc))


def expect_whole_chunks(case: Case, reads: Reads | None = None) -> None:
    """Apply the log while threads read; each answer must fit the state at the end of a chunk."""
    for seen in observe(case, reads):
        if seen.error:
            case.expect(f"{seen.name} in another thread", "no error", seen.error)
        elif not matching_ends(case, seen):
            expected = "what it is at the end of a chunk"
            case.expect(f"{seen.name} in another thread", expected, repr(seen.value))


def matching_ends(case: Case, observation: Observation) -> list[int]:
    """Return the log indexes of the chunk ends at which the observed answer is the expected one.

    Index 0 stands for the empty state.
    """
    return [end for end in case.ends if case.due.state(end)[observation.name] == observation.value]

"""Threads that read while entries are applied."""

from __future__ import annotations

import sys
import threading
from typing import Any

import attrs

from dengine_sm.conformance._harness.case import Case
from dengine_sm.conformance._harness.driver import Driver, Reads
from dengine_sm.conformance._harness.findings import describe_error
from dengine_sm.contract import LogId

_THREADS = 2
_SWITCH_INTERVAL_S = 1e-5
"""Python changes threads this often meanwhile, to get between any two lines of the machine."""


@attrs.frozen
class Observation:
    """The result of one read, between two calls of `last_applied()`."""

    name: str
    before: LogId
    value: Any
    after: LogId
    error: str = ""
    """Describes the exception, if the read raised one."""


def observe(case: Case, reads: Reads | None = None) -> list[Observation]:
    """Apply the log while threads read; return what they saw, without repetitions.

    Args:
        case: the case that has the log.
        reads: the reads to make; by default, those that show the state.
    """
    driver = case.open()
    reads = reads or driver.reads
    seen: list[Observation] = []
    has_ended = threading.Event()
    threads = [
        threading.Thread(target=_read, args=(driver, reads, has_ended, seen))
        for _ in range(_THREADS)
    ]
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(_SWITCH_INTERVAL_S)
    try:
        for thread in threads:
            thread.start()
        driver.apply_all(case.chunks)
    finally:
        has_ended.set()
        for thread in threads:
            thread.join()
        sys.setswitchinterval(interval_s)
    case.history = [f"entries 1 to {len(case.log)} are applied, while threads read"]
    return seen


def _read(
    driver: Driver, reads: Reads, has_ended: threading.Event, seen: list[Observation]
) -> None:
    latest: dict[str, Observation] = {}
    while not has_ended.is_set():
        for name, read in reads.items():
            before = after = LogId.ZERO
            value, error = None, ""
            try:
                before = driver.last_applied()
                value = read(driver.machine)
                after = driver.last_applied()
            except Exception as exc:
                error = describe_error(exc)
            observation = Observation(name, before, value, after, error)
            if latest.get(name) != observation:
                latest[name] = observation
                seen.append(observation)


def matching_ends(case: Case, observation: Observation) -> list[int]:
    """Return the indices at which a chunk ends with what was seen; 0 is the empty state."""
    return [end for end in case.ends if case.due.state(end)[observation.name] == observation.value]

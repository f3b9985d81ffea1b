"""Threads that read while entries are applied."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Mapping
from typing import Any

import attrs

from dengine_sm.conformance._harness.case import Case
from dengine_sm.conformance._harness.driver import Driver
from dengine_sm.conformance._harness.findings import describe_error
from dengine_sm.contract import LogId

_THREADS = 2
_SWITCH_INTERVAL_S = 1e-5
"""Python changes threads this often meanwhile, to get between any two lines of the machine."""


@attrs.frozen
class Sight:
    """What one read showed, between two calls of `last_applied()`."""

    name: str
    before: LogId
    value: Any
    after: LogId
    error: str = ""
    """Why it raised."""


def observe(case: Case, reads: Mapping[str, Callable[[Any], Any]] | None = None) -> list[Sight]:
    """Apply the log while threads read; return what they saw, without repetitions.

    Args:
        case: has the log.
        reads: instead of those that show the state.
    """
    driver = case.open()
    reads = reads or driver.reads
    seen: list[Sight] = []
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
    driver: Driver,
    reads: Mapping[str, Callable[[Any], Any]],
    has_ended: threading.Event,
    seen: list[Sight],
) -> None:
    latest: dict[str, Sight] = {}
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
            sight = Sight(name, before, value, after, error)
            if latest.get(name) != sight:
                latest[name] = sight
                seen.append(sight)


def matching_ends(case: Case, sight: Sight) -> list[int]:
    """Return the indices at which a chunk ends with what was seen; 0 is the empty state."""
    return [end for end in case.ends if case.due.state(end)[sight.name] == sight.value]

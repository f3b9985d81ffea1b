"""Measures the part of a custom machine's `apply_chunk` that a replay would repeat.

A replay runs no reads, so the waits for them do not count. The adapter of a class with four methods
measures its waits. Any other machine hides its locks, so a chunk is taken to have waited for a read
that began before it and returned just before its end.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from dengine_sm._simple.adapter import Adapter
from dengine_sm.contract import ApplyResult, Entry, StateMachine

T = TypeVar("T")

_LEAST_WAIT = 0.8
"""As a share of the chunk's time. A read that returns earlier may only have run beside it."""


class ApplyTimer:
    """Times one chunk at a time."""

    def __init__(self) -> None:
        self.work_s = 0.0
        """The time of the latest chunk, without its waits."""
        self._began_s = self._read_ended_s = 0.0

    async def apply(self, machine: StateMachine, chunk: Sequence[Entry]) -> Sequence[ApplyResult]:
        """Apply a chunk, and set `work_s`."""
        if runner := machine.runner if isinstance(machine, Adapter) else None:
            runner.clock, runner.waited_s = time.perf_counter, 0.0
        self._began_s = time.perf_counter()
        results = await machine.apply_chunk(chunk)
        reading_s = self._read_ended_s - self._began_s
        self.work_s = time.perf_counter() - self._began_s
        if runner:
            self.work_s = max(0.0, self.work_s - runner.waited_s)
        elif reading_s > _LEAST_WAIT * self.work_s:
            self.work_s -= reading_s
        return results

    def read(self, read: Callable[..., T], *args: Any) -> T:
        """Call a function that may hold a lock of the machine, in any thread."""
        began_s = time.perf_counter()
        try:
            return read(*args)
        finally:
            if began_s <= self._began_s:
                self._read_ended_s = time.perf_counter()

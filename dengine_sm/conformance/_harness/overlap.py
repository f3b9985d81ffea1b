"""Lets one call run in the middle of another, at a chosen step and regardless of timing."""

from __future__ import annotations

import sys
import threading
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Executor
from types import FrameType
from typing import TypeVar

T = TypeVar("T")

_WAITS, _WAIT_S = 10, 0.001
"""A paused call waits this often for the other call, which may need a lock that the paused call
holds. Several short waits, unlike a long one, do not all pass while the process gets no CPU.
"""


def overlap(
    thread: Executor, paused: Callable[[], T], step: int, meanwhile: Callable[[], object]
) -> tuple[T, int]:
    """Run `paused` in another thread, and stop it at one of its steps while `meanwhile` runs.

    A step is a call or a return within `paused`, counted from 1. In a loop, only the 1st, 2nd, 4th,
    8th and so on of the passes count. If `paused` ends before that step, `meanwhile` runs after it.

    Returns:
        The result of `paused`, and the number of its steps.
    """
    has_stopped, has_begun, has_ended = (threading.Event() for _ in range(3))
    passes: Counter[object] = Counter()
    steps = 0

    def count(frame: FrameType, event: str, _: object) -> None:
        nonlocal steps
        passes[place := (frame.f_code, frame.f_lasti, event)] += 1
        if passes[place].bit_count() == 1 and (steps := steps + 1) == step:
            has_stopped.set()
            has_begun.wait()
            any(has_ended.wait(_WAIT_S) for _ in range(_WAITS))

    def run() -> T:
        sys.setprofile(count)
        try:
            return paused()
        finally:
            sys.setprofile(None)
            has_stopped.set()

    running = thread.submit(run)
    try:
        has_stopped.wait()
        has_begun.set()
        meanwhile()
    finally:
        has_begun.set()
        has_ended.set()
    return running.result(), steps

"""Lets one call run in the middle of another, at a chosen step and regardless of timing."""

from __future__ import annotations

import sys
import threading
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Executor
from queue import SimpleQueue
from types import FrameType
from typing import TypeVar

T = TypeVar("T")

_WAITS, _WAIT_S = 10, 0.001
"""A paused call waits this often for the other call, which may need a lock that the paused call
holds. Several short waits, unlike a long one, do not all pass while the process gets no CPU.
"""


def overlap(
    thread: Executor, paused: Callable[[], T], step: int | None, meanwhile: Callable[[], object]
) -> tuple[T, int]:
    """Run `paused` in another thread, and stop it at one of its steps while `meanwhile` runs.

    A step is a call or a return within `paused`, counted from 1. In a loop, only the 1st, 2nd, 4th,
    8th and so on of the passes count. If `paused` ends before that step, `meanwhile` runs after it.
    If `step` is None, `meanwhile` runs at every step, unless its previous run is still waiting.

    Returns:
        The result of `paused`, and the number of its steps.
    """
    stops, has_begun, is_idle = SimpleQueue[bool](), threading.Semaphore(0), threading.Event()
    passes: Counter[object] = Counter()
    steps, has_run = 0, False

    def count(frame: FrameType, event: str, _: object) -> None:
        nonlocal steps
        passes[place := (frame.f_code, frame.f_lasti, event)] += 1
        if (
            passes[place].bit_count() == 1
            and step in (steps := steps + 1, None)
            and is_idle.is_set()
        ):
            is_idle.clear()
            stops.put(True)
            has_begun.acquire()
            any(is_idle.wait(_WAIT_S) for _ in range(_WAITS))

    def run() -> T:
        sys.setprofile(count)
        try:
            return paused()
        finally:
            sys.setprofile(None)
            stops.put(False)

    is_idle.set()
    running = thread.submit(run)
    try:
        while stops.get():
            has_begun.release()
            meanwhile()
            has_run = True
            is_idle.set()
    finally:
        has_begun.release()  # after a KeyboardInterrupt, the other thread must not wait for ever
    if not has_run:
        meanwhile()
    return running.result(), steps

"""Lets one call run in the middle of another, at a chosen step and regardless of timing."""

from __future__ import annotations

import re
import sys
import threading
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from queue import SimpleQueue
from types import FrameType
from typing import Any
from unittest import mock

from dengine_sm._base.concurrency.frames import module_of

_WAITS = 10
"""How often a paused call waits for the other call. The wait is limited, because the other call may
need a lock that the paused call holds. Several short waits, unlike one long wait, do not all run
out while the process gets no CPU.
"""
_WAIT_S = 0.001
"""The time limit of each of those waits."""
_UNLOCKS = "release", "__exit__"
"""The names of the native methods that may release a lock. After such a method, the paused call
waits again, so that the other call can take that lock.
"""
_STANDARD = "asyncio|concurrent|contextlib|functools|inspect|pathlib|selectors|threading|_weak.*"
_PLUMBING = re.compile(rf"({_STANDARD}|dengine_sm(?!\.storage\._memory))\b")
"""The modules whose calls among each other do not count as steps. There are so many of those calls
that they would hide the few steps of the plugin.
"""


def overlap(
    thread: Executor,
    paused: Callable[[], object],
    step: int | None,
    meanwhile: Callable[[], object],
    *,
    pauses_here: bool = False,
) -> int:
    """Run `paused` in another thread, and stop it at one of its steps while `meanwhile` runs.

    A step is a call or a return within `paused` or its jobs in thread pools, counted from 1. In a
    loop, only the 1st, 2nd, 4th, 8th and so on of the passes count. If `paused` has no such step,
    `meanwhile` runs after it. If `step` is None, `meanwhile` runs at every step, unless its
    previous run is still waiting.

    With `pauses_here`, `paused` runs in the calling thread, and `meanwhile` in the other thread.
    Pass it if `paused` applies a chunk, because a machine may rely on getting all chunks in one
    thread.

    Returns:
        The number of steps of `paused`.
    """
    stops: SimpleQueue[bool] = SimpleQueue()
    has_begun = threading.Semaphore(0)
    is_idle = threading.Event()

    passes: Counter[object] = Counter()
    steps = 0
    submit = ThreadPoolExecutor.submit

    def count(frame: FrameType, event: str, function: object) -> None:
        nonlocal steps
        caller = frame if event.startswith("c_") else frame.f_back or frame
        place = (frame.f_code, frame.f_lasti, caller.f_lasti, event)
        passes[place] += 1
        is_plumbing = _PLUMBING.match(module_of(frame)) and _PLUMBING.match(module_of(caller))
        if is_plumbing or passes[place].bit_count() > 1:
            return

        this_step = steps + 1  # a local, because the jobs in other threads change `steps` too
        steps = this_step
        if step in (this_step, None) and is_idle.is_set():
            is_idle.clear()
            stops.put(True)
            has_begun.acquire()
        elif event != "c_return" or getattr(function, "__name__", "") not in _UNLOCKS:
            return

        for _ in range(_WAITS):
            if is_idle.wait(_WAIT_S):
                break

    def watched(call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        sys.setprofile(count)
        try:
            return call(*args, **kwargs)
        finally:
            sys.setprofile(None)

    def submit_watched(pool: ThreadPoolExecutor, /, *job: Any, **kwargs: Any) -> object:
        if sys.getprofile() is count:
            job = (watched, *job)
        return submit(pool, *job, **kwargs)

    def run() -> None:
        try:
            with mock.patch.object(ThreadPoolExecutor, "submit", submit_watched):
                watched(paused)
        finally:
            stops.put(False)

    def interrupt() -> None:
        has_run = False
        try:
            while stops.get():
                has_begun.release()
                meanwhile()
                has_run = True
                is_idle.set()
        finally:
            has_begun.release()  # after a KeyboardInterrupt, `paused` must not wait for ever
        if not has_run:
            meanwhile()

    is_idle.set()
    running = thread.submit(interrupt if pauses_here else run)
    if pauses_here:
        run()
    else:
        interrupt()
    running.result()
    return steps

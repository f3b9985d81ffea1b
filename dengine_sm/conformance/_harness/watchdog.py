"""Tells a plugin that hangs from one that is slow, by sampling the stacks of this process.

Each call has a frame of its own, so a frame that is in several samples is a call that has not
returned. Checks therefore need not announce their calls, and nothing wraps the plugin.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Iterator
from traceback import walk_stack
from types import FrameType
from typing import Any

import pytest

from dengine_sm._base.frames import current_frames, module_of

TERMINAL = pytest.StashKey[int]()
"""The stash key for a duplicate of the standard error descriptor, which pytest does not capture."""
SAMPLES = 4
"""The number of stack samples that are taken within the time limit of one call."""
_NO_PLUGINS = {"dengine_sm", *sys.stdlib_module_names}
_OWN_WAITS = ("hypothesis", "multiprocessing")
"""The modules in which a long call of the kit is no hang: it draws examples there, or waits for a
process that has its own watchdog.
"""
_RUN_LOOP = asyncio.BaseEventLoop.run_until_complete.__code__


class Watchdog:
    """Finds a call that does not return. Call `sample` from a thread other than the check's."""

    steps = 0
    """A counter that a check increments when a long call makes progress, such as one chunk of a
    blob. The call then does not count as hanging.
    """

    def __init__(self) -> None:
        self._ages: dict[object, int] = {}

    def sample(self) -> str:
        """Sample all stacks; return the name of a call that hangs, or an empty string.

        A call hangs if it was in each of the previous `SAMPLES` samples too.
        """
        with current_frames() as tops:
            waits = {(self.steps, key): calls for key, calls in _waits(tops)}
        self._ages = {key: self._ages.get(key, -1) + 1 for key in waits}
        for key, calls in waits.items():
            if self._ages[key] >= SAMPLES:
                return ", ".join(sorted({*map(_describe, calls)}))
        return ""


def _waits(tops: dict[int, FrameType]) -> Iterator[tuple[object, list[FrameType]]]:
    """Yield (key, frames) for each call in progress that could be hanging.

    `tops` has the innermost stack frame of each thread. A key stays equal for as long as its call
    makes no progress, so a key that persists over several samples means a hang. The frames then say
    which code to name in the report.
    """
    calls, main = [], []
    for thread, top in tops.items():
        stack = [frame for frame, _ in walk_stack(top)]  # the innermost first
        kit = next((at for at, one in enumerate(stack) if _is_kit(one)), len(stack))
        calls += (call := [*filter(_is_plugin, stack[:kit])][-1:])
        if call and kit < len(stack):
            yield call[0], call
        if thread == threading.main_thread().ident:
            main = stack[: kit + 1]
    for loop in (frame.f_locals["self"] for frame in main if frame.f_code is _RUN_LOOP):
        for task in asyncio.all_tasks(loop):
            calls += [*filter(_is_plugin, _awaiting(task.get_coro()))][:1]
    if main[1:] and module_of(main[-2]).startswith(_OWN_WAITS):
        return
    # The check may wait for threads or tasks. The key includes their calls of the plugin, so that
    # each call that begins or ends there counts as progress.
    yield (*main[-2:], frozenset(calls)), calls or main[-1:]


def _awaiting(coroutine: Any) -> Iterator[FrameType]:
    while frame := getattr(coroutine, "cr_frame", None):
        yield frame
        coroutine = coroutine.cr_await


def _is_kit(frame: FrameType) -> bool:
    return module_of(frame).startswith("dengine_sm.") and ".conformance." in module_of(frame)


def _is_plugin(frame: FrameType) -> bool:
    module = module_of(frame)
    return module.partition(".")[0] not in _NO_PLUGINS and "hypothesis" not in module


def _describe(frame: FrameType) -> str:
    return f"{frame.f_code.co_qualname}() ({frame.f_code.co_filename}:{frame.f_lineno})"

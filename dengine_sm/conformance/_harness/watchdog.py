"""Tells a plugin that hangs from one that is slow, by sampling the stacks of this process.

Each call has a frame of its own, so a frame that is in several samples is a call that has not
returned. Checks therefore need not announce their calls, and nothing wraps the plugin.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from traceback import walk_stack
from types import FrameType
from typing import Any

import pytest

from dengine_sm._base.concurrency.frames import current_frames, module_of
from dengine_sm._base.reporting.source_lines import running_at
from dengine_sm.contract import Entry

TERMINAL = pytest.StashKey[int]()
"""The stash key for a duplicate of the standard error descriptor, which pytest does not capture."""
SAMPLES = 4
"""The number of stack samples that are taken within the time limit of one call."""
_OWN_WAITS = ("hypothesis", "multiprocessing")
"""The modules in which the kit may spend a long time without a hang. In Hypothesis it draws
examples, and in `multiprocessing` it waits for a process that has its own watchdog.
"""
_RUN_LOOP = asyncio.BaseEventLoop.run_until_complete.__code__


class Watchdog:
    """Finds a call that does not return. Call `sample` from a thread other than the check's."""

    steps = 0
    """A counter that a check increments when a long call makes progress, such as one chunk of a
    blob. The call then does not count as hanging.
    """
    pauses = 0
    """The number of the kit's own processes whose start the kit is waiting for; see `own_start`.
    No samples are taken while it is above zero.
    """

    def __init__(self) -> None:
        self._ages: dict[object, int] = {}

    def sample(self) -> str:
        """Sample all stacks; describe a call that hangs, or return an empty string.

        A call hangs if it was in each of the previous `SAMPLES` samples too, and `steps` has not
        changed meanwhile. The first line of the description names the call. The other lines name
        its inner frames, and then the calls of the plugin in other threads or tasks, for which it
        may be waiting.
        """
        if self.pauses:
            return ""

        with current_frames() as tops:
            waits = {(self.steps, key): calls for key, calls in _waits(tops)}
        self._ages = {key: self._ages.get(key, -1) + 1 for key in waits}
        for key, calls in waits.items():
            if self._ages[key] >= SAMPLES:
                return "\nmeanwhile, ".join(dict.fromkeys(map(_describe, calls)))
        return ""


def _waits(tops: dict[int, FrameType]) -> Iterator[tuple[object, list[list[FrameType]]]]:
    """Yield (key, calls) for each call in progress that could be hanging.

    `tops` has the innermost stack frame of each thread. A key stays equal for as long as its call
    makes no progress, so a key that persists over several samples means a hang. `calls` then says
    which code to name in the report. Each call is a list of the plugin's frames, outermost first.
    """
    calls: list[list[FrameType]] = []
    of_kit: list[list[FrameType]] = []
    main: list[FrameType] = []
    for thread, top in tops.items():
        stack = [frame for frame, _ in walk_stack(top)]  # the innermost first
        kit = next((depth for depth, frame in enumerate(stack) if _is_kit(frame)), len(stack))
        if call := [*filter(_is_plugin, reversed(stack[:kit]))]:
            calls.append(call)
            if kit < len(stack):
                of_kit.append(call)
        if thread == threading.main_thread().ident:
            main = stack[: kit + 1]

    for loop in (frame.f_locals["self"] for frame in main if frame.f_code is _RUN_LOOP):
        for task in asyncio.all_tasks(loop):
            call = [*filter(_is_plugin, _awaiting(task.get_coro()))]
            if call and all(call[0] not in known_call for known_call in calls):
                calls.append(call)

    # The threads of the plugin and of pytest-xdist come last, because they may only be idle.
    calls.sort(
        key=lambda call: module_of(call[0].f_back or call[0]).startswith(("threading", "execnet"))
    )
    yield from ((call[0], [call, *calls]) for call in of_kit)
    if main[1:] and module_of(main[-2]).startswith(_OWN_WAITS):
        return

    # The check may wait for threads or tasks. The key includes their calls of the plugin, so that
    # each call that begins or ends there counts as progress.
    yield (*main[-2:], frozenset(call[0] for call in calls)), calls or [main[-1:]]


def _awaiting(coroutine: Any) -> Iterator[FrameType]:
    """Yield the frames of a coroutine and of the coroutines that it awaits, outermost first."""
    while frame := getattr(coroutine, "cr_frame", None):
        yield frame
        coroutine = coroutine.cr_await


def _is_kit(frame: FrameType) -> bool:
    return module_of(frame).startswith("dengine_sm.") and ".conformance." in module_of(frame)


def _is_plugin(frame: FrameType) -> bool:
    return bool(running_at([(frame, 0)])) and "hypothesis" not in module_of(frame)


def _describe(call: list[FrameType]) -> str:
    """Describe a call for the report of a hang, with one line for each of its stack frames.

    Further lines show the log entry or the bytes that the outermost frame works on, if any.
    """
    frames = (
        f"{frame.f_code.co_qualname}() ({frame.f_code.co_filename}:{frame.f_lineno})"
        for frame in call
    )
    text = "\nin ".join(dict.fromkeys(frames))
    code = call[0].f_code
    for name, value in [*call[0].f_locals.items()]:
        # Other values could hold secrets, such as the password of a log's server.
        if type(value) is Entry or (type(value) is bytes and name in code.co_varnames[1:2]):
            text += f"\nwith {name} = {value!r:.200}"
    return text

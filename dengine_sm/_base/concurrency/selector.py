"""The selector of the event loops that this library creates."""

from __future__ import annotations

import os
import selectors
import time

from dengine_sm._base.concurrency.greenlets import stay_in

_UNPOLLED_TURNS = 8
"""To save time, a busy event loop may run short iterations without polling its sockets. It polls
again after this many iterations at the latest.
"""
_UNPOLLED_S = 0.1
"""A busy event loop also polls its sockets again after this many seconds at the latest."""
_SHORT_TURN_S = 0.001
"""After an iteration that took less than this, a busy event loop may skip polling its sockets. It
is measured in CPU time, because an iteration may have spent most of its time waiting for the GIL.
"""


def new_selector(*, skips_polls: bool) -> selectors.BaseSelector:
    """Return the selector for a new event loop of this library.

    In a forked child, the selector blocks forever. Under gevent, the parent's event loop lives on
    in the child, and must not run there.

    Args:
        skips_polls: lets a busy loop run a few short iterations without polling its sockets.
            asyncio normally polls before each iteration. Each poll releases the GIL, and another
            busy thread may then keep the GIL for milliseconds.
    """
    pid = os.getpid()

    # The class is defined here, because gevent may replace its base after this module is imported.
    class Selector(selectors.DefaultSelector):
        _turns_left = 0
        _polled_s = 0.0
        _cpu_s = 0.0

        def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
            since_s = time.monotonic() - self._polled_s
            may_skip = timeout == 0 and self._turns_left and since_s <= _UNPOLLED_S
            # If the last poll was only just now, the iteration was certainly short. That saves the
            # system call that reads the CPU time.
            if may_skip and (since_s < _SHORT_TURN_S or self._was_turn_short()):
                self._turns_left -= 1
                events = []
            else:
                events = super().select(timeout)
                self._turns_left = _UNPOLLED_TURNS if skips_polls else 0
                self._polled_s = time.monotonic()

            stay_in(pid)
            return events

        def _was_turn_short(self) -> bool:
            before_s = self._cpu_s
            self._cpu_s = time.thread_time()
            return self._cpu_s - before_s < _SHORT_TURN_S

    return Selector()

"""The selector of the event loops that this library creates."""

from __future__ import annotations

import os
import selectors
import time

from dengine_sm._base.greenlets import stay_in

_UNPOLLED_TURNS, _UNPOLLED_S = 8, 0.1
"""The most iterations and seconds for which a busy event loop may skip polling its sockets. The
loop also polls after a long iteration.
"""
_SHORT_TURN_S = 0.001
"""An iteration of the event loop that takes less than this counts as short. It is measured in CPU
time, because an iteration may have spent most of its time waiting for the GIL.
"""


def new_selector(*, skips_polls: bool) -> selectors.BaseSelector:
    """Return a selector that never wakes its loop in a forked child.

    Args:
        skips_polls: lets a few short iterations of the loop share one poll. asyncio polls before
            each iteration, also where one coroutine only passes a command to the next. A poll
            releases the GIL, which a busy thread then keeps for a whole switch interval.
    """
    pid = os.getpid()

    # The class is defined here, because gevent may replace its base after this module is imported.
    class Selector(selectors.DefaultSelector):
        _turns_left, _polled_s, _cpu_s = 0, 0.0, 0.0

        def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
            since_s = time.monotonic() - self._polled_s
            may_skip = timeout == 0 and self._turns_left and since_s <= _UNPOLLED_S
            # Soon after a poll, the system call for the CPU time is not needed.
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
            before_s, self._cpu_s = self._cpu_s, time.thread_time()
            return self._cpu_s - before_s < _SHORT_TURN_S

    return Selector()

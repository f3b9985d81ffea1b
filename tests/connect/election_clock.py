"""Moves the clock of a connection's election, so that no test waits for its pauses."""

import math

from support.polling import until

from dengine_sm import ManualClock


def worker_state(connection):
    return connection._opener.dispatcher().worker


def election(connection):
    return connection._opener.dispatcher().router.election


def step(connection, seconds=0):
    """Let time pass, and run the election's step; return the seconds until more is due.

    From the first call on, the election's clock moves only by this function.
    """

    async def advance():
        if not isinstance(one.clock, ManualClock):
            now_ms, one.clock = one.clock.boot_ms(), ManualClock()
            one.clock.advance(now_ms / 1000)
        one.clock.advance(seconds)
        return loop.step()

    one, loop = worker_state(connection), election(connection)
    return connection._opener.dispatcher().run(advance())


def pause_of(connection):
    """Wait until the election has scheduled its next step; return the seconds until then."""
    return until(lambda: (left_s := step(connection)) < math.inf and left_s)


def until_stepped(connection, condition):
    """Skip the election's pauses until a condition holds."""
    return until(lambda: condition() or (step(connection, 1) and condition()))

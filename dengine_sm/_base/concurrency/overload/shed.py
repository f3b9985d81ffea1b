"""The error and the warning about a call that was *shed*: refused in an overload.

This module also tells which calls are *spared*: an overload neither holds them back nor sheds them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Protocol

from dengine_sm._base.concurrency.unawaited import TASK_CALLS
from dengine_sm._base.reporting.log_once import warn_once
from dengine_sm.errors import ClientError

OVERLOADED = "the service is overloaded, so this call was shed; it has not run"
"""The message of a shed call. Its gRPC status has other causes too, so clients look for this text,
and it is part of the protocol.
"""
SPARED_HEADER = "dengine-sm-spared"
"""The gRPC header of a request that a server must not shed."""
SPARED = ContextVar("spared", default=False)
"""Whether the calls of this context are spared. The calls of a task are spared even without it."""

Judge = Callable[[bool], int]
"""A function that estimates how many calls can run at once without slowing each other.

It gets whether the call that has just ended had timed out. Its result becomes `Attempt.parallel`.
"""


class Limit(Protocol):
    """A call's ticket for the overload gate (`gate.py`), as the code that runs the call sees it."""

    parallel: int
    """How many calls of this kind can run at once without slowing each other; 0 if unknown.

    The code that runs the call may set it.
    """
    judge: Judge | None
    """If set, the gate asks this function instead of reading `parallel`.

    A caller sets it if it sends the call to the node instead of running the call itself.
    """

    @property
    def is_overloaded(self) -> bool:
        """Whether the gate is limiting its calls, or the time of this call has run out."""


LIMIT = ContextVar[Limit | None]("limit", default=None)
"""The ticket of the running async call; None if the call has not passed an overload gate."""


def is_spared() -> bool:
    """Tell whether a call that is made now must not be shed.

    A task's calls are spared, because the task would otherwise repeat all of its work.
    """
    return TASK_CALLS.get() is not None or SPARED.get()


@contextmanager
def sparing(applies: bool = True) -> Iterator[None]:
    """Keep an overload from holding back or shedding the calls of a block, if `applies` is true."""
    before = SPARED.get()
    SPARED.set(before or applies)
    try:
        yield
    finally:
        SPARED.set(before)  # `reset` would raise if a coroutine is closed in another context


def shed_error() -> ClientError:
    """Return the error of a shed call."""
    return ClientError(OVERLOADED, code="RESOURCE_EXHAUSTED")


def was_shed(error: object) -> bool:
    """Tell whether an error is that of a shed call."""
    return isinstance(error, ClientError) and str(error).endswith(OVERLOADED)


def warn_of_shedding(logger: str, service: str) -> None:
    """Warn that a service sheds calls, and name the remedies; once for each service."""
    warn_once(
        logger,
        "%s is overloaded: calls time out, so the surplus is now shed with a ClientError. Send "
        "fewer calls, or make the slow commands and queries faster; for short bursts, raise "
        "timeout_s. dengine_sm_shed_calls_total counts the shed calls",
        service,
    )

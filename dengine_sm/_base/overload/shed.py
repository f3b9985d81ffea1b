"""The error and the warning about a shed call, and which calls are *spared*, or never shed."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Protocol

from dengine_sm._base.log_once import warn_once
from dengine_sm._base.unawaited import TASK_CALLS
from dengine_sm.errors import ClientError

OVERLOADED = "the service is overloaded, so this call was shed; it has not run"
"""The message of a shed call. Its gRPC status has other causes too, so clients look for this text,
and it is part of the protocol.
"""
SPARED_HEADER = "dengine-sm-spared"
"""The gRPC header of a request that a server must not shed."""
SPARED = ContextVar("spared", default=False)
"""Whether the calls of this context are spared, though no task makes them."""

Judge = Callable[[bool], int]
"""Takes whether a call has timed out, and returns its `Attempt.parallel`."""


class Limit(Protocol):
    """What the code that runs a call knows of the gate that the call has passed."""

    parallel: int
    """The call's `Attempt.parallel`, which the code that runs the call may set."""
    judge: Judge | None
    """Takes the place of `parallel` if the caller sends the call to the node."""

    @property
    def is_overloaded(self) -> bool:
        """Whether the gate is limiting its calls, or the time of this call has run out."""


LIMIT = ContextVar[Limit | None]("limit", default=None)
"""The limit of the present async call, if that has passed a gate."""


def is_spared() -> bool:
    """Tell whether a call that is made now must not be shed.

    A task's calls are spared, because the task would otherwise repeat all of its work.
    """
    return TASK_CALLS.get() is not None or SPARED.get()


@contextmanager
def sparing(applies: bool = True) -> Iterator[None]:
    """Spare the calls of a block, if `applies` is true."""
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

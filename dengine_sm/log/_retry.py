"""Repeats the calls of a `LogStore` while its servers are unavailable, as during an election."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from dengine_sm._base.concurrency.call_errors import is_lasting
from dengine_sm._base.concurrency.retries import Backoff
from dengine_sm.errors import CommitLogError, DataLossError, DEngineError, NotRunningError
from dengine_sm.log.store import MissingLogError, StoreUnavailableError

T = TypeVar("T")

PAUSE_S = 0.05
LONGEST_PAUSE_S = 1.0
"""The longest pause of a running node before it repeats a call that the servers have refused."""


class InDoubtError(CommitLogError):
    """A call may or may not have been carried out."""


class UnreadableError(CommitLogError):
    """The servers have answered, but with data that this release cannot read."""


def is_outage(error: BaseException) -> bool:
    """Tell whether a running node should wait for an error of the log's store to pass, not stop.

    It waits even for a lasting error, because an operator can remove the cause of any refusal. It
    does not wait if the log is lost, damaged or not readable.
    """
    is_data_error = isinstance(error, MissingLogError | UnreadableError)
    return isinstance(error, CommitLogError) and not is_data_error


class RetryPolicy:
    """Repeats a call with backoff until the servers answer.

    An attempt that raises `StoreUnavailableError` is repeated, unless that `is_lasting`.
    `SharedLog` does this for the methods of a `LogStore`, so a plugin needs it only for calls of
    its own.

    Args:
        timeout_s: how long a call is repeated before it fails.
    """

    def __init__(self, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self.is_closed = False
        """Set it to True to prevent any further attempt."""

    async def call(
        self, what: str, attempt: Callable[[], Awaitable[T]], *, may_be_long: bool = False
    ) -> T:
        """Return the result of the first attempt that succeeds.

        Args:
            what: names the action in error messages, such as "read the log".
            attempt: calls the store once.
            may_be_long: do not interrupt an attempt, and start the timeout at the first failure.

        Raises:
            InDoubtError: an attempt may have been carried out.
            DEngineError: no attempt was carried out.
        """
        backoff = Backoff(PAUSE_S, timeout_s=self.timeout_s)
        is_in_doubt = False
        earlier_failure = ""
        while not self.is_closed:
            try:
                async with asyncio.timeout_at(None if may_be_long else backoff.deadline_s):
                    return await attempt()
            except StoreUnavailableError as exc:
                is_in_doubt = is_in_doubt or exc.is_in_doubt
                earlier_failure = f", after: {exc}"
                if may_be_long and not backoff.failures:
                    backoff = Backoff(PAUSE_S, timeout_s=self.timeout_s)
                # Give up early, because an attempt that the deadline cut short would be in doubt.
                if exc.is_lasting or backoff.left_s() < min(1, self.timeout_s / 2):
                    raise _failure(what, exc, is_in_doubt) from exc
            except TimeoutError as exc:
                cause = f"no answer within {self.timeout_s:g} s{earlier_failure}"
                raise _failure(what, cause, True) from exc
            except DEngineError as exc:
                if is_in_doubt and not (may_be_long or isinstance(exc, DataLossError)):
                    raise _failure(what, exc, is_in_doubt) from exc
                raise

            await backoff.pause()

        if is_in_doubt:
            raise _failure(what, "the log was closed", is_in_doubt)

        raise NotRunningError(f"cannot {what}: the log is closed")


def _failure(what: str, cause: object, is_in_doubt: bool) -> CommitLogError:
    error_class = InDoubtError if is_in_doubt else CommitLogError
    return error_class(f"cannot {what}: {cause}", is_lasting=is_lasting(cause))

"""Repeats the calls of a `LogStore` while its servers elect a leader, and notes outages."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

from dengine_sm._base.retries import Backoff
from dengine_sm.errors import CommitLogError, DataLossError, DEngineError, NotRunningError
from dengine_sm.log.store import StoreUnavailableError

T = TypeVar("T")

PAUSE_S = 0.05
_OUTAGE_S = 3.0

logger = logging.getLogger("dengine_sm.log")


class InDoubtError(CommitLogError):
    """A call may or may not have been carried out."""


class Patience:
    """Calls until the servers answer.

    Args:
        timeout_s: after which a call is given up.
    """

    def __init__(self, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self.is_closed = False

    async def ask(
        self, what: str, call: Callable[[], Awaitable[T]], *, may_be_long: bool = False
    ) -> T:
        """Return what a call returns.

        Args:
            what: for the message.
            call: may be made several times.
            may_be_long: it is not interrupted, and the timeout begins with its first failure.

        Raises:
            InDoubtError: an attempt may have been carried out.
            DEngineError: none was.
        """
        backoff, doubt = Backoff(PAUSE_S, timeout_s=self.timeout_s), False
        while not self.is_closed:
            try:
                async with asyncio.timeout_at(None if may_be_long else backoff.deadline_s):
                    return await call()
            except StoreUnavailableError as exc:
                doubt |= exc.is_in_doubt
                if may_be_long and not backoff.failures:
                    backoff = Backoff(PAUSE_S, timeout_s=self.timeout_s)
                # An attempt that the deadline cut short would be in doubt.
                if backoff.left_s() < min(1, self.timeout_s / 2):
                    raise _failure(what, exc, doubt) from exc
            except TimeoutError as exc:
                raise _failure(what, f"no answer within {self.timeout_s:g} s", True) from exc
            except DEngineError as exc:
                if doubt and not (may_be_long or isinstance(exc, DataLossError)):
                    raise _failure(what, exc, doubt) from exc
                raise
            await backoff.pause()
        if doubt:
            raise _failure(what, "the log was closed", doubt)
        raise NotRunningError(f"cannot {what}: the log is closed")


def _failure(what: str, cause: object, is_in_doubt: bool) -> CommitLogError:
    return (InDoubtError if is_in_doubt else CommitLogError)(f"cannot {what}: {cause}")


class Outage:
    """Tells whether reading or announcing has failed for some seconds."""

    def __init__(self) -> None:
        self.reason = ""
        """Empty while the store is reached."""
        self._since_s: dict[str, float] = {}

    def failed(self, activity: str, began_s: float, cause: str) -> None:
        """Note a failure; one alone may come from a process that was paused."""
        since_s = self._since_s.get(activity)
        if since_s is None:
            self._since_s[activity] = began_s
        elif time.monotonic() - since_s >= _OUTAGE_S:
            if not self.reason:
                logger.warning("this node is cut off from the log: %s", cause)
            self.reason = cause

    def succeeded(self, activity: str) -> None:
        """Note a success."""
        if self._since_s.pop(activity, None) is not None and self.reason and not self._since_s:
            logger.info("this node reaches the log again")
            self.reason = ""

"""Limits the waits of a nested query: one that begins while its thread is within another query.

A signal handler makes such queries. The interrupted query keeps its locks until the handler
returns. Reentrant locks do not prevent a deadlock, because the nested query may wait for another
thread that needs one of those locks.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from typing import NamedTuple

from dengine_sm.errors import DEngineError

_BRIEF_S = 0.1


class BlockedError(DEngineError):
    """A nested query needs something that the interrupted query may hold."""


class Nested(NamedTuple):
    """The limits of a nested query."""

    end_s: float
    """The query's deadline, by `time.monotonic`."""
    can_forward: bool
    """Whether the query can be sent to the node instead, so that a long wait is of no use."""

    def wait_s(self) -> float:
        """Return how long the query may now wait for another thread."""
        return _BRIEF_S if self.can_forward else max(0.0, self.end_s - time.monotonic())


NESTED = ContextVar[Nested | None]("nested query", default=None)


def holding(lock: threading.Lock | threading.RLock) -> AbstractContextManager[object]:
    """Return a context manager that holds a lock.

    In a nested query, the wait for the lock is limited, and raises `BlockedError` if it times out.
    """
    nested = NESTED.get()
    return lock if nested is None else _holding_within(lock, nested.wait_s())


@contextmanager
def _holding_within(lock: threading.Lock | threading.RLock, wait_s: float) -> Iterator[None]:
    if not lock.acquire(timeout=wait_s):
        raise BlockedError
    try:
        yield
    finally:
        lock.release()

"""A lock for short critical sections that many busy threads enter all the time."""

import threading
import time

_RETRY_S = 0.0002


class BriefLock:
    """A lock whose waiters sleep and try again, instead of queueing.

    A waiter for a plain lock gets the lock before it has the GIL. The running thread then has to
    queue too, and from then on each critical section costs a switch of threads, which is known as a
    lock convoy.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()

    def __enter__(self) -> None:
        while not self._lock.acquire(False):
            time.sleep(_RETRY_S)

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        self._lock.release()

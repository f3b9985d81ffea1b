"""Tells the threads that a node or its log has started from all others, which are *foreign*.

A fork frees the objects of every other thread in the child, and leaves their work half done. The
node knows that its own threads can bear that, and knows nothing of a foreign thread.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from weakref import WeakSet

from dengine_sm._base.concurrency.frames import current_frames

_SETTLE_S = 0.02
"""How long a thread of the node may take to be claimed when it begins, or to vanish when it ends.
"""

_claimed: WeakSet[threading.Thread] = WeakSet()


def claim(thread: threading.Thread) -> None:
    """Note that a node or its log has started a thread."""
    _claimed.add(thread)


def claim_current() -> None:
    """Claim the caller's thread; this suits the `initializer` of an executor."""
    claim(threading.current_thread())


@contextmanager
def claiming_new_threads() -> Iterator[None]:
    """Claim the threads that begin during the block, unless a foreign one may have started them."""
    has_foreign_thread = bool(foreign_thread())
    yield
    if not has_foreign_thread:
        for thread in threading.enumerate():
            claim(thread)


def foreign_thread() -> str:
    """Return the name of a foreign thread that is running; empty if there is none."""
    suspects = _unclaimed()
    if not suspects:
        return ""

    time.sleep(_SETTLE_S)
    names = [name for ident, name in _unclaimed().items() if ident in suspects]
    return min(names, default="")


def _unclaimed() -> dict[int, str]:
    """Return the name of each running thread that has not been claimed, by its identifier."""
    # Only the interpreter also knows the threads that were not started through `threading`.
    with current_frames() as frames:
        names = {ident: f"number {ident}" for ident in frames}

    for thread in threading.enumerate():
        if thread.ident not in names:
            continue
        if thread in _claimed:
            del names[thread.ident]
        else:
            names[thread.ident] = thread.name
    return names

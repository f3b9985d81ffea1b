"""Safe access to the stacks of other threads."""

from __future__ import annotations

import gc
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

_locks: dict[int, threading.Lock] = {}
"""The lock of `current_frames` by process id, since a forked child needs a new lock.

It keeps one thread from enabling the garbage collector while another still inspects frames.
"""


@contextmanager
def current_frames() -> Iterator[dict[int, FrameType]]:
    """Yield the innermost frame of each thread; follow `f_back` only within the block.

    The garbage collector is paused during the block. Python 3.11 creates frame objects on demand,
    and that allocation may collect garbage. If a finalizer then released the GIL, the inspected
    thread could leave its frame, and the interpreter would crash.
    """
    with _locks.setdefault(os.getpid(), threading.Lock()), reference_counting_only():
        yield sys._current_frames()


@contextmanager
def reference_counting_only() -> Iterator[None]:
    """Pause the garbage collector for the block, and leave it disabled if it was disabled."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def module_of(frame: FrameType) -> str:
    """Return the name of the module whose code runs in a frame."""
    return str(frame.f_globals.get("__name__"))

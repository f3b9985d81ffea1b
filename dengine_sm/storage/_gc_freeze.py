"""Keeps large states out of garbage collection."""

from __future__ import annotations

import ctypes
import gc
from typing import TypeVar

T = TypeVar("T")

_untrack = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyObject_GC_UnTrack", ctypes.pythonapi))


def untracked(value: T) -> T:
    """Hide `value` from Python's cyclic garbage collector, and return it.

    The value has to be immutable, or a dict of immutable values, so that it is in no reference
    cycle. Reference counting still frees it. Without this, a state of a million records would make
    each full collection pause the program for 0.1 to 0.5 s.
    """
    if gc.is_tracked(value):
        _untrack(value)
    return value

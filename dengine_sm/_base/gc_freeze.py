"""Keeps large states out of garbage collection."""

from __future__ import annotations

import ctypes
import gc
from typing import TypeVar

T = TypeVar("T")

_untrack = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyObject_GC_UnTrack", ctypes.pythonapi))


def untracked(value: T) -> T:
    """Take immutable values, or a dict of them, out of garbage collection, as CPython does itself.

    Such values cannot be part of a reference cycle, and the collector looks only for cycles. With a
    million records in the state, each full collection would pause the program for 0.1 to 0.5 s.
    """
    if gc.is_tracked(value):
        _untrack(value)
    return value

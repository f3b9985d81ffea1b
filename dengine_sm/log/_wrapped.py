"""Finds the `SharedLog` that a plugin has wrapped."""

from typing import Any
from weakref import WeakValueDictionary

LOGS_BY_STORE = WeakValueDictionary[int, Any]()
"""Maps `id(store)` to the `SharedLog` that uses this store. If a plugin wraps a `SharedLog` and
exposes its `store`, the node can look up the wrapped log here.
"""

"""Tells the node of a `sandbox` that its test has asked for `repeat=True`."""

from contextvars import ContextVar

REPEATS = ContextVar("repeats", default=False)
"""Whether commands and tasks run twice. `connect` sets it in the thread that starts the node."""

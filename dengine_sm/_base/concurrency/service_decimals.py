"""The `decimal` context that a program had when it started its service.

Timers, tasks and conversions have no caller whose context they could use, so they use this one.
"""

from __future__ import annotations

import decimal
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar, copy_context

SERVICE_CONTEXT: ContextVar[decimal.Context | None] = ContextVar("service decimals", default=None)
"""The `decimal` context (precision and rounding) that the program had when it started its service.
Timers and tasks use it, because they have no caller whose context they could use. `connect` sets it
in its background thread; without `connect`, the node sets it.
"""


def service_context() -> decimal.Context:
    """Return a copy of the service's `decimal` context; outside a node, of the current one."""
    # `getcontext` creates a decimal context if there is none, so it runs in a copy of the context
    # variables. Otherwise, the node's asyncio tasks would share the new decimal context with the
    # program. If the program changed it later, that would affect a custom machine's `apply_chunk`.
    return (SERVICE_CONTEXT.get() or copy_context().run(decimal.getcontext)).copy()


@contextmanager
def starting_service() -> Iterator[None]:
    """Capture the `decimal` context for the asyncio tasks that the block creates."""
    token = SERVICE_CONTEXT.set(service_context())
    try:
        yield
    finally:
        SERVICE_CONTEXT.reset(token)

"""Carries OpenTelemetry's trace context between threads and processes, in the W3C format.

OpenTelemetry is used only once the program has imported it and has set a tracer provider.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, TypeAlias, TypeVar

F = TypeVar("F", bound=Callable[..., Any])
Carrier: TypeAlias = Mapping[str, str]
"""The headers `traceparent` and `tracestate`. Baggage is left out, since it may have user data."""

API = "opentelemetry.trace"
"""The name of OpenTelemetry's module."""
PROVIDER = "_TRACER_PROVIDER"
"""The name of that module's variable for the tracer provider. The variable is read directly,
because `get_tracer_provider` would slow each call.
"""
_HEADERS = ("traceparent", "tracestate")
_LONGEST_HEADER = 512


def is_on() -> bool:
    """Tell whether the program has set a tracer provider."""
    api = sys.modules.get(API)
    return api is not None and getattr(api, PROVIDER, api) is not None


def current(*, only_sampled: bool = False) -> Carrier:
    """Return the W3C trace headers for the current span, to pass to another thread or process.

    The result is empty if there is no span, or if `only_sampled` is set and the span is not
    sampled.
    """
    if not is_on():
        return {}
    carrier: dict[str, str] = {}
    if (
        not only_sampled
        or sys.modules[API].get_current_span().get_span_context().trace_flags.sampled
    ):
        _propagator().inject(carrier)
    return carrier


def carrier_in(headers: object) -> Carrier:
    """Return the trace context in a client's headers; a malformed one is ignored, as W3C says."""
    if not isinstance(headers, Mapping):
        return {}
    values = {name: headers.get(name) for name in _HEADERS}
    return {
        name: value
        for name, value in values.items()
        if type(value) is str and len(value) <= _LONGEST_HEADER
    }


@contextmanager
def under(parent: Carrier) -> Iterator[None]:
    """Make the spans that the block creates children of the span in the trace headers `parent`.

    If `parent` is empty, those spans begin a new trace.
    """
    if not is_on():
        yield
        return
    from opentelemetry import context

    token = context.attach(_propagator().extract(parent, context.Context()))
    try:
        yield
    finally:
        context.detach(token)


def bound(function: F) -> F:
    """Wrap a function, so that its spans become children of the span that is current now.

    That also holds if the function is called in another thread.
    """
    return under(current())(function) if is_on() else function


def _propagator() -> Any:
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    return TraceContextTextMapPropagator()

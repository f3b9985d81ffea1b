"""The tracing spans of commands, queries, timers and tasks.

They follow OpenTelemetry's conventions for databases and for messaging. They never have arguments,
results, or the text of an exception, since each of these may hold user data.

The caller's trace context is appended to an encoded call as a CBOR map, after the `decimal` context
if there is one. The trace context is not stored in the commit log.

The attributes are `dengine_sm.kind` (command, query, timer or task), `db.system.name` (dengine_sm),
`db.namespace` (the machine) and `db.operation.name` (the method). A task has
`messaging.destination.name`, `messaging.message.id` and `dengine_sm.attempt`, which counts from 1.
An `exception` event has the files and line numbers of the traceback.

The server span, and the link from a command to its tasks, need a tracer provider in the process
that runs the node. A query in the caller's process has only the client span. In a cluster, a
command that loses a conflict runs again, and has a server span for each run. Watched queries have
no spans.

The trace context affects neither a result nor an idempotency key. It is stored only with a task
whose command was sampled, until the task succeeds or is cancelled.

A rejection is an ordinary answer, so its span is not an error. The span has the rejection's class
in `db.response.status_code`. A task's `RetryAfter` is no error either. Any other exception marks
the span as an error, with the exception's class in `error.type`.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, Literal

from dengine_sm._base.codec import decode_foreign, encode, split_foreign
from dengine_sm._base.reporting import tracing
from dengine_sm._base.reporting.tracing import API, PROVIDER, Carrier
from dengine_sm.application._model.task_options import RetryAfter
from dengine_sm.application.failures import Rejected

_SYSTEM = "dengine_sm"
_KINDS = {"caller": "CLIENT", "node": "SERVER", "timer": "INTERNAL"}
_NO_SPAN = nullcontext()


def suffix() -> bytes:
    """Return the present trace context, encoded to follow a call; b"" if there is none."""
    if API in sys.modules and (carrier := tracing.current()):
        return encode(carrier)
    return b""


def parent_in(suffix: bytes) -> Carrier:
    """Return the trace context from the bytes that follow an encoded call, or an empty one."""
    try:
        item, rest = split_foreign(suffix)
        return tracing.carrier_in(decode_foreign(rest) if type(item) is list else item)
    except ValueError:
        return {}


def of_call(
    call: Any, role: Literal["caller", "node", "timer"], parent: Carrier | None = None
) -> AbstractContextManager[None]:
    """Return the span of a command or query, under `parent` or else under the current span."""
    # This is `tracing.is_on`, inlined because every local query comes here.
    api = sys.modules.get(API)
    if api is None or getattr(api, PROVIDER, api) is None or not hasattr(call, "data_name"):
        return _NO_SPAN
    kind = "timer" if role == "timer" else "query" if call.is_read_only else "command"
    attributes = {
        "db.system.name": _SYSTEM,
        "db.namespace": call.data_name,
        "db.operation.name": call.name,
        "dengine_sm.kind": kind,
    }
    return _span(f"{call.name} {call.data_name}", _KINDS[role], attributes, parent)


def of_task(name: str, id: str, attempt: int, parent: Carrier) -> AbstractContextManager[None]:
    """Return the span of one attempt at a task."""
    if not tracing.is_on():
        return _NO_SPAN

    attributes = {
        "messaging.system": _SYSTEM,
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.destination.name": name,
        "messaging.message.id": id,
        "dengine_sm.kind": "task",
        "dengine_sm.attempt": attempt,
    }
    return _span(f"process {name}", "CONSUMER", attributes, parent)


@contextmanager
def _span(
    name: str, kind: str, attributes: dict[str, Any], parent: Carrier | None
) -> Iterator[None]:
    from opentelemetry import trace

    with (
        nullcontext() if parent is None else tracing.under(parent),
        trace.get_tracer(_SYSTEM).start_as_current_span(
            name,
            kind=trace.SpanKind[kind],
            attributes=attributes,
            record_exception=False,  # This option and the next would record the exception's text.
            set_status_on_exception=False,
        ) as span,
    ):
        try:
            yield
        except BaseException as exc:
            error = type(exc).__qualname__
            if isinstance(exc, Rejected) and kind != "CONSUMER":  # an answer, like HTTP's 409
                span.set_attribute("db.response.status_code", error)
            elif not (isinstance(exc, RetryAfter) and kind == "CONSUMER"):
                span.set_attribute("error.type", error)
                span.set_status(trace.StatusCode.ERROR)
                event = {"exception.type": error, "exception.stacktrace": _frames(exc)}
                span.add_event("exception", event)
            raise


def _frames(error: BaseException) -> str:
    """Return a traceback without its message, and without source lines, which may have literals."""
    lines = [
        f'  File "{frame.f_code.co_filename}", line {line}, in {frame.f_code.co_name}'
        for frame, line in traceback.walk_tb(error.__traceback__)
    ]
    return "\n".join(["Traceback (most recent call last):", *lines, type(error).__qualname__])

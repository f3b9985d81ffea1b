"""The limits, counters and JSON errors that the HTTP routes of all kinds of machine share."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Mapping

import attrs

from dengine_sm._base.text.json_text import dumps
from dengine_sm._rpc import RpcError, Status
from dengine_sm.errors import (
    CommitLogError,
    DEngineError,
    NotRunningError,
    ProposalOutcomeUnknown,
    QueryError,
    UnsupportedError,
)
from dengine_sm.log.store import RecordTooLargeError
from dengine_sm.node._replaced import ReplacedError
from dengine_sm.node._versions.switch_refusal import NotDeployedError
from dengine_sm.server._key_value.errors import brief_text
from dengine_sm.server._key_value.quota import Space, is_disk_full

PREFIX = "/machine/"
CALLS = ("commands", "queries")
VIEWS = ("fields", "calls", "tasks", "dump")
OPENAPI = "openapi.json"
JSON = {
    "content-type": "application/json",
    "cache-control": "no-store",
    "x-content-type-options": "nosniff",
}
BYTES = JSON | {"content-type": "application/octet-stream"}
ASKS_FOR_LOGIN = {"www-authenticate": 'Basic realm="dengine-sm", charset="UTF-8"'}

logger = logging.getLogger("dengine_sm.server")


@attrs.define
class Counts:
    """Counts the started and the ended calls of one method, for the metrics."""

    started: int = 0
    handled: defaultdict[str, int] = attrs.field(factory=lambda: defaultdict(int, OK=0))
    """The number of ended calls, by the name of their gRPC status."""


@attrs.define
class Traffic:
    """What a server counts of its gRPC calls."""

    calls: dict[tuple[str, str, str], Counts] = attrs.field(factory=dict)
    """The counts of each method, by a key like `("unary", "dengine_sm.v1.NodeService", "Scan")`."""
    received_bytes: int = 0
    sent_bytes: int = 0


class HttpError(Exception):
    """Ends a request with a status and a JSON body."""

    def __init__(self, status: int, kind: str, message: object, **headers: str) -> None:
        self.status = status
        self.headers = headers
        self.message = str(message)
        self.body = {"error": kind, "message": self.message, "fields": {}}


@attrs.frozen
class PageRequest:
    """An HTTP request for `/machine/KIND/NAME` that has passed the check of its user's rights."""

    method: str
    kind: str
    name: str
    headers: Mapping[str, str]
    body: bytes
    needs_login: Callable[[], bool]
    """Tells whether the server authenticates its users."""


@attrs.frozen
class Limits:
    """Enforces the state's quota and the size limit of answers for HTTP requests."""

    _space: Space
    _max_answer_bytes: int

    def admit(self, size: int) -> None:
        """Raise an `HttpError` (507) for a command of `size` bytes if the quota is used up."""
        if self._space.is_limited:
            try:
                self._space.admit(size)
            except RpcError as exc:
                raise HttpError(507, "NoSpace", exc.message) from exc

    def limited(self, answer: bytes) -> bytes:
        """Return an answer unchanged, or raise an `HttpError` (400) if it is too long."""
        if len(answer) > self._max_answer_bytes:
            text = f"the answer has {len(answer)} bytes, expected at most {self._max_answer_bytes}"
            raise HttpError(400, "AnswerTooLarge", f"{text}: ask for less")
        return answer


def json_line(data: object) -> bytes:
    """Encode a line of JSON."""
    return dumps(data, ensure_ascii=True).encode() + b"\n"


def require_method(method: str, *allowed: str) -> None:
    """Raise an `HttpError` (405) unless the request's HTTP method is one of `allowed`."""
    if method not in allowed:
        text = ", ".join(allowed)
        raise HttpError(405, "MethodNotAllowed", f"expected {text}", allow=text)


def require_type(headers: Mapping[str, str], expected: str) -> None:
    """Raise an `HttpError` (415) unless the request has the content type `expected`."""
    # This also stops cross-site requests: an HTML form cannot send our content types, and a script
    # of another site would need a CORS preflight.
    if headers.get("content-type", "").partition(";")[0].strip().lower() != expected:
        raise HttpError(415, "UnsupportedMediaType", f"expected Content-Type: {expected}")


def refuse_preconditions(headers: Mapping[str, str]) -> None:
    """Raise an `HttpError` (400) if a request that changes something has a condition on a tag.

    A tag stands for the result of a query, which the request does not name. The status is not 412,
    because a caller would then read a new tag and retry for ever. RFC 9110 (13.1) has a server
    ignore the other preconditions here: nothing has a modification date, and a POST has no range.
    """
    if "if-match" in headers:
        name = "If-Match"
    elif headers.get("if-none-match"):  # an empty list excludes nothing
        name = "If-None-Match"
    else:
        return

    text = (
        f"{name}: the node cannot evaluate this condition. Leave the header out, and let the "
        "command or transaction itself compare the expected value; nothing was committed"
    )
    raise HttpError(400, "InvalidArguments", text)


def http_error(error: Exception) -> HttpError:
    """Convert an exception to the `HttpError` whose status and body the client gets."""
    match error:
        case HttpError():
            return error
        case QueryError():
            return HttpError(400, "QueryError", brief_text(error))
        case UnsupportedError():
            return HttpError(501, "Unsupported", error)
        case RpcError(status=Status.UNAUTHENTICATED):
            return HttpError(401, "Unauthenticated", error.message, **ASKS_FOR_LOGIN)
        case RpcError(status=Status.PERMISSION_DENIED):
            return HttpError(403, "PermissionDenied", error.message)
        case RpcError(status=Status.RESOURCE_EXHAUSTED):
            return HttpError(429, "TooManyRequests", error.message)
        case RecordTooLargeError():
            return HttpError(413, "CommandTooLarge", error)
        case CommitLogError() if is_disk_full(error):
            return HttpError(507, "NoSpace", error)
        case CommitLogError(is_lasting=True) if not isinstance(error, ReplacedError):
            return HttpError(500, "LogRefused", error)
        case NotDeployedError():
            return HttpError(500, "NotDeployed", error)
        case NotRunningError() | CommitLogError():
            return HttpError(503, "Unavailable", error)
        case ProposalOutcomeUnknown():
            return HttpError(504, "OutcomeUnknown", error)
        case DEngineError():
            return HttpError(500, "InternalError", error)

    logger.error("a request for %s failed", PREFIX, exc_info=error)
    return HttpError(500, "InternalError", f"{type(error).__name__}: {error}")

"""etcd's gateway: its gRPC calls as JSON over HTTP."""

from __future__ import annotations

import asyncio
import io
import json
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from typing import Any
from urllib.parse import parse_qs

import attrs
from google.protobuf.json_format import MessageToDict, ParseDict, ParseError
from google.protobuf.message_factory import GetMessageClass

from dengine_sm._rpc import Handler, RpcError, Status, StreamHandler, WebHandler
from dengine_sm._rpc._web import Answer, client_certificate, url_query
from dengine_sm._rpc.etcd import SERVICES
from dengine_sm.kv._commands import TOO_DEEP
from dengine_sm.server._etcd._large_responses import convert_answer
from dengine_sm.server._etcd._services import VERSION
from dengine_sm.server._http import HttpError, refuse_preconditions
from dengine_sm.server._key_value.quota import Space

_PATHS = {
    "KV": "kv/range kv/put kv/deleterange kv/txn kv/compaction",
    "Watch": "watch",
    "Lease": "lease/grant lease/revoke lease/keepalive lease/timetolive lease/leases",
    "Cluster": (
        "cluster/member/add cluster/member/remove cluster/member/update cluster/member/list "
        "cluster/member/promote"
    ),
    "Maintenance": (
        "maintenance/alarm maintenance/status maintenance/defragment maintenance/hash "
        "maintenance/hashkv maintenance/snapshot maintenance/transfer-leadership "
        "maintenance/downgrade"
    ),
    "Auth": (
        "auth/enable auth/disable auth/status auth/authenticate auth/user/add auth/user/get "
        "auth/user/list auth/user/delete auth/user/changepw auth/user/grant auth/user/revoke "
        "auth/role/add auth/role/get auth/role/list auth/role/delete auth/role/grant "
        "auth/role/revoke"
    ),
    "Lock": "lock/lock lock/unlock",
    "Election": (
        "election/campaign election/proclaim election/leader election/observe election/resign"
    ),
}
"""The gateway's paths for each service, in the order of the service's calls in the .proto file."""
_READING_CALLS = {
    *("Range", "Watch", "LeaseTimeToLive", "LeaseLeases", "MemberList", "Leader", "Observe"),
    *("Status", "Hash", "HashKV", "Snapshot"),
    *("AuthStatus", "Authenticate", "UserGet", "UserList", "RoleGet", "RoleList"),
}
"""The calls that change nothing, whatever their request."""
_ALARMS = {1: "NOSPACE", 2: "CORRUPT"}
_PREFIXES = ("/v3/", "/v3beta/", "/v3alpha/")
_HTTP_STATUSES = {
    Status.CANCELLED: 408,
    Status.INVALID_ARGUMENT: 400,
    Status.DEADLINE_EXCEEDED: 504,
    Status.NOT_FOUND: 404,
    Status.ALREADY_EXISTS: 409,
    Status.PERMISSION_DENIED: 403,
    Status.RESOURCE_EXHAUSTED: 429,
    Status.FAILED_PRECONDITION: 400,
    Status.ABORTED: 409,
    Status.OUT_OF_RANGE: 400,
    Status.UNIMPLEMENTED: 501,
    Status.UNAVAILABLE: 503,
    Status.UNAUTHENTICATED: 401,
}
_MOST_COMMAS = 10_000
"""The maximum number of commas in a request's body, as a cheap limit on its JSON values.

Converting many values would keep the event loop busy.
"""
_LONG_BYTES = 256 << 10
"""The size above which a response is converted to JSON in a thread, and in parts."""
_SPACE = re.compile(r"\s*")
_LINE_BREAK = re.compile(r"[\r\n]")
_BASE64 = re.compile(r"[A-Za-z0-9+/_-]*={0,2}")
_JSON = {"content-type": "application/json", "cache-control": "no-store"}


def _methods() -> Iterator[tuple[str, Any]]:
    for service in SERVICES:
        # RangeStream has no path in the gateway
        methods = [method for method in service.methods if method.name != "RangeStream"]
        for path, method in zip(_PATHS[service.name].split(), methods, strict=True):
            yield path, method
            if path in ("lease/revoke", "lease/timetolive", "lease/leases"):
                yield f"kv/{path}", method


@attrs.define(eq=False)
class _JsonCall:
    """Makes an HTTP request with JSON look like an `rpc.Call`, for the handler of a gRPC call."""

    path: str
    headers: Mapping[str, str]
    requests: Iterator[bytes]
    peer: Any = None
    peer_certificate: Any = attrs.field(factory=client_certificate.get)
    has_room: bool = False
    responses: asyncio.Queue[bytes | RpcError | None] = attrs.field(
        factory=lambda: asyncio.Queue(1)
    )

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        await asyncio.sleep(0)  # a body can have many messages, so let other tasks run
        for request in self.requests:
            return request
        raise StopAsyncIteration

    async def send(self, message: bytes) -> None:
        """Queue a message for the HTTP response, once the previous message has been taken."""
        await self.responses.put(message)


class Gateway:
    """Answers the HTTP requests of etcd's JSON gateway, by calling the gRPC handlers.

    Args:
        unary: handlers of gRPC calls by path, as `dengine_sm._rpc.Server` takes them.
        streaming: handlers of streaming gRPC calls by path.
        is_ready: tells whether the node can commit commands now.
        space: has the alarms, which `/health` reports.
        pages: handles the HTTP requests whose paths are not etcd's.
    """

    def __init__(
        self,
        unary: Mapping[str, Handler],
        streaming: Mapping[str, StreamHandler],
        is_ready: Callable[[], Awaitable[bool]],
        space: Space,
        pages: WebHandler,
    ) -> None:
        self._space = space
        self._unary = unary
        self._streaming = streaming
        self._is_ready = is_ready
        self._pages = pages
        self._methods = dict(_methods())

    async def __call__(
        self, method: str, path: str, headers: Mapping[str, str], body: bytes
    ) -> Answer:
        """Answer a request."""
        if path == "/version":
            return _json(200, {"etcdserver": VERSION, "etcdcluster": VERSION})
        if path == "/health":
            return await self._health()

        prefix = next(filter(path.startswith, _PREFIXES), "")
        if not prefix:
            return await self._pages(method, path, headers, body)

        called = self._methods.get(path[len(prefix) :])
        if called is None:
            return _refuse(RpcError(Status.NOT_FOUND, "Not Found"))
        if method != "POST":
            return 405, {"allow": "POST"}, b"expected POST\n"

        if called.name not in _READING_CALLS:
            try:
                refuse_preconditions(headers)
            except HttpError as exc:
                return _refuse(RpcError(Status.INVALID_ARGUMENT, exc.message))

        full_path = f"/{called.containing_service.full_name}/{called.name}"
        if required := headers.get("grpc-metadata-hasleader"):
            headers = {**headers, "hasleader": required}

        call: Any = _JsonCall(full_path, headers, _requests(called, body))
        try:
            if full_path in self._streaming:
                return 200, _JSON, _stream(self._streaming[full_path], call, called)
            return await self._answer(await anext(call), call, called)
        except RpcError as exc:
            return _refuse(exc)

    async def _health(self) -> Answer:
        options = parse_qs(url_query.get())
        alarms = [_ALARMS.get(kind, "UNKNOWN") for _, kind in self._space.alarms()]
        reasons = [f"ALARM {name}" for name in alarms if name not in options.get("exclude", ())]
        if not (reasons or options.get("serializable") == ["true"] or await self._is_ready()):
            reasons = ["RAFT NO LEADER"]
        if reasons:
            return _json(503, {"health": "false", "reason": reasons[0]})
        return _json(200, {"health": "true", "reason": ""})

    async def _answer(self, request: bytes, call: Any, called: Any) -> Answer:
        handler = self._unary.get(call.path)
        if handler is None:
            raise RpcError(Status.UNIMPLEMENTED, f"no method {call.path!r}")

        is_converted = False

        def convert(data: bytes) -> bytes:
            nonlocal is_converted
            is_converted = True
            text = io.BytesIO()
            text.writelines(_json_parts(called.output_type, memoryview(data)))
            return text.getvalue()

        convert_answer.set(convert)
        response = handler(request, call)
        data = response if isinstance(response, bytes) else await response
        if not is_converted:
            is_long = len(data) > _LONG_BYTES
            data = await asyncio.to_thread(convert, data) if is_long else convert(data)

        return 200, _JSON, data


async def _stream(handler: StreamHandler, call: Any, called: Any) -> AsyncIterator[bytes]:
    """Run a streaming handler, and yield a line of JSON for each message that it sends."""

    async def run() -> None:
        try:
            await handler(call)
        except RpcError as exc:
            await call.responses.put(exc)
        else:
            await call.responses.put(None)

    task = asyncio.create_task(run())
    try:
        while type(response := await call.responses.get()) is bytes:
            yield _dumps({"result": _decode(called.output_type, response)}) + b"\n"
        if response is not None:
            yield _dumps({"error": _describe(response)}) + b"\n"
    finally:
        task.cancel()


def _requests(called: Any, body: bytes) -> Iterator[bytes]:
    """Yield each JSON value in a request's body as an encoded protobuf message.

    The body of a streaming call may have several values. An empty body gives one empty message.

    Raises:
        RpcError: the body is malformed, or has too many values.
    """
    new_message = GetMessageClass(called.input_type)
    parse = json.JSONDecoder().raw_decode
    try:
        if body.count(b",") > _MOST_COMMAS:
            raise ValueError(f"the body has more than {_MOST_COMMAS} values")
        text = body.decode().strip() or "{}"
        offset = 0
        while offset < len(text):
            value, end = parse(text, offset)
            _check_bytes(called.input_type, value)
            yield ParseDict(value, new_message(), ignore_unknown_fields=True).SerializeToString()
            offset = _SPACE.match(text, end).end()  # type: ignore[union-attr]  # it always matches
    except RecursionError as exc:
        raise RpcError(Status.INVALID_ARGUMENT, TOO_DEEP) from exc
    except (ValueError, TypeError, ParseError) as exc:
        # Only a transaction can reach protobuf's own limit, whose error repeats every level.
        text = TOO_DEEP if "Message too deep" in str(exc) else str(exc)
        raise RpcError(Status.INVALID_ARGUMENT, text) from exc


def _check_bytes(kind: Any, value: Any) -> None:
    """Check that the `bytes` fields of a JSON request are base64, and remove their line breaks.

    Protobuf's own parser would silently drop any invalid character.
    """
    if not isinstance(value, dict):
        raise ValueError(f"expected an object for {kind.name}")

    for name, given in value.items():
        field = kind.fields_by_name.get(name) or kind.fields_by_camelcase_name.get(name)
        if field is None or given is None:
            continue

        for item in given if isinstance(given, list) else [given]:
            if field.message_type is not None:
                _check_bytes(field.message_type, item)
            elif field.type == field.TYPE_BYTES:
                text = _LINE_BREAK.sub("", item)
                if not _BASE64.fullmatch(text):
                    raise ValueError(
                        f"invalid value for bytes field {name}: {item!r:.80} is not base64"
                    )
                if item is given:
                    value[name] = text


def _decode(kind: Any, data: bytes) -> dict[str, Any]:
    return MessageToDict(GetMessageClass(kind).FromString(data), preserving_proto_field_name=True)


def _json_parts(kind: Any, data: memoryview) -> Iterator[bytes]:
    """Yield an encoded protobuf message as JSON, in parts.

    Converting a long message at once would take eight times its size in memory.
    """
    if len(data) <= _LONG_BYTES:
        yield _dumps(_decode(kind, bytes(data)))
        return

    scalar_fields = bytearray()
    offset = 0
    nested_spans: dict[int, list[tuple[int, int]]] = {}
    while offset < len(data):
        field_start = offset
        tag, offset = _varint(data, offset)
        # etcd's messages have only two wire types, so this is a varint's value or a field's length.
        number, offset = _varint(data, offset)
        start = offset
        offset = offset + (number if tag & 7 else 0)
        if kind.fields_by_number[tag >> 3].message_type is None:
            scalar_fields += data[field_start:offset]
        else:
            nested_spans.setdefault(tag >> 3, []).append((start, offset))

    members = _dumps(_decode(kind, bytes(scalar_fields)))[1:-1]
    yield b"{" + members
    for count, (number, spans) in enumerate(sorted(nested_spans.items())):
        field = kind.fields_by_number[number]
        is_list = not field.has_presence
        if members or count:
            yield b","
        yield f'"{field.name}":'.encode()

        if is_list:
            yield b"["
        for index, (start, end) in enumerate(spans):
            if index > 0:
                yield b","
            yield from _json_parts(field.message_type, data[start:end])
        if is_list:
            yield b"]"

    yield b"}"


def _varint(data: memoryview, at: int) -> tuple[int, int]:
    """Decode the protobuf varint at offset `at`; return its value and the offset after it."""
    number = shift = 0
    while data[at] > 0x7F:
        number |= (data[at] & 0x7F) << shift
        at = at + 1
        shift = shift + 7
    return number | data[at] << shift, at + 1


def _dumps(value: Any) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


def _json(status: int, value: Any) -> Answer:
    return status, _JSON, _dumps(value)


def _describe(error: RpcError) -> dict[str, Any]:
    return {"error": error.message, "code": error.status, "message": error.message}


def _refuse(error: RpcError) -> Answer:
    return _json(_HTTP_STATUSES.get(error.status, 500), _describe(error))

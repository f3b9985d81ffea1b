"""gRPC's own services: health for probes, reflection for tools such as grpcurl."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import cache
from typing import Any

from google.protobuf.message import DecodeError
from google.protobuf.message_factory import GetMessageClass

from dengine_sm._rpc import Call, Handler, RpcError, Status, StreamHandler
from dengine_sm._rpc.api import read_descriptors

_WATCH_S = 1.0


@cache
def service(name: str) -> Any:
    """Return the descriptor of `grpc.health.v1.Health` or `grpc.reflection.v1.ServerReflection`."""
    pool, _ = read_descriptors(__name__, "standard.binpb")
    return pool.FindServiceByName(name)


def standard_handlers(
    is_ready: Callable[[], Awaitable[bool]], services: Sequence[Any]
) -> tuple[dict[str, Handler], dict[str, StreamHandler]]:
    """Return the unary and the streaming handlers by path, for a server with these services."""
    health = Health(is_ready, [descriptor.full_name for descriptor in services])
    reflection = Reflection([*services, service("grpc.health.v1.Health")])
    return {"/grpc.health.v1.Health/Check": health.check}, {
        "/grpc.health.v1.Health/Watch": health.watch,
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo": reflection.info,
        "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": reflection.info,
    }


def _parse(kind: Any, data: bytes) -> Any:
    try:
        return GetMessageClass(kind).FromString(data)
    except DecodeError as exc:
        raise RpcError(Status.INVALID_ARGUMENT, str(exc)) from exc


class Health:
    """Tells probes whether requests should be sent here.

    Args:
        is_ready: tells whether the node can commit. It is called for each answer.
        services: the full names of the services that the server offers.
    """

    def __init__(self, is_ready: Callable[[], Awaitable[bool]], services: Sequence[str]) -> None:
        self._is_ready = is_ready
        self._services = {"", *services}
        method = service("grpc.health.v1.Health").methods_by_name["Check"]
        self._request = method.input_type
        self._response: Any = GetMessageClass(method.output_type)

    async def check(self, data: bytes, _: Call) -> bytes:
        """Answer the call `Check` with the current health status."""
        status = await self._status(data)
        if status == "SERVICE_UNKNOWN":
            raise RpcError(Status.NOT_FOUND, "no such service")
        return self._encode(status)

    async def watch(self, call: Call) -> None:
        """Send the health status at once, and again whenever it changes."""
        async for data in call:
            last = ""
            while True:
                status = await self._status(data)
                if status != last:
                    await call.send(self._encode(status))
                    last = status
                await asyncio.sleep(_WATCH_S)

    async def _status(self, data: bytes) -> str:
        if _parse(self._request, data).service not in self._services:
            return "SERVICE_UNKNOWN"
        return "SERVING" if await self._is_ready() else "NOT_SERVING"

    def _encode(self, status: str) -> bytes:
        encoded: bytes = self._response(status=status).SerializeToString()
        return encoded


class Reflection:
    """gRPC's reflection service, which describes the server's services to tools such as grpcurl.

    Args:
        services: the protobuf descriptors of the services.
    """

    def __init__(self, services: Sequence[Any]) -> None:
        self._services = services
        self._files = _with_imports([descriptor.file for descriptor in services])
        reflection = service("grpc.reflection.v1.ServerReflection")
        method = reflection.methods_by_name["ServerReflectionInfo"]
        self._request = method.input_type
        self._response: Any = GetMessageClass(method.output_type)

    async def info(self, call: Call) -> None:
        """Answer each reflection request on the stream, until the client ends the stream."""
        async for data in call:
            request = _parse(self._request, data)
            response = self._response(valid_host=request.host, original_request=request)
            if request.HasField("list_services"):
                for descriptor in self._services:
                    response.list_services_response.service.add(name=descriptor.full_name)
            elif matching_files := [file for file in self._files if _describes(file, request)]:
                parts = response.file_descriptor_response.file_descriptor_proto
                parts.extend(file.serialized_pb for file in _with_imports(matching_files[:1]))
            else:
                response.error_response.error_code = Status.NOT_FOUND
                response.error_response.error_message = "nothing here has this name"

            await call.send(response.SerializeToString())


def _with_imports(found: list[Any]) -> list[Any]:
    for file in found:  # the loop appends to `found`, and so reaches indirect imports
        found += [dependency for dependency in file.dependencies if dependency not in found]
    return found


def _describes(file: Any, request: Any) -> bool:
    """Tell whether a gRPC reflection request asks for the `.proto` file with the descriptor `file`.

    The request may name the file itself, or a symbol that the file defines, such as a service.
    """
    if request.HasField("file_by_filename"):
        return bool(file.name == request.file_by_filename)
    kinds = (file.services_by_name, file.message_types_by_name, file.enum_types_by_name)
    wanted = f"{request.file_containing_symbol}."
    return any(
        wanted.startswith(f"{symbol.full_name}.") for kind in kinds for symbol in kind.values()
    )

"""Calls of a service through grpcio, an implementation that is not ours."""

from __future__ import annotations

from typing import Any

import grpc
from google.protobuf.message_factory import GetMessageClass


class Stub:
    """Has a method for each call of a service that takes one message."""

    def __init__(self, channel: grpc.aio.Channel, service: Any) -> None:
        for method in service.methods:
            kind = channel.unary_stream if method.server_streaming else channel.unary_unary
            call: Any = kind(
                f"/{service.full_name}/{method.name}",
                request_serializer=lambda request: request.SerializeToString(),
                response_deserializer=GetMessageClass(method.output_type).FromString,
            )
            setattr(self, method.name, call)

    def __getattr__(self, name: str) -> Any:  # for mypy
        raise AttributeError(name)

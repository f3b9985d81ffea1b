"""Calls a node through etcd's API, and gives it keys to answer with."""

from __future__ import annotations

from typing import Any

from dengine_sm import Node
from dengine_sm._rpc import Channel
from dengine_sm._rpc.etcd import SERVICES, pb
from dengine_sm.kv._commands import encode_put

METHODS = {
    method.name: (f"/{service.full_name}/{method.name}", method.output_type.name)
    for service in SERVICES
    for method in service.methods
}


class Client:
    """Calls etcd's methods by name."""

    def __init__(self, channel: Channel) -> None:
        self.channel = channel

    async def __call__(self, name: str, request: Any) -> Any:
        path, answer = METHODS[name]
        return getattr(pb, answer).FromString(
            await self.channel.call(path, request.SerializeToString())
        )

    async def put(self, key: bytes, value: bytes = b"") -> int:
        answer = await self("Put", pb.PutRequest(key=key, value=value))
        return int(answer.header.revision)


EVERYTHING = {"key": b"\0", "range_end": b"\0"}


async def fill(node: Node, count: int, size: int) -> None:
    await node.propose_many([encode_put(b"%04d" % number, bytes(size)) for number in range(count)])

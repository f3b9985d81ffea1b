"""A small gRPC server and client for asyncio, which also serve plain HTTP.

```python
async def greet(request: bytes, call: Call) -> bytes:
    return b"hello " + request


async with Server({"/demo.Greeter/Greet": greet}) as server, Channel(server.address) as channel:
    answer = await channel.call("/demo.Greeter/Greet", b"world")
```
"""

from typing import TYPE_CHECKING

from dengine_sm._base.lazy import import_on_use

if TYPE_CHECKING:
    from dengine_sm._rpc._call import Call, Handler, Later, StreamHandler
    from dengine_sm._rpc._client import Channel, ClientCall, NotSentError
    from dengine_sm._rpc._limits import Limits
    from dengine_sm._rpc._messages import RpcError, Status
    from dengine_sm._rpc._server import Server
    from dengine_sm._rpc._web import WebHandler, client_host

__all__ = [
    "Call",
    "Channel",
    "ClientCall",
    "Handler",
    "Later",
    "Limits",
    "NotSentError",
    "RpcError",
    "Server",
    "Status",
    "StreamHandler",
    "WebHandler",
    "client_host",
]

import_on_use(
    __name__,
    "_rpc._messages",
    "_rpc._limits",
    "_rpc._client",
    "_rpc._call",
    "_rpc._web",
    "_rpc._server",
)

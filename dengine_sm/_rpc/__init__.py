"""A small gRPC server and client for asyncio, which also serve plain HTTP.

```python
async def greet(request: bytes, call: Call) -> bytes:
    return b"hello " + request


async with Server({"/demo.Greeter/Greet": greet}) as server, Channel(server.address) as channel:
    answer = await channel.call("/demo.Greeter/Greet", b"world")
```
"""

from typing import TYPE_CHECKING

import lazy_loader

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

if not TYPE_CHECKING:  # with `__getattr__`, a type checker would accept any name
    __getattr__, __dir__, _ = lazy_loader.attach(
        __name__,
        submodules=["api", "etcd"],
        submod_attrs={
            "_call": ["Call", "Handler", "Later", "StreamHandler"],
            "_client": ["Channel", "ClientCall", "NotSentError"],
            "_limits": ["Limits"],
            "_messages": ["RpcError", "Status"],
            "_server": ["Server"],
            "_web": ["WebHandler", "client_host"],
        },
    )

"""Opens a client's connections, and asks a server whether it expects TLS."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TypeVar

from dengine_sm._base import lookups
from dengine_sm.rpc import _unix

P = TypeVar("P", bound=asyncio.Protocol)

_ASK_S = 2.0
_TLS_RECORDS = b"\x15", b"\x16"
"""The first byte of an alert, and that of a handshake."""


async def dial(
    address: str, protocol: Callable[[], P], context: ssl.SSLContext | None
) -> tuple[asyncio.Transport, P]:
    """Connect to `HOST:PORT` or `unix:/PATH`; the caller limits the time."""
    create = partial(asyncio.get_running_loop().create_connection, protocol, ssl=context)
    name = _name_in(address) if context else None
    if path := _unix.path_in(address):
        return await create(sock=_unix.connect(path), server_hostname=name)

    port = int(address.rpartition(":")[2])
    return await lookups.connect(
        _name_in(address), lambda ip: create(ip, port, server_hostname=name)
    )


def _name_in(address: str) -> str:
    return "localhost" if _unix.path_in(address) else address.rpartition(":")[0].strip("[]")


async def expects_tls(address: str) -> bool:
    """Tell whether a server answers the first message of a TLS handshake."""
    reader = asyncio.StreamReader()
    with suppress(OSError):
        async with asyncio.timeout(_ASK_S):
            transport, _ = await dial(address, lambda: asyncio.StreamReaderProtocol(reader), None)
            try:
                transport.write(_client_hello())
                return await reader.read(1) in _TLS_RECORDS
            finally:
                transport.abort()
    return False


def _client_hello() -> bytes:
    output = ssl.MemoryBIO()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # the handshake never gets as far as a certificate
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), output).do_handshake()
    return output.read()

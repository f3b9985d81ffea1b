"""Opens a client's connections, and asks a server whether it expects TLS."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TypeVar, cast

from dengine_sm._base.system import lookups
from dengine_sm._rpc import _unix

P = TypeVar("P", bound=asyncio.Protocol)

_ASK_S = 2.0
_TLS_RECORDS = b"\x15", b"\x16"
"""The first byte of a TLS alert record, and the first byte of a TLS handshake record."""


async def dial(
    address: str,
    new_protocol: Callable[[], P],
    context: ssl.SSLContext | None,
    until_answered: Callable[[P], Awaitable[object]],
    on_cancel: Callable[[P], object] = lambda _: None,
) -> tuple[asyncio.Transport, P]:
    """Connect to `HOST:PORT` or `unix:/PATH`; the caller limits the time.

    A host name may have several IP addresses, which are tried in overlapping attempts. Each attempt
    gets its own protocol from `new_protocol`, and wins once `until_answered` has returned for it.
    If an attempt is cancelled while it connects, `on_cancel` is called with its protocol.
    """
    name = _name_in(address) if context else None
    loop = asyncio.get_running_loop()
    create = partial(loop.create_connection, ssl=context, server_hostname=name)
    path = _unix.path_in(address)

    async def attempt(place: str) -> tuple[asyncio.Transport, P]:
        protocol = new_protocol()
        try:
            if path:
                return await create(lambda: protocol, sock=_unix.connect(place))
            return await create(lambda: protocol, place, int(address.rpartition(":")[2]))
        except asyncio.CancelledError:
            on_cancel(protocol)
            raise

    if path:
        return await attempt(path)
    return await lookups.race(
        _name_in(address),
        attempt,
        discard=lambda connected: connected[0].abort(),
        until_answered=lambda connected: until_answered(connected[1]),
    )


def _name_in(address: str) -> str:
    return "localhost" if _unix.path_in(address) else address.rpartition(":")[0].strip("[]")


class _TlsQuestion(asyncio.Protocol):
    """Sends a client hello, and keeps the first byte of the answer."""

    def __init__(self) -> None:
        self._first_byte = b""
        self._has_reacted = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast(asyncio.Transport, transport).write(_client_hello())

    def data_received(self, data: bytes) -> None:
        self._first_byte = self._first_byte or data[:1]
        self._has_reacted.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self._has_reacted.set()

    async def first_byte(self) -> bytes:
        """Wait for the first byte of the answer; it is empty if the server hangs up."""
        await self._has_reacted.wait()
        return self._first_byte


async def expects_tls(address: str) -> bool:
    """Tell whether a server speaks TLS: whether it answers a client hello with a TLS record."""
    with suppress(OSError):
        async with asyncio.timeout(_ASK_S):
            transport, question = await dial(address, _TlsQuestion, None, _TlsQuestion.first_byte)
            try:
                return await question.first_byte() in _TLS_RECORDS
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

"""A proxy on loopback that puts a server at a distance."""

from __future__ import annotations

import asyncio
import selectors
import socket
from collections import deque
from collections.abc import Sequence
from contextlib import AsyncExitStack, closing, suppress
from functools import partial
from multiprocessing.connection import Connection as Pipe

_READY = b"Z\0\0\0\5"
"""PostgreSQL's ReadyForQuery, which ends the answer to each statement."""


class _Link:
    """Delays each direction by half of a round trip, and counts what passes."""

    def __init__(self, port: int) -> None:
        self._port = port
        self.round_trip_ms = self.statements = self.connections = 0

    async def connect(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        try:
            answers, to_server = await asyncio.open_connection("127.0.0.1", self._port)
        except ConnectionRefusedError:  # the server is still starting
            writer.close()
            return

        self.connections += 1
        with suppress(asyncio.CancelledError):
            await asyncio.gather(self._carry(reader, to_server), self._carry(answers, writer))
        self.connections -= 1

    async def _carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        loop, delayed = asyncio.get_running_loop(), deque[bytes]()

        def deliver() -> None:
            if not writer.is_closing():
                writer.write(delayed.popleft())

        with closing(writer), suppress(OSError):
            while data := await reader.read(1 << 16):
                self.statements += data.count(_READY)
                delayed.append(data)
                loop.call_later(self.round_trip_ms / 2000, deliver)
            await asyncio.sleep(self.round_trip_ms / 2000)


async def _serve(pipe: Pipe, listeners: Sequence[socket.socket], port: int) -> None:
    async with AsyncExitStack() as stack:
        links = [_Link(port) for _ in listeners]
        for link, listener in zip(links, listeners, strict=True):
            await stack.enter_async_context(await asyncio.start_server(link.connect, sock=listener))
        pipe.send(None)
        while round_trips_ms := await asyncio.to_thread(pipe.recv):
            for link, ms in zip(links, round_trips_ms, strict=True):
                link.round_trip_ms = ms
            pipe.send([(one.statements, one.connections) for one in links])


def serve_proxy(pipe: Pipe, listeners: Sequence[socket.socket], port: int) -> None:
    """Forward the connections of some listeners to a port.

    A request of the pipe sets the round trip of each listener, in milliseconds. The answer has each
    listener's statements so far, and its open connections.
    """
    # The timeouts of epoll are rounded up to milliseconds; those of select are not.
    loop = partial(asyncio.SelectorEventLoop, selectors.SelectSelector())
    with asyncio.Runner(loop_factory=loop) as runner:
        runner.run(_serve(pipe, listeners, port))

"""A TCP proxy on loopback that stops carrying bytes without telling either end."""

from __future__ import annotations

import asyncio
import enum
import socket
from contextlib import closing, suppress

from dengine_sm._base.concurrency.loop_guard import cancel_all

_HOST = "127.0.0.1"


class Direction(enum.Flag):
    """The directions of a connection."""

    NONE = 0
    TO_SERVER = enum.auto()
    TO_NODE = enum.auto()
    BOTH = TO_SERVER | TO_NODE


class Proxy:
    """A TCP proxy between one node and its servers, which can silently hold back bytes.

    A connection that was cut stays silent until `release`, also after `heal`. A real connection
    stays silent too, for a minute or more, because TCP doubles the pause between its
    retransmissions.
    """

    def __init__(self) -> None:
        self._ports: dict[tuple[str, int], int] = {}
        self._tasks: list[asyncio.Task[None]] = []
        self._gates: list[tuple[Direction, asyncio.Event]] = []
        """An event for each direction of each connection. Bytes pass in that direction only while
        the event is set.
        """
        self._cut_for_new = Direction.NONE

    def route(self, host: str, port: int) -> int:
        """Return the port on 127.0.0.1 that forwards to a server. Call this in the event loop."""
        if (host, port) not in self._ports:
            listener = socket.create_server((_HOST, 0))
            listener.setblocking(False)
            self._ports[host, port] = listener.getsockname()[1]
            task = asyncio.create_task(self._accept(listener, host, port))
            self._tasks.append(task)
            task.add_done_callback(lambda _: listener.close())
        return self._ports[host, port]

    def cut(self, directions: Direction) -> None:
        """Hold back the bytes that flow in `directions`, on all existing connections.

        New connections are cut in the same way, until `heal` is called.
        """
        self._cut_for_new = directions
        for direction, gate in self._gates:
            if direction in directions:
                gate.clear()

    def heal(self) -> None:
        """Let new connections work again; those that were cut stay silent."""
        self._cut_for_new = Direction.NONE

    def release(self) -> None:
        """Let all connections work again, and deliver the bytes that were held back."""
        self.heal()
        for _, gate in self._gates:
            gate.set()

    async def close(self) -> None:
        """Close the listeners and all connections."""
        await cancel_all(self._tasks)

    async def _accept(self, listener: socket.socket, host: str, port: int) -> None:
        while True:
            node, _ = await asyncio.get_running_loop().sock_accept(listener)
            self._tasks.append(asyncio.create_task(self._connect(node, host, port)))

    def _gate(self, direction: Direction) -> asyncio.Event:
        gate = asyncio.Event()
        self._gates.append((direction, gate))
        if direction not in self._cut_for_new:
            gate.set()
        return gate

    async def _connect(self, node: socket.socket, host: str, port: int) -> None:
        outward = self._gate(Direction.TO_SERVER)
        inward = self._gate(Direction.TO_NODE)
        node.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        from_node, to_node = await asyncio.open_connection(sock=node)
        with closing(to_node), suppress(OSError):
            await outward.wait()
            from_server, to_server = await asyncio.open_connection(host, port)
            with closing(to_server):
                await asyncio.gather(
                    _carry(from_node, outward, to_server), _carry(from_server, inward, to_node)
                )


async def _carry(
    reader: asyncio.StreamReader, gate: asyncio.Event, writer: asyncio.StreamWriter
) -> None:
    with suppress(OSError):
        while data := await reader.read(1 << 16):
            await gate.wait()
            writer.write(data)
            await writer.drain()
    await gate.wait()  # a cut also holds back the news that the other side has closed
    writer.close()

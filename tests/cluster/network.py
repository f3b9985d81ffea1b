"""Loopback ports for one run, and proxies between its processes that can be cut."""

from __future__ import annotations

import asyncio
from contextlib import contextmanager, suppress
from functools import partial

HOST = "127.0.0.1"


class Network:
    """Links between named ends. A cut link holds its bytes back, and delivers them when mended."""

    def __init__(self):
        self._cuts = []
        self._listeners = []

    async def link(self, source, target, port):
        """Return the port on which `source` reaches the `port` of `target`.

        Where several share a link, `source` is a function that names one by its first bytes.
        """
        connect = partial(self._connect, source, target, port)
        self._listeners.append(listener := await asyncio.start_server(connect, HOST, 0))
        return listener.sockets[0].getsockname()[1]

    def close(self):
        for listener in self._listeners:
            listener.close()

    @contextmanager
    def cut(self, end, others):
        """Cut the links between one end and some others, in both directions."""
        self._cuts.append(cut := [{end, other} for other in others])
        try:
            yield
        finally:
            self._cuts.remove(cut)

    async def _until_mended(self, ends):
        while any(ends in cut for cut in self._cuts):
            await asyncio.sleep(0.1)

    async def _connect(self, source, target, port, reader, writer):
        with suppress(OSError, asyncio.CancelledError):
            first = await reader.read(1 << 16) if callable(source) else b""
            ends = {source(first) if callable(source) else source, target}
            await self._until_mended(ends)
            from_target, to_target = await asyncio.open_connection(HOST, port)
            to_target.write(first)
            await asyncio.gather(
                self._carry(ends, reader, to_target), self._carry(ends, from_target, writer)
            )
        writer.close()

    async def _carry(self, ends, reader, writer):
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                await self._until_mended(ends)
                writer.write(data)
                await writer.drain()
        await self._until_mended(ends)
        writer.close()

"""Loopback ports for one run, and proxies between its processes that can be cut."""

from __future__ import annotations

import asyncio
import os
import socket
import struct
from contextlib import contextmanager, suppress
from functools import partial

HOST = "127.0.0.1"
_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_NLM_F_REQUEST = 1
_ANY = -1


def _socket_of(caller, port):
    """Return the kernel's name for the calling end of a connection, unless that is closed.

    This uses sock_diag(7), because reading /proc/net/tcp is so slow that handshakes time out.
    """
    request = struct.pack("=IHH8x", 72, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST)
    request += struct.pack("=BB2xi", socket.AF_INET, socket.IPPROTO_TCP, _ANY)
    addresses = socket.inet_aton(caller[0]), socket.inet_aton(HOST)
    request += struct.pack("!HH16s16s4xq", caller[1], port, *addresses, _ANY)

    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(request)
        kind, inode = struct.unpack_from("=4xH78xI", kernel.recv(1024))
    return f"socket:[{inode}]" if kind == _SOCK_DIAG_BY_FAMILY and inode else None


def has_socket(pid, name):
    with suppress(OSError), os.scandir(f"/proc/{pid}/fd") as descriptors:
        for descriptor in descriptors:
            with suppress(OSError):
                if os.readlink(descriptor) == name:
                    return True
    return False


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

    async def forward(self, name_owner, target, address, port):
        """Forward a port to the same one at the `address` of `target`, as NAT does.

        All callers share this link. `name_owner` names one by its socket; see `has_socket`.
        """

        async def connect(reader, writer):
            with suppress(OSError, asyncio.CancelledError):
                from_target, to_target = await asyncio.open_connection(address, port)
                calling = _socket_of(writer.get_extra_info("peername"), port)
                source = calling and name_owner(calling)
                await asyncio.gather(
                    self._carry((source, target), reader, to_target),
                    self._carry((target, source), from_target, writer),
                )
            writer.close()

        self._listeners.append(await asyncio.start_server(connect, HOST, port))

    def close(self):
        for listener in self._listeners:
            listener.close()

    @contextmanager
    def cut(self, end, others, directions=("from", "to")):
        """Cut the links between one end and some others: "from" that end, "to" it, or both."""
        cut = [(end, other) for other in others if "from" in directions]
        cut += [(other, end) for other in others if "to" in directions]

        self._cuts.append(cut)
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
            ends = (source(first) if callable(source) else source, target)
            await self._until_mended(ends)
            from_target, to_target = await asyncio.open_connection(HOST, port)
            to_target.write(first)
            await asyncio.gather(
                self._carry(ends, reader, to_target), self._carry(ends[::-1], from_target, writer)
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

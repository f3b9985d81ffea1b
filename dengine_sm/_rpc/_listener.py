"""Accepts connections without taking the file descriptors that the process needs for its files."""

from __future__ import annotations

import asyncio
import logging
import math
import resource
import socket
import ssl
from collections.abc import Callable
from functools import partial
from typing import Any

from dengine_sm._base.system.forks import uninherited
from dengine_sm._rpc import _unix

_BACKLOG = 1024
_AT_ONCE = 128
"""How many connections are accepted in a row before other work gets its turn."""
_RETRY_S = 0.1
_WARNING_S = 60.0

logger = logging.getLogger("dengine_sm.rpc")


class Listener:
    """Listens on all addresses of a host name.

    asyncio's own server is not used, because it accepts a whole backlog before a protocol can
    refuse any connection, and it hides connections during their TLS handshake.

    Args:
        protocol: creates the protocol of each new connection.
        ssl_context: enables TLS.
        handshake_s: time limit of the TLS handshake.
    """

    def __init__(
        self,
        protocol: Callable[[], asyncio.Protocol],
        ssl_context: ssl.SSLContext | None,
        handshake_s: float,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._connect = partial(
            self._loop.connect_accepted_socket,
            protocol,
            ssl=ssl_context,
            ssl_handshake_timeout=handshake_s if ssl_context else None,
        )
        self._sockets: list[socket.socket] = []
        self._connecting: set[asyncio.Task[Any]] = set()
        self._warned_at = -math.inf

    async def listen(self, host: str, port: int) -> int:
        """Listen, and return the port; an empty host stands for all interfaces.

        Raises:
            OSError: the address does not belong to this host, or is in use.
            OverflowError: the port is out of range.
        """
        address_infos = await self._loop.getaddrinfo(
            host or None, 0, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
        address_infos = [info for info in address_infos if _is_supported(info[0])] or address_infos
        try:
            for family, _, _, _, (address, _, *scope) in dict.fromkeys(address_infos):
                socket_address = address, port, *scope
                listening = uninherited(
                    partial(socket.create_server, socket_address, family=family, backlog=_BACKLOG)
                )
                self._sockets.append(listening)
                listening.setblocking(False)
                self._resume(listening)
                port = listening.getsockname()[1]
        except BaseException:
            self.close()
            raise

        return port

    def listen_unix(self, path: str) -> None:
        """Listen on a new Unix socket; the caller deletes its file afterwards."""
        self._sockets.append(_unix.listen(path, _BACKLOG))
        self._resume(self._sockets[-1])

    def close(self) -> None:
        """Stop listening, and end the handshakes that are under way."""
        while self._sockets:
            listening = self._sockets.pop()
            self._loop.remove_reader(listening.fileno())
            listening.close()
        for task in self._connecting:
            task.cancel()

    def _resume(self, listening: socket.socket) -> None:
        if listening in self._sockets:
            self._loop.add_reader(listening.fileno(), self._accept, listening)

    def _accept(self, listening: socket.socket) -> None:
        limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        for _ in range(_AT_ONCE):
            try:
                client_socket = uninherited(lambda: listening.accept()[0])
            except (BlockingIOError, ConnectionAbortedError):
                return
            except OSError as exc:
                self._warn(str(exc))
                self._loop.remove_reader(listening.fileno())
                self._loop.call_later(_RETRY_S, self._resume, listening)
                return

            # The system gives a new socket the lowest free descriptor. So closing the sockets in
            # the top eighth of the limit keeps those descriptors free for the process's files.
            if 0 < limit - limit // 8 <= client_socket.fileno():
                client_socket.close()
                self._warn(f"the limit of {limit} open files is nearly reached; raise 'ulimit -n'")
                continue

            task = self._loop.create_task(self._set_up(client_socket))
            self._connecting.add(task)
            task.add_done_callback(partial(self._end_set_up, client_socket))

    async def _set_up(self, accepted: socket.socket) -> None:
        if accepted.family != socket.AF_UNIX:
            accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        await self._connect(accepted)

    def _end_set_up(self, accepted: socket.socket, task: asyncio.Task[Any]) -> None:
        self._connecting.discard(task)
        if task.cancelled() or task.exception():  # such as a failed handshake
            accepted.close()

    def _warn(self, reason: str) -> None:
        if self._loop.time() > self._warned_at + _WARNING_S:
            self._warned_at = self._loop.time()
            logger.warning("connections are refused: %s", reason)


def _is_supported(family: socket.AddressFamily) -> bool:
    """Tell whether the kernel supports an address family.

    A host name may resolve to an IPv6 address even if the kernel has no IPv6.
    """
    try:
        socket.socket(family).close()
    except OSError:
        return False
    return True

"""The gRPC servers of the primary worker: one on its private socket, and the configured one.

The private socket listens from the start, but gets its server only with its first connection, so
that a script that is alone with its node imports no server; see `late_imports.py`.
"""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import TYPE_CHECKING

from dengine_sm._connect import late_imports
from dengine_sm._connect.calls.command_socket import MOST_BYTES
from dengine_sm._rpc._listener import Listener
from dengine_sm.node import Node
from dengine_sm.server._key_value.errors import cannot_listen

if TYPE_CHECKING:
    from dengine_sm import _rpc as rpc
    from dengine_sm.server import NodeServer

_GRACE_S = 0.5


class Servers:
    """Starts and stops the servers of one node."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._started: list[NodeServer] = []
        self._listener: Listener | None = None
        self._private: rpc.Server | None = None

    async def check(self) -> None:
        """Check that the configured server, if it is enabled, could start."""
        if self._node.config.server.enabled:
            late_imports.import_now()
            from dengine_sm.server._server import check_server

            await check_server(self._node)

    async def start(self, socket: Path) -> None:
        """Listen on the private socket, and start the configured server if it is enabled."""
        began_s = time.monotonic()
        listener = Listener(lambda: self._accept(listener, socket, began_s), None, 0)
        try:
            listener.listen_unix(str(socket))
        except OSError as exc:
            raise cannot_listen(f"unix:{socket}", exc) from exc
        self._listener = listener

        if self._node.config.server.enabled:
            late_imports.import_now()
            from dengine_sm.server._server import configured_server

            server = configured_server(self._node)
            await server.start()
            self._started.append(server)

    async def stop(self) -> None:
        """Refuse new calls, and give those under way a moment to finish."""
        if self._listener is not None:
            self._listener.close()
        await asyncio.gather(*(server.stop(_GRACE_S) for server in self._started))

    def _accept(self, listener: Listener, socket: Path, began_s: float) -> asyncio.Protocol:
        """Return the protocol of a new connection to the private socket."""
        if self._private is None:
            late_imports.import_now()
            from dengine_sm.server._private import PrivateServer

            server = PrivateServer(self._node, socket, MOST_BYTES)
            self._private = server.start_on(listener, began_s)
            self._started.append(server)

        return self._private.new_protocol()

"""The server on a Unix socket that only the owner of a node's data can reach."""

from __future__ import annotations

from pathlib import Path

from dengine_sm._rpc._listener import Listener
from dengine_sm._rpc._server import Server
from dengine_sm.config import ServerSection
from dengine_sm.node import Node
from dengine_sm.server._access import Access
from dengine_sm.server._server import NodeServer


class _OwnerAccess(Access):
    """The access rules of a private socket, which require no login.

    A process that can reach that socket could open the data files anyway.
    """

    def needs_login(self) -> bool:
        return False


class PrivateServer(NodeServer):
    """Serves a node on a Unix socket, without logins.

    Only the permissions of the socket's directory keep the processes of other users out.
    """

    def __init__(self, node: Node, socket: Path, most_bytes: int) -> None:
        super().__init__(
            node,
            listen=f"unix:{socket}",
            advertise="",
            max_request_bytes=most_bytes,
            max_answer_bytes=most_bytes,
            access=_OwnerAccess(ServerSection(), node),
        )

    def start_on(self, listener: Listener, began_s: float) -> Server:
        """Start on a socket that has listened since `began_s`, and announce no address.

        The listener has to get its protocols from the returned server.
        """
        server = self._new_server()
        server.start_on(listener)
        self._monitoring.began_s = began_s
        self._note_start(server)
        return server

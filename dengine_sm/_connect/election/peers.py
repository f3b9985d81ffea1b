"""The `peers` socket, on which the host and its standbys compare their code.

Every line is a `CodeFingerprint` as JSON. The host sends its own, and a standby that challenges the
host answers with its own. The host passes the answer on to all standbys, and steps down.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from dengine_sm._connect.calls.command_socket import MOST_BYTES
from dengine_sm._connect.election.fingerprint import CodeFingerprint
from dengine_sm.files import storage_errors
from dengine_sm.rpc import _unix


class Peers:
    """The connections of one process: the one to its host, or those to its standbys."""

    def __init__(self) -> None:
        self.connected: set[asyncio.StreamWriter] = set()

    async def connect(
        self, socket: Path
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter] | None:
        """Connect to the host; return None if there is none."""
        try:
            connection = _unix.connect(str(socket))
        except (FileNotFoundError, NotADirectoryError, ConnectionError, BlockingIOError):
            return None
        except OSError:
            with storage_errors(socket, "connect"):
                raise
        reader, writer = await asyncio.open_connection(sock=connection, limit=MOST_BYTES)
        self.connected.add(writer)
        return reader, writer

    def disconnect(self, writer: asyncio.StreamWriter) -> None:
        """Close a connection whose reader has finished."""
        self.connected.discard(writer)
        writer.close()

    def hang_up(self) -> None:
        """End all connections."""
        for peer in self.connected:
            peer.close()

    def accept(
        self, greeting: Callable[[], CodeFingerprint | None], on_challenge: Callable[[], None]
    ) -> asyncio.Protocol:
        """Return the host's end of a new connection; without a greeting, it hangs up."""
        serve = partial(self._serve, greeting, on_challenge)
        return asyncio.StreamReaderProtocol(asyncio.StreamReader(MOST_BYTES), serve)

    async def _serve(
        self,
        greeting: Callable[[], CodeFingerprint | None],
        on_challenge: Callable[[], None],
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        self.connected.add(writer)
        try:
            if (code := greeting()) is None:
                return
            send(writer, code)
            while successor := await receive(reader):
                # Before stepping down: standbys must know of the successor when the lock is free.
                for peer in self.connected:
                    send(peer, successor)
                on_challenge()
        finally:
            self.disconnect(writer)


def send(writer: asyncio.StreamWriter, code: CodeFingerprint) -> None:
    """Send one message."""
    writer.write(code.to_json().encode() + b"\n")


async def receive(reader: asyncio.StreamReader) -> CodeFingerprint | None:
    """Return the next message; None at the end of the connection."""
    with suppress(OSError, ValueError):
        return CodeFingerprint.from_json(await reader.readline())
    return None

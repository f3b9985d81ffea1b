"""The `peers` socket, on which the primary worker and the standby workers compare their code.

Every line is a `CodeFingerprint` as JSON. The primary worker greets each standby worker with its
own fingerprint. A standby worker that wants to take over answers with its fingerprint, which is
called a challenge. The primary worker passes that answer on to all standby workers, and steps down.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from dengine_sm._connect.calls.command_socket import MOST_BYTES
from dengine_sm._connect.election.fingerprint import CodeFingerprint
from dengine_sm._rpc import _unix
from dengine_sm.files import storage_errors


class Peers:
    """The connections of one process on the `peers` socket.

    A standby worker has one, to the primary worker. The primary worker has one to each standby
    worker.
    """

    def __init__(self) -> None:
        self.connected: set[asyncio.StreamWriter] = set()

    async def connect(
        self, socket: Path
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter] | None:
        """Connect to the primary worker; return None if there is none."""
        try:
            connection = _unix.connect(str(socket))
        except (FileNotFoundError, NotADirectoryError, ConnectionError, BlockingIOError):
            return None
        except OSError as exc:
            if isinstance(exc, PermissionError):
                exc.strerror = f"{exc.strerror} (all workers have to run as one user)"
            with storage_errors(socket, "connect"):
                raise

        reader, writer = await asyncio.open_connection(sock=connection, limit=MOST_BYTES)
        self.connected.add(writer)
        return reader, writer

    async def disconnect(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Close a connection whose reader has finished; this never suspends."""
        self.connected.discard(writer)
        writer.close()

        # The writer of a broken connection has the error too. Unless it is retrieved there,
        # free-threaded Python may log it.
        if reader.exception() is not None:
            with suppress(OSError):
                await writer.wait_closed()

    def hang_up(self) -> None:
        """End all connections."""
        for peer in self.connected:
            peer.close()

    def accept(
        self, greeting: Callable[[], CodeFingerprint | None], on_challenge: Callable[[], None]
    ) -> asyncio.Protocol:
        """Return the primary worker's end of a new connection from a standby worker.

        It sends the fingerprint that `greeting` returns, or closes the connection if that is None.
        It calls `on_challenge` when the standby worker asks to take over.
        """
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
                # The successor is announced before this process steps down, because the other
                # workers must know which process should try the lock first once it is free.
                for peer in self.connected:
                    send(peer, successor)
                on_challenge()
        finally:
            await self.disconnect(reader, writer)


def send(writer: asyncio.StreamWriter, code: CodeFingerprint) -> None:
    """Send a fingerprint as one line."""
    writer.write(code.to_json().encode() + b"\n")


async def receive(reader: asyncio.StreamReader) -> CodeFingerprint | None:
    """Return the next fingerprint from a connection; None at the end of the connection."""
    with suppress(OSError, ValueError):
        return CodeFingerprint.from_json(await reader.readline())
    return None

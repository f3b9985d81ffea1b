"""In the primary worker, answers the queries of one busy connection without the event loop.

Handing a query from the loop to a thread and back takes three times as long as a simple query.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context

from dengine_sm._base.concurrency.greenlets import is_patched
from dengine_sm._base.system.forks import uninherited
from dengine_sm._connect.calls.command_socket import CHUNK_BYTES, NO_SIGNAL

_IDLE_S = 0.5
_MOST_THREADS = 16
"""The most query threads in one process; further connections stay with the event loop."""

_threads: set[QueryThread] = set()


class QueryThread:
    """A thread that takes a socket over from the event loop, and answers its queries directly.

    It hands the socket back when the caller is idle, or when a request needs the event loop.

    Args:
        transport: the connection's transport, which must be between two requests.
        answer: returns the answer to the received bytes, or None to leave them to the loop.
        receive: is called in the event loop with the bytes that `answer` has left to it.
    """

    def __init__(
        self,
        transport: asyncio.Transport,
        answer: Callable[[bytes], bytes | None],
        receive: Callable[[bytes], None],
    ) -> None:
        self._transport = transport
        self._answer = answer
        self._receive = receive
        self._loop = asyncio.get_running_loop()
        self._lock = threading.Lock()
        self._socket: socket.socket | None = None

    def start(self) -> None:
        """Take the connection over in a new thread, if that is possible.

        Nothing happens if the connection is closing or has unsent data, if no further thread is
        available, or if threads are patched to be greenlets.
        """
        transport = self._transport
        is_busy = transport.is_closing() or transport.get_write_buffer_size()
        if is_busy or len(_threads) >= _MOST_THREADS or is_patched():
            return

        try:
            fd = transport.get_extra_info("socket").fileno()
            copy = uninherited(lambda: socket.fromfd(fd, socket.AF_UNIX, socket.SOCK_STREAM))
        except OSError:
            return

        copy.settimeout(_IDLE_S)  # leaves the descriptor non-blocking, as the loop needs it
        self._socket = copy
        _threads.add(self)
        transport.pause_reading()
        try:
            threading.Thread(
                target=copy_context().run,
                args=(self._serve, copy),
                name="dengine-sm-query",
                daemon=True,
            ).start()
        except RuntimeError:  # the interpreter is exiting
            self._close()
            transport.resume_reading()

    def hang_up(self) -> None:
        """Shut the socket down, which disconnects the caller.

        Closing the transport is not enough, because the thread has its own file descriptor.
        """
        with self._lock, suppress(OSError):
            if self._socket is not None:
                self._socket.shutdown(socket.SHUT_RDWR)

    def _serve(self, connection: socket.socket) -> None:
        received = unsent = b""
        try:
            # A timeout means that the caller is idle. Any other error can be ignored too, because
            # the event loop gets it again once it has the socket back.
            with suppress(OSError):
                while not unsent and (received := connection.recv(CHUNK_BYTES)):
                    if (answer := self._answer(received)) is None:
                        break
                    received = b""
                    unsent = answer
                    unsent = answer[connection.send(answer, NO_SIGNAL) :]
        finally:
            self._close()
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._hand_back, received, unsent)

    def _close(self) -> None:
        _threads.discard(self)
        with self._lock:
            connection, self._socket = self._socket, None
            if connection is not None:
                connection.close()

    def _hand_back(self, received: bytes, unsent: bytes) -> None:
        if not self._transport.is_closing():
            self._transport.resume_reading()
            self._transport.write(unsent)
            if received:
                self._receive(received)

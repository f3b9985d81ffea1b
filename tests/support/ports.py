"""Ports for servers that cannot listen on port 0."""

from __future__ import annotations

import random
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager


def free_port() -> int:
    """Return a port that the kernel gives to nobody else for a minute.

    A closed connection stays behind on it in TIME_WAIT. That does not hinder a server that asks for
    the port by its number and sets SO_REUSEADDR, as ours, PostgreSQL, etcd and NATS do.
    """
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
        with socket.create_connection(address):
            listener.accept()[0].close()  # the side that closes first goes into TIME_WAIT
    port: int = address[1]
    return port


@contextmanager
def reserved_ports() -> Iterator[int]:
    """Yield the first of 40 free ports. Listening on the last keeps other tests away from all."""
    while True:
        first = random.SystemRandom().randrange(10_000, 32_000, 40)  # below those that clients get
        with ExitStack() as stack:
            try:
                stack.enter_context(socket.create_server(("127.0.0.1", first + 39)))
                for port in range(first, first + 39):
                    socket.create_server(("127.0.0.1", port)).close()
            except OSError:
                continue
            yield first
            return

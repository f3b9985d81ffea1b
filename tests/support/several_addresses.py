"""Names with several loopback addresses, and an address that drops packets."""

import socket
from contextlib import contextmanager

import psutil

from support.slow_lookups import SlowName

SOUND = "127.0.0.1"
SILENT = "127.0.0.2"


def name_for(monkeypatch, *addresses):
    """Return a new name for some addresses. Only this process knows it."""
    slow = SlowName(monkeypatch, addresses)
    slow.may_answer.set()
    return slow.name


@contextmanager
def dropping_packets(port):
    """Yield a listener at `SILENT` with a full backlog, so that Linux ignores further attempts."""
    with (
        socket.create_server((SILENT, port), backlog=0) as listener,
        socket.create_connection((SILENT, port), source_address=(SILENT, 0)),
    ):
        yield listener


def sockets_to(ip, port):
    """Count this process's sockets to an address, except the one that fills a backlog."""
    sockets = psutil.Process().net_connections("tcp")
    return sum(found.raddr == (ip, port) and found.laddr.ip != SILENT for found in sockets)

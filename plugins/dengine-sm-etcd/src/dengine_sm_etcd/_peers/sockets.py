"""Finds a process's stuck TCP connections, whose data no longer arrives, in the kernel's tables."""

from __future__ import annotations

import os
import struct
from contextlib import suppress
from ipaddress import IPv6Address, ip_address
from pathlib import Path
from typing import NamedTuple

from dengine_sm_etcd._peers.addresses import is_gone

_ESTABLISHED = "01"
_STUCK_FROM = 5
"""How many unanswered attempts in a row make a connection count as stuck.

They take 6 s or more, and TCP waits as long again before its next attempt.
"""


class Connection(NamedTuple):
    """An established TCP connection."""

    local_port: int
    remote_ip: str
    remote_port: int


class Backlog(NamedTuple):
    """What the other end of a connection has not acknowledged."""

    size_bytes: int
    attempts: int
    """How often in a row TCP has tried in vain."""
    has_lost_address: bool = False
    """Whether this end's address is gone from the host, so that even an idle connection is dead."""

    @property
    def is_stuck(self) -> bool:
        """Whether this end has lost its address, or too many attempts to send went unanswered."""
        return self.has_lost_address or self.attempts >= _STUCK_FROM


def stuck_connections(pid: int) -> dict[Connection, int]:
    """Return each stuck connection of a process, with the number of its unacknowledged bytes.

    The result is empty if the kernel's tables cannot be read. A receiver that is only slow or
    paused does not make a connection stuck, because its kernel still acknowledges the packets.
    """
    try:
        by_connection = backlogs(pid)
    except (OSError, ValueError):  # a sandbox may hide the tables, or show other columns
        return {}
    return {
        connection: backlog.size_bytes
        for connection, backlog in by_connection.items()
        if backlog.is_stuck
    }


def backlogs(pid: int) -> dict[Connection, Backlog]:
    """Return the backlog of each connection of a process."""
    process = Path(f"/proc/{pid}")
    rows = (process / "net/tcp").read_text().splitlines()[1:]
    with suppress(FileNotFoundError):  # a kernel without IPv6
        rows += (process / "net/tcp6").read_text().splitlines()[1:]

    # The tables have the sockets of all processes, and those that an ended process has left.
    open_files = _open_files(process)
    by_connection = {}
    for row in rows:
        _, local, remote, state, queues, _, retransmissions, _, probes, inode, *_ = row.split()
        if state == _ESTABLISHED and f"socket:[{inode}]" in open_files:
            connection = Connection(_port_in(local), _ip_in(remote), _port_in(remote))
            # For data without a route, as after a change of address, TCP counts probes instead.
            attempts = max(int(retransmissions, 16), int(probes))
            size_bytes = int(queues.partition(":")[0], 16)
            by_connection[connection] = Backlog(size_bytes, attempts, _is_lost(_ip_in(local)))
    return by_connection


def _is_lost(ip: str) -> bool:
    """Tell whether this host has lost an IP address; a link-local one never counts as lost.

    The tables omit the scope of a link-local address, without which it cannot be tested.
    """
    return not ip_address(ip).is_link_local and is_gone(ip)


def _open_files(process: Path) -> set[str]:
    targets = set()
    for descriptor in (process / "fd").iterdir():
        with suppress(FileNotFoundError):  # it has just been closed
            targets.add(os.readlink(descriptor))
    return targets


def _port_in(endpoint: str) -> int:
    return int(endpoint.partition(":")[2], 16)


def _ip_in(endpoint: str) -> str:
    """Decode an address of the tables, which show each 32 bits in the host's byte order."""
    digits = endpoint.partition(":")[0]
    words = [int(digits[start : start + 8], 16) for start in range(0, len(digits), 8)]
    ip = ip_address(struct.pack(f"={len(words)}I", *words))
    if isinstance(ip, IPv6Address) and ip.ipv4_mapped:
        return str(ip.ipv4_mapped)
    return str(ip)

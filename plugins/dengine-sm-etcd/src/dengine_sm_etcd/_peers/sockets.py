"""Reads from the kernel's tables which connections of a process TCP no longer delivers."""

from __future__ import annotations

import os
import struct
from contextlib import suppress
from ipaddress import IPv6Address, ip_address
from pathlib import Path
from typing import NamedTuple

_ESTABLISHED = "01"
_STUCK_FROM = 5
"""Unanswered attempts in a row. They take 6 s or more, and the next one is as far away."""


class Connection(NamedTuple):
    """An established TCP connection."""

    local_port: int
    remote_ip: str
    remote_port: int


def stuck_connections(pid: int) -> set[Connection]:
    """Return the connections of a process that get no acknowledgements; none if that is unknown.

    The kernel acknowledges for a slow or paused process too, so only a lost path or host counts.
    """
    try:
        attempts = unanswered_attempts(pid)
    except (OSError, ValueError):  # a sandbox may hide the tables, or show other columns
        return set()
    return {one for one, count in attempts.items() if count >= _STUCK_FROM}


def unanswered_attempts(pid: int) -> dict[Connection, int]:
    """Return how often in a row TCP has tried each connection of a process in vain."""
    process = Path(f"/proc/{pid}")
    rows = (process / "net/tcp").read_text().splitlines()[1:]
    with suppress(FileNotFoundError):  # a kernel without IPv6
        rows += (process / "net/tcp6").read_text().splitlines()[1:]

    # The tables have the sockets of all processes, and those that an ended process has left.
    own = _open_files(process)
    attempts = {}
    for row in rows:
        _, local, remote, state, _, _, retransmissions, _, probes, inode, *_ = row.split()
        if state == _ESTABLISHED and f"socket:[{inode}]" in own:
            connection = Connection(_port_in(local), _ip_in(remote), _port_in(remote))
            # Data that has no route, as after a change of address, is probed for instead.
            attempts[connection] = max(int(retransmissions, 16), int(probes))
    return attempts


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

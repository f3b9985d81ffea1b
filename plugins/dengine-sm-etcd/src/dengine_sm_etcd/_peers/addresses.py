"""The addresses of the hosts. A host is always written as `NAME:PORT`, in one spelling."""

from __future__ import annotations

import errno
import re
import socket
from contextlib import suppress
from enum import IntEnum
from ipaddress import IPv4Address, IPv6Address

_DEFAULT_PORT = 9379
_HOST = re.compile(r"([a-z0-9_-]{1,63}(?:\.[a-z0-9_-]{1,63})*|\[[0-9a-f:.]+\])(?::([0-9]{1,5}))?")
_LONGEST_NAME = 253


class Port(IntEnum):
    """The three ports of a host, as offsets from the port in its `NAME:PORT`."""

    CLIENT = 0
    RAFT = 1
    GREETING = 2


def normalized(text: str) -> str:
    """Return a host as `NAME:PORT`, or raise a `ValueError` that does not quote the text."""
    match = _HOST.fullmatch(text.strip().lower())
    if not match or len(match[1]) > _LONGEST_NAME:
        raise ValueError("expected each host as HOST, HOST:PORT, [IPV6] or [IPV6]:PORT")

    name = match[1]
    port = int(match[2] or _DEFAULT_PORT)
    if not 0 < port < (1 << 16) - max(Port):
        raise ValueError("expected a port from 1 to 65533, because a host also uses the next two")

    if name.startswith("[") or name.replace(".", "").isdecimal():
        address = IPv6Address(name[1:-1]) if name.startswith("[") else IPv4Address(name)
        if address.is_unspecified:
            raise ValueError(f"the other hosts cannot reach {name}; it belongs in bind=")
        name = str(address)
    return joined(name, port)


def joined(name: str, port: int) -> str:
    """Return `NAME:PORT`, with brackets around an IPv6 address."""
    return f"[{name}]:{port}" if ":" in name else f"{name}:{port}"


def name_of(host: str) -> str:
    """Return the name or the IP address of a host, without brackets."""
    return host.rpartition(":")[0].strip("[]")


def port_of(host: str, port: Port = Port.CLIENT) -> int:
    """Return the number of one of a host's ports."""
    return int(host.rpartition(":")[2]) + port


def url_of(host: str, port: Port) -> str:
    """Return the URL of one of a host's ports."""
    return f"https://{joined(name_of(host), port_of(host, port))}"


def host_at(raft_url: str) -> str:
    """Return the host to which a member's Raft URL belongs."""
    address = raft_url.removeprefix("https://")
    return joined(name_of(address), port_of(address) - Port.RAFT)


def resolved(name: str) -> list[str]:
    """Return the IP addresses of a name; none if it does not resolve."""
    with suppress(OSError):
        return [str(info[4][0]) for info in socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)]
    return []


def family_of(ip: str) -> socket.AddressFamily:
    """Return the socket family of an IP address: IPv4 or IPv6."""
    return socket.AF_INET6 if ":" in ip else socket.AF_INET


def _bind_error(ip: str) -> OSError | None:
    try:
        with socket.socket(family_of(ip)) as probe:
            probe.bind((ip, 0))
    except OSError as exc:
        return exc
    return None


def is_local(ip: str) -> bool:
    """Tell whether an IP address belongs to this computer."""
    return _bind_error(ip) is None


def is_gone(ip: str) -> bool:
    """Tell whether this computer certainly lacks an IP address.

    The test binds a socket to the address. Other failures, such as no free port, do not count.
    """
    error = _bind_error(ip)
    return error is not None and error.errno == errno.EADDRNOTAVAIL


def local_ip(name: str) -> str:
    """Return the first IP address of a name that this computer has; empty if it has none."""
    return next(filter(is_local, resolved(name)), "")

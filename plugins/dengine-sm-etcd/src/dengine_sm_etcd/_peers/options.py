"""The options of the log `peers`, and their URL."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from ipaddress import ip_address
from itertools import combinations
from pathlib import Path
from urllib.parse import unquote

import attrs
from attrs.validators import ge, gt, le

from dengine_sm_etcd._peers.addresses import Port, joined, name_of, normalized, port_of

SIZES = 3, 5
_FORM = "peers://HOST,HOST,HOST/NAME?secret_file=FILE&data=DIRECTORY"
_URL = re.compile(r"(?i:peers)://([^/?#@]*)((?:/[^?#@]*)?)(?:\?([^#]*))?")
_LOOPBACK_OF = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104 - only if bind= names it


def _hosts(given: Iterable[str] | str) -> tuple[str, ...]:
    listed = given.split(",") if isinstance(given, str) else given
    return tuple(sorted(normalized(host) for host in listed if host.strip()))


def _host(given: str) -> str:
    return given and normalized(given)


def _ip(given: str) -> str:
    try:
        return given and str(ip_address(given.strip().strip("[]")))
    except ValueError:
        raise ValueError("bind: expected an IP address without a port, such as 0.0.0.0") from None


def _path(given: str | os.PathLike[str] | None) -> Path | None:
    return None if given is None else Path(given)


@attrs.frozen(kw_only=True)
class PeersLogOptions:
    """`[log.options]` of the log `peers`."""

    hosts: tuple[str, ...] = attrs.field(default=(), converter=_hosts, metadata={"parse": _hosts})
    """Three or five hosts. Each uses its port, 9379 by default, and the next two."""
    name: str = "dengine-sm"
    """Tells this log from the others of the cluster; at most 254 characters, and no `@`."""
    secret_file: Path | None = attrs.field(default=None, converter=_path)
    """The file that `dengine-sm peers init` has written."""
    data: Path | None = attrs.field(default=None, converter=_path)
    """The existing, absolute directory of this host's member; a client has none."""
    me: str = attrs.field(default="", converter=_host)
    """Which of the hosts this is, if this computer has several of their addresses, or none."""
    bind: str = attrs.field(default="", converter=_ip)
    """The IP address to listen on in place of the listed one, as behind NAT."""
    quota_bytes: int = attrs.field(default=2 << 30, validator=[ge(16 << 20), le(64 << 30)])
    """The most that a member stores for all logs together."""
    start_timeout_s: float | None = attrs.field(
        default=None, validator=attrs.validators.optional(gt(0))
    )
    """How long a service waits for the other hosts: ten minutes with `data`, else `timeout_s`."""
    timeout_s: float = attrs.field(default=30.0, validator=gt(0))
    """Seconds of trying until the members count as silent."""

    def __attrs_post_init__(self) -> None:
        if len(self.hosts) not in SIZES:
            raise ValueError(f"expected three or five hosts, observed {len(self.hosts)}")
        for host, other in combinations(self.hosts, 2):
            if name_of(host) == name_of(other) and abs(port_of(host) - port_of(other)) < len(Port):
                raise ValueError(f"{host} and {other} overlap: a host uses three ports in a row")

        if not 0 < len(self.name) <= 254 or "@" in self.name:
            raise ValueError("name: expected 1 to 254 characters, and no '@'")
        if not self.secret_file or re.fullmatch("[0-9a-fA-F]{64}", str(self.secret_file)):
            raise ValueError("expected secret_file, the path that 'dengine-sm peers init' writes")

        if self.data and not self.data.is_absolute():
            raise ValueError(f"data is {str(self.data)!r}, expected an absolute path")
        if (self.me or self.bind) and not self.data:
            raise ValueError("me and bind describe this host's member, so they need data")
        if self.me and self.me not in self.hosts:
            raise ValueError(f"me is {self.me}, expected one of {', '.join(self.hosts)}")


def route_to(host: str, options: PeersLogOptions) -> str:
    """Return the address at which this computer reaches a host.

    That is the listed address, except for this host itself if `bind` is set: behind NAT, a host
    may be unable to reach its own listed address.
    """
    if host != options.me or not options.bind:
        return host
    return joined(_LOOPBACK_OF.get(options.bind, options.bind), port_of(host))


def start_timeout_s(options: PeersLogOptions) -> float | None:
    """Return how long a starting service waits for the other hosts; None means `timeout_s`."""
    return options.start_timeout_s or (max(600.0, options.timeout_s) if options.data else None)


def url_options(url: str) -> dict[str, object]:
    """Return the options that a URL stands for, or raise a `ValueError` that does not quote it."""
    match = _URL.fullmatch(url)
    if not match:
        raise ValueError(f"expected {_FORM}, without a login or '#'")

    hosts, path, query = match.groups("")
    options: dict[str, object] = {"hosts": [*_hosts(hosts)]}
    if name := _decoded(path).strip("/"):
        options["name"] = name

    for parameter in filter(None, query.split("&")):
        key, _, value = map(_decoded, parameter.partition("="))
        if not value:
            raise ValueError("a parameter of the URL has no value, expected NAME=VALUE")
        if key in options:
            raise ValueError(f"the URL sets {key!r} twice")
        options[key] = value
    return options


def _decoded(text: str) -> str:
    try:
        return unquote(text, errors="strict")
    except UnicodeError:
        raise ValueError("the URL's percent-encoding is not UTF-8") from None

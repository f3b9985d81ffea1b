"""Keeps foreign web sites from using a server through a user's browser."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable, Iterable, Mapping

from dengine_sm._rpc import WebHandler
from dengine_sm._rpc._web import Answer
from dengine_sm.config import is_loopback
from dengine_sm.server._monitoring import HEALTH_CHECKS


def refuse_foreign(
    pages: WebHandler,
    listen: str,
    names: Iterable[str],
    is_protected: Callable[[], bool] = lambda: False,
) -> WebHandler:
    """Wrap `pages` so that they refuse a request that a foreign web site may have caused.

    A request is refused if it has an `Origin` that differs from its `Host`. That is not enough,
    because a site can give its own name the server's address (DNS rebinding). So the `Host` must
    also be one that no site can have. The health checks, such as `/readyz`, are never refused.

    Args:
        pages: answers the other requests.
        listen: the server's address. Beyond loopback, names without a dot pass, as containers use
            them.
        names: the hosts that pass besides that of `listen`, IP addresses and `localhost`.
        is_protected: tells whether TLS or a login keeps such a site out. Beyond loopback, any
            `Host` then passes.
    """
    known = {"", "localhost", *map(_host_of, [listen, *names])}
    is_public = not is_loopback(listen)

    def is_known(host: str) -> bool:
        if host in known or _is_address(host):
            return True
        return is_public and ("." not in host or is_protected())

    async def answer(method: str, path: str, headers: Mapping[str, str], body: bytes) -> Answer:
        if path in HEALTH_CHECKS:
            return await pages(method, path, headers, body)

        host = headers.get("host", "")
        origin = headers.get("origin", host)
        if origin.rpartition("://")[2] != host:
            return _refusal(f"host is {host!r}, and origin {origin!r}; expected no other origin")
        if not is_known(_host_of(host)):
            expected = "an IP address, localhost, or a name in [server] allowed_hosts"
            return _refusal(f"host is {host!r}; expected {expected}")

        return await pages(method, path, headers, body)

    return answer


def _refusal(reason: str) -> Answer:
    return 403, {"content-type": "text/plain; charset=utf-8"}, f"refused: {reason}\n".encode()


def _host_of(address: str) -> str:
    """Return `HOST` or `HOST:PORT` without the port."""
    return re.sub(r":\d*$", "", address).lower()


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return False
    return True

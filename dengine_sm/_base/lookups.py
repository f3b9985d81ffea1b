"""Looks up host names for callers that give up after a few seconds, and then try again.

A lookup cannot be interrupted. If each attempt began its own, none would get an answer from a slow
name server, and the abandoned lookups would fill the event loop's thread pool. uvloop would also
log each of their failures as an exception that was never retrieved.
"""

from __future__ import annotations

import asyncio
import ipaddress
import math
import os
import socket
import ssl
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import TypeVar

from dengine_sm._base.threads import start_in_empty_context

T = TypeVar("T")

_LONGEST_KEPT_S = 30.0
"""A lookup also seems slow if the process was paused meanwhile, perhaps for hours."""


class _Lookup:
    """Runs in a thread of its own, for which the process does not wait at exit."""

    def __init__(self, name: str) -> None:
        self.answer: Future[list[str]] = Future()
        self.answer.set_running_or_notify_cancel()  # a caller that gives up cannot cancel it

        self._pid = os.getpid()
        self._expires_s = math.inf
        thread = threading.Thread(target=self._run, args=[name], name="dengine-sm-dns", daemon=True)
        try:
            start_in_empty_context(thread)
        except RuntimeError:  # Python 3.12 starts no thread at exit
            self._run(name)

    @property
    def is_current(self) -> bool:
        """Whether it is under way in this process, or its answer is still fresh."""
        return self._pid == os.getpid() and time.monotonic() < self._expires_s

    def _run(self, name: str) -> None:
        began_s = time.monotonic()
        try:
            found = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
        except Exception as exc:
            self._expires_s = -math.inf
            self.answer.set_exception(exc)
            return

        # A slow answer has to last until the next attempt, and a quick one is hardly kept at all.
        now_s = time.monotonic()
        self._expires_s = now_s + min(2 * (now_s - began_s), _LONGEST_KEPT_S)
        self.answer.set_result([*dict.fromkeys(_written(one[4]) for one in found)])


_latest: dict[str, _Lookup] = {}


def _written(address: tuple[object, ...]) -> str:
    """Return the IP address in a socket's address, with its scope if it has one."""
    match address:
        case ip, _, _, scope if scope:
            return f"{ip}%{scope}"
    return str(address[0])


async def addresses_of(host: str) -> list[str]:
    """Return the IP addresses of a host, and join a lookup of it that is under way.

    Raises:
        OSError: the lookup has failed.
        UnicodeError: the name is malformed.
    """
    with suppress(ValueError):
        return [str(ipaddress.ip_address(host))]

    lookup = _latest.get(host)
    if lookup is None or not lookup.is_current:
        lookup = _latest[host] = _Lookup(host)
    return await asyncio.wrap_future(lookup.answer)


async def connect(host: str, attempt: Callable[[str], Awaitable[T]]) -> T:
    """Call `attempt` with each IP address of a host in turn, and return its first result.

    Raises:
        OSError: of the lookup, of TLS, or of the last attempt.
    """
    *others, last = await addresses_of(host)
    for ip in others:
        try:
            return await attempt(ip)
        except ssl.SSLError:  # the server was reached, and the next address would hide the cause
            raise
        except OSError:
            continue
    return await attempt(last)

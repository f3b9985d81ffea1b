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
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from itertools import chain, zip_longest
from typing import TypeVar

from dengine_sm._base.concurrency.own_threads import claim
from dengine_sm._base.concurrency.threads import start_in_empty_context

T = TypeVar("T")

_LONGEST_KEPT_S = 30.0
"""The longest time for which an answer is reused.

A slow answer is kept longer than a quick one. But a lookup also seems slow if the process was
paused meanwhile, perhaps for hours.
"""
_HEAD_START_S = 0.25
"""How long an attempt runs before the next one begins beside it. RFC 8305 recommends this value."""


class _Lookup:
    """One lookup of a host name, in a thread for which the process does not wait at exit."""

    def __init__(self, name: str) -> None:
        self.answer: Future[list[str]] = Future()
        self.answer.set_running_or_notify_cancel()  # a caller that gives up cannot cancel it

        self._pid = os.getpid()
        self._expires_s = math.inf
        thread = threading.Thread(target=self._run, args=[name], name="dengine-sm-dns", daemon=True)
        claim(thread)
        try:
            start_in_empty_context(thread)
        except RuntimeError:  # Python 3.12 starts no thread at exit
            self._run(name)

    @property
    def is_current(self) -> bool:
        """Whether the lookup is of this process, and is under way or has a fresh answer."""
        return self._pid == os.getpid() and time.monotonic() < self._expires_s

    def _run(self, name: str) -> None:
        began_s = time.monotonic()
        try:
            infos = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
        except Exception as exc:
            self._expires_s = -math.inf
            self.answer.set_exception(exc)
            return

        # The answer is kept for twice as long as the lookup took, up to `_LONGEST_KEPT_S`. So a
        # slow answer lasts until the caller's next attempt, and a quick one is hardly kept at all.
        now_s = time.monotonic()
        self._expires_s = now_s + min(2 * (now_s - began_s), _LONGEST_KEPT_S)
        self.answer.set_result([*dict.fromkeys(_written(info[4]) for info in infos)])


_latest: dict[str, _Lookup] = {}


def _written(address: tuple[object, ...]) -> str:
    """Return the IP address in a socket's address, with its scope if it has one."""
    match address:
        case ip, _, _, scope if scope:
            return f"{ip}%{scope}"
    return str(address[0])


async def addresses_of(host: str) -> list[str]:
    """Return the IP addresses of a host. If a lookup of that host is under way, share its answer.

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


async def race(
    host: str,
    attempt: Callable[[str], Coroutine[object, object, T]],
    discard: Callable[[T], object] = lambda _: None,
    until_answered: Callable[[T], Awaitable[object]] | None = None,
) -> T:
    """Make overlapping attempts at the IP addresses of a host, and return the first result.

    The next attempt begins when one fails, or after `_HEAD_START_S`. Earlier attempts go on, since
    they may only be slow. The caller limits the time.

    Args:
        host: a name or an IP address.
        attempt: connects to an IP address, but does not log in. It leaves nothing open if it fails
            or is cancelled.
        discard: closes the result of an attempt that has succeeded, but has not won.
        until_answered: waits for the server's first answer on the result of an attempt, which wins
            only then: a frozen process still accepts connections. A single address needs no wait.

    Raises:
        OSError: the lookup, TLS or the attempt at the last address has failed.
    """
    untried = _interleaved(await addresses_of(host))
    if len(untried) == 1:
        return await attempt(untried[0])

    async def answered_attempt(ip: str) -> T:
        connected = await attempt(ip)

        # An attempt may swallow its cancellation, as `wait_for` does when its task has just ended.
        task = asyncio.current_task()
        if until_answered is None or (task is not None and task.cancelling()):
            return connected

        try:
            await until_answered(connected)
        except BaseException:
            discard(connected)
            raise
        return connected

    attempts: list[asyncio.Task[T]] = []
    try:
        while untried or not all(task.done() for task in attempts):
            running = [task for task in attempts if not task.done()]
            if untried:
                # The new task is awaited even if it is done already, as an eager task may be. The
                # wait below then ends at once.
                attempts.append(asyncio.create_task(answered_attempt(untried.pop(0))))
                running.append(attempts[-1])

            wait_s = _HEAD_START_S if untried else None
            await asyncio.wait(running, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)

            if winner := next(filter(_ends_race, attempts), None):
                attempts.remove(winner)
                return winner.result()
        return attempts[-1].result()
    finally:
        # Nothing is awaited here, because a cancellation would then lose the winner's connection.
        for loser in attempts:
            loser.cancel()
            loser.add_done_callback(partial(_discard_result, discard))


def _interleaved(ips: list[str]) -> list[str]:
    """Reorder IP addresses so that IPv6 and IPv4 alternate.

    If one of the two protocols does not work, `race` then tries the other with its second attempt.
    """
    families: dict[bool, list[str]] = {}
    for ip in ips:
        families.setdefault(":" in ip, []).append(ip)
    return [ip for ip in chain(*zip_longest(*families.values())) if ip is not None]


def _ends_race(attempt: asyncio.Task[T]) -> bool:
    if not attempt.done():
        return False

    # A TLS error means that the server was reached, and another address would hide the cause.
    error = attempt.exception()
    return isinstance(error, ssl.SSLError) or not isinstance(error, OSError)


def _discard_result(discard: Callable[[T], object], loser: asyncio.Task[T]) -> None:
    if not loser.cancelled() and loser.exception() is None:
        discard(loser.result())

"""A NATS client that tells a slow link from a dead one, and a lost request from a queued one.

The client library's timeouts count only seconds, and ignore whether bytes are still moving. With
these timeouts alone, a message would never arrive if its transfer took longer than the library
waits for the answers to its pings.
"""

from __future__ import annotations

import asyncio
import math
import re
import ssl
import sys
import time
from collections import Counter, defaultdict
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any

from nats.aio.client import DEFAULT_BUFFER_SIZE, NO_RESPONDERS_STATUS, Client, Srv
from nats.aio.msg import Msg
from nats.aio.transport import TcpTransport
from nats.errors import Error as NatsError
from nats.errors import NoRespondersError
from nats.protocol.parser import AWAITING_CONTROL_LINE

from dengine_sm._bundled.logs import lookups
from dengine_sm.plugin_support import LoginBackoff, TlsFiles

PING_S = 1.0
_QUEUED_S = 0.1
"""If a ping takes longer than this, it has waited in a queue, and a late answer may be there."""
_LONGEST_S = 3600
_STABLE_S = 5.0
_SHORTEST_WAIT_S = 0.2
_LARGE_BYTES = 32 << 10
_RATES = 16e3, 2e6
"""The lowest and the highest rate, in bytes per second, that sending is assumed to reach."""
_LOGIN = re.compile(
    "(?i)authorization violation|authentication (expired|revoked)|secure connection"
    "|expected a whole user JWT"
)
_TLS = re.compile("CERTIFICATE|UNKNOWN_CA|WRONG_VERSION_NUMBER")
_DENIED = re.compile('(?i)permissions violation for (publish|subscription) to "([^"]*)"')
_HUNG_UP = "a server has ended the login; it may refuse the certificate, or be at max_connections"
_REFUSALS = 3
"""How many refused logins count as a server's final answer.

One refusal is not final, because a server also refuses a login if its authentication service
answers late.
"""


class DeniedError(NatsError):
    """The user lacks the permission for a request."""


class PostponedError(NatsError):
    """No login was tried, because the server has refused one a moment ago."""


class Link(Client):
    """A NATS client whose timeouts are extended while a message is still being transferred."""

    def __init__(self) -> None:
        super().__init__()
        self.losses = 0
        """How often the connection was lost. This number also identifies the present connection."""
        self._waiting: set[asyncio.Future[None]] = set()
        """The futures that wake the callers of `wait`."""
        self._tokens = count()
        self._active_until_s = 0.0
        self._large_requests = 0
        """How many large requests are waiting for their answers."""
        self._rate = _RATES[1]
        self._waits_s: dict[str, float] = {}
        """How long to wait for an answer, by the kind of request."""
        self._refusals: Counter[str] = Counter()
        """How many logins each server has refused."""
        self._logins: defaultdict[str, LoginBackoff] = defaultdict(LoginBackoff)
        self._refusal = ""
        """Why a server has refused or ended a login; empty once another login is accepted."""
        self._logged_in_s = math.inf
        self.tls_files: TlsFiles | None = None
        self._denials: dict[str, str] = {}
        """The server's permission error for each subject, kept until a request has raised it."""
        self._inbox_denial = ""

        parse = self._ps.parse

        async def note_and_parse(data: bytes = b"") -> None:
            await parse(data)
            # During a transfer, a late answer to a ping does not mean that the link is dead. Only a
            # partly received message or a large request counts as a transfer. A complete message
            # does not, because heartbeats also arrive while nothing that we send gets through.
            is_in_transit = self._ps.buf or self._ps.state != AWAITING_CONTROL_LINE
            if is_in_transit or self._large_requests:
                self._active_until_s = max(self._active_until_s, time.monotonic())

        self._ps.parse = note_and_parse  # type: ignore[method-assign]  # there is no hook

    @property
    def is_clustered(self) -> bool:
        """Whether the connected server is part of a cluster, and so may lag behind the others."""
        return bool(self._server_info.get("cluster"))

    @property
    def ssl_context(self) -> ssl.SSLContext:
        """The TLS context for a new connection."""
        return self.tls_files.context() if self.tls_files else super().ssl_context

    def is_refused_by_all(self, error: Exception) -> bool:
        """Count an error from connecting, and tell whether all servers have finally refused.

        Only an error about the login or a certificate counts. The result is True if this is such an
        error, and each configured server has now refused at least `_REFUSALS` times.
        """
        signs = _TLS if isinstance(error, ssl.SSLError) else _LOGIN
        if self._current_server is None or not signs.search(str(error)):
            return False
        self._refusals[self._current_server.uri.netloc] += 1
        configured = [server.uri.netloc for server in self._server_pool if not server.discovered]
        return all(self._refusals[address] >= _REFUSALS for address in configured)

    async def _process_err(self, err_msg: str) -> None:
        """Handle an error that the server has sent.

        A denied permission is noted, so that `request` can raise it. After any other error, such as
        for a new password or limit, the client reconnects, where the library would close for good.
        """
        if "permissions violation" not in err_msg.lower():
            error = NatsError("nats: " + err_msg.strip("'"))
            self._note_login(error)
            await self._process_op_err(error)
        elif denied := _DENIED.search(err_msg.lower()):
            if denied[1] == "publish":
                denials = [*self._denials.items(), (denied[2], denied[0])]
                self._denials = dict(denials[-100:])
            elif denied[2].startswith("_inbox."):
                self._inbox_denial = denied[0]

    async def _process_connect_init(self) -> None:
        """Log in, and note whether the server has refused."""
        assert self._transport is not None
        greeting = self._server_info
        transport = self._transport
        line = b""
        read_line = transport.readline

        # Keep the last line that the server has sent, to tell a refusal from silence. The library
        # raises the same error for a proxy that sends a refusal in place of the server's greeting,
        # and for a proxy that only hangs up because its server is down.
        async def read_and_keep() -> bytes:
            nonlocal line
            line = await read_line()
            return line

        vars(transport)["readline"] = read_and_keep
        try:
            await super()._process_connect_init()
        except (OSError, NatsError) as exc:
            is_silent = isinstance(exc, TimeoutError) or not line
            self._note_login(None if is_silent else exc, is_known=self._server_info is not greeting)
            if isinstance(exc, PermissionError):  # the library would never connect again
                raise ConnectionError(str(exc)) from exc
            raise
        finally:
            vars(transport).pop("readline", None)

        if self.is_connected:
            self._logged_in_s = time.monotonic()
            self._refusal = ""
        else:  # with TLS 1.3, a server that refuses the certificate may only close the connection
            self._note_login(ConnectionError())

    def _note_login(self, refusal: Exception | None, *, is_known: bool = True) -> None:
        assert self._current_server is not None
        self._refusal = _HUNG_UP if isinstance(refusal, ConnectionError) else str(refusal or "")
        logins = self._logins[self._current_server.uri.netloc]
        logins.note(None if refusal is None else PostponedError(), is_known=is_known)

    @property
    def absence(self) -> str:
        """The message that no server is connected, with the latest refusal of a login, if any."""
        return "no server is connected" + (f": {self._refusal}" if self._refusal else "")

    async def _send_ping(self, future: asyncio.Future[Any] | None = None) -> None:
        if time.monotonic() < self._active_until_s + PING_S:
            self._pings_outstanding = min(self._pings_outstanding, 1)
        await super()._send_ping(future)

    async def _attempt_reconnect(self) -> None:
        # The back-off between logins is reset only if the connection has lasted for `_STABLE_S`. A
        # successful login is not enough, because a server may close the connection right after the
        # login, as when it is at its max_subscriptions.
        if time.monotonic() > self._logged_in_s + _STABLE_S:
            self._logins.clear()
        self._logged_in_s = math.inf
        self.abort()
        await super()._attempt_reconnect()

    async def _connect_to_server(self, s: Srv) -> None:
        self.abort()  # the previous attempt may have timed out in its handshake
        logins = self._logins[s.uri.netloc]
        logins.check()

        try:
            await self._connect_by_name(s)
        except OSError:
            # This is no refusal, so it causes no back-off. A server that is down is tried often, so
            # that its return is noticed soon.
            logins.note(None)
            raise

    async def _connect_by_name(self, server: Srv) -> None:
        """Give the library a connection to the first address of a server that answers.

        The library would start a new DNS lookup with each attempt, and wait for a silent address.
        TLS and the login follow on this connection only, and TLS checks the name of `server`.
        """
        # The handshake of a WebSocket needs the server's name, so the library connects by itself.
        if server.uri.scheme in ("ws", "wss"):
            return await super()._connect_to_server(server)

        timeout_s = self.options["connect_timeout"]

        async def connect_to(ip: str) -> TcpTransport:
            host = f"[{ip}]" if ":" in ip else ip
            uri = server.uri._replace(netloc=f"{host}:{server.uri.port}")
            transport = TcpTransport()  # type: ignore[no-untyped-call]
            await transport.connect(uri, DEFAULT_BUFFER_SIZE, timeout_s)
            return transport

        server.last_attempt = time.monotonic()
        # The caller has aborted the previous transport.
        self._transport = TcpTransport()  # type: ignore[no-untyped-call]
        self._transport_encrypted = False
        async with asyncio.timeout(timeout_s):
            name = server.uri.hostname or ""
            self._transport = await lookups.race(
                name, connect_to, TcpTransport.close, _until_greeted
            )

        return None

    async def _close(self, status: int, do_cbs: bool = True) -> None:
        if status == Client.DISCONNECTED:  # an attempt at the first connection has failed
            self.abort()
        await super()._close(status, do_cbs)

    def abort(self) -> None:
        """Drop the connection at once.

        The library's `close` waits until the unsent bytes are out, and until the server has ended
        TLS. On a dead connection, that lasts as long as TCP retransmits.
        """
        if (writer := getattr(self._transport, "_io_writer", None)) is not None:
            writer.transport.abort()

    def require_connection(self) -> None:
        """Raise `ConnectionError` if no server is connected.

        Without this check, the library would queue all requests until the outage ends.
        """
        if not self.is_connected:
            raise ConnectionError(self.absence)

    async def note_loss(self) -> None:
        """Count a lost connection, and wake all callers of `wait`.

        The answers that they wait for were addressed to the lost connection, and cannot arrive.
        """
        self.losses = self.losses + 1
        self._active_until_s = 0.0
        self._inbox_denial = ""
        for woken in self._waiting:
            _wake(woken)

    async def request(
        self,
        subject: str,
        payload: bytes = b"",
        timeout: float = 0.5,  # noqa: ASYNC109 - the library's signature
        old_style: bool = False,
        headers: dict[str, Any] | None = None,
    ) -> Msg:
        """Send a request, and return its answer.

        An attempt may be given up long before `timeout`, because a server that hands over its
        leadership drops requests. Idempotent calls of the JetStream API are then repeated until the
        timeout. Other requests raise `TimeoutError`, and are left to the caller to repeat: a
        message may have been stored, and a consumer may have been placed on a dead server.
        """
        is_api = subject.startswith("$JS.API.")
        kind = ".".join(subject.split(".")[: 5 if is_api else 2])
        deadline_s = time.monotonic() + timeout
        while (answer := await self._ask(kind, subject, payload, timeout, headers)) is None:
            if denial := self._denials.pop(subject.lower(), self._inbox_denial):
                await self._subscribe_again()
                raise DeniedError(denial)
            if not is_api or ".CONSUMER.CREATE." in kind or time.monotonic() > deadline_s:
                raise TimeoutError("no server answered")
        return answer

    async def _subscribe_again(self) -> None:
        """Send all subscriptions again, if the server has denied the subscription to an inbox.

        The server drops a subscription that it denies. It ignores the repeated subscriptions that
        it still has, and denies the others again if the permission is still missing.
        """
        if self._inbox_denial and self.is_connected:
            self._inbox_denial = ""
            for subscription in [*self._subs.values()]:
                await self._send_subscribe(subscription)

    async def _ask(
        self, kind: str, subject: str, payload: bytes, most_s: float, headers: dict[str, Any] | None
    ) -> Msg | None:
        """Send a request once; return its answer, or None if no answer comes in time.

        The wait is a few times as long as the last request of this kind took, plus the time for
        transfers.
        """
        self.require_connection()
        began_s = time.monotonic()
        is_large = len(payload) > _LARGE_BYTES
        sending_s = len(payload) / self._rate
        # Nothing shows how much of a large payload has been sent. So the link counts as active for
        # the time that sending is estimated to take.
        if is_large:
            self._active_until_s = max(self._active_until_s, began_s + sending_s)

        wait_s = min(self._waits_s.get(kind, _SHORTEST_WAIT_S), most_s)
        if is_large:
            self._large_requests += 1
        try:
            answer = await self._exchange(subject, payload, headers, wait_s + sending_s)
        finally:
            if is_large:
                self._large_requests -= 1

        if answer is None:
            self._waits_s[kind] = 1.5 * wait_s
            if is_large:
                self._rate = max(self._rate / 4, _RATES[0])
            return None

        if answer.headers and answer.headers.get("Status") == NO_RESPONDERS_STATUS:
            raise NoRespondersError

        took_s = time.monotonic() - began_s
        self._waits_s[kind] = max(4 * took_s, 0.9 * wait_s, _SHORTEST_WAIT_S)
        if is_large:
            self._rate = min(max(len(payload) / (2 * took_s + 1e-3), _RATES[0]), _RATES[1])
            self._active_until_s = time.monotonic()

        return answer

    async def _exchange(
        self, subject: str, payload: bytes, headers: dict[str, Any] | None, seconds: float
    ) -> Msg | None:
        """Send a request, and return its answer; None if `wait` gives up after `seconds`.

        This does not use the library's `request`, which `wait` could watch only in an extra task.
        """
        if not self._resp_sub_prefix:
            await self._init_request_sub()
        assert self._resp_sub_prefix

        token = str(next(self._tokens))
        answer: asyncio.Future[Msg] = asyncio.Future()
        self._resp_map[token] = answer
        try:
            await self.publish(subject, payload, self._resp_sub_prefix.decode() + token, headers)
            return answer.result() if await self.wait(answer, seconds) else None
        finally:
            self._resp_map.pop(token, None)

    async def _flush_pending(self, force_flush: bool = False) -> Any:
        """Have the library send its buffered bytes, but never wait for room in its flush queue.

        The library's own wait for room has no time limit. Skipping it does no harm, because a
        request waits for its answer anyway.
        """
        if self._flush_queue is None or not self._flush_queue.full():  # else a flush is due anyway
            return await super()._flush_pending()
        return None

    async def request_slowly(self, subject: str) -> Msg:
        """Send a request to another client, which may be busy, and wait a second for its answer."""
        return await super().request(subject, timeout=1)

    async def wait(self, answer: asyncio.Future[Any], seconds: float) -> bool:
        """Wait for the future `answer`, and tell whether it is done.

        If the answer has not come after `seconds`, the server is pinged. A slow ping shows that
        messages are queued on the link, and the answer then gets another `seconds`. Losing the
        connection ends the wait.
        """
        losses = self.losses
        await self._wait_for_any([answer], seconds)
        if not answer.done() and losses == self.losses and self.is_connected:
            began_s = time.monotonic()
            ping = asyncio.ensure_future(self._ping())
            try:
                await self._wait_for_any([answer, ping], _LONGEST_S)
            finally:
                ping.cancel()
            if time.monotonic() - began_s > _QUEUED_S and losses == self.losses:
                await self._wait_for_any([answer], seconds)

        return answer.done()

    async def _wait_for_any(self, futures: list[asyncio.Future[Any]], seconds: float) -> None:
        """Wait until one of the futures is done, the connection is lost, or the time is over."""
        loop = futures[0].get_loop()
        woken = loop.create_future()
        self._waiting.add(woken)

        wake = partial(_wake, woken)
        timer = loop.call_later(seconds, wake)
        for future in futures:
            future.add_done_callback(wake)
        try:
            await woken
        finally:
            timer.cancel()
            self._waiting.discard(woken)

    async def _ping(self) -> None:
        with suppress(NatsError, OSError):
            await self.flush(_LONGEST_S)


def _wake(woken: asyncio.Future[None], _: object = None) -> None:
    if not woken.done():
        woken.set_result(None)


async def _until_greeted(transport: TcpTransport) -> None:
    """Wait for the first bytes of a server's greeting, and leave them for the library to read."""
    reader = transport._io_reader
    assert reader is not None

    greeting = await reader.read(sys.maxsize)  # all that has arrived, so the order is kept
    if reader.at_eof():
        raise ConnectionError(_HUNG_UP)
    reader.feed_data(greeting)

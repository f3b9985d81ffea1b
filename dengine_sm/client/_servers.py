"""Sends a client's calls to one of several servers, and fails over to the others."""

from __future__ import annotations

import asyncio
import math
import ssl
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from typing import TypeVar

import attrs
from google.protobuf.message import Message

from dengine_sm._base.concurrency.call_errors import REFUSED_BY_VALIDATORS, InvalidCallError
from dengine_sm._base.concurrency.loop_guard import require_loop
from dengine_sm._base.concurrency.overload.shed import SPARED_HEADER, is_spared
from dengine_sm._base.concurrency.retries import Backoff
from dengine_sm._base.text import inputs
from dengine_sm._rpc import Channel, ClientCall, Limits, NotSentError, RpcError, Status
from dengine_sm._rpc._messages import NOTHING_DONE
from dengine_sm._rpc._unix import path_in
from dengine_sm.errors import ClientError, ConfigError

Response = TypeVar("Response", bound=Message)
T = TypeVar("T")

_LONGEST_PAUSE_S = 8.0
_STREAMS = 100
"""The limit of streams on one connection. RFC 9113 advises servers to allow at least 100."""

_LIMITS = Limits(message_bytes=256 << 20, connection_bytes=1 << 30, total_bytes=1 << 30)
"""The client's limits on the size of responses.

They are set so high that any "too large" error comes from the server, which has refused the
request. The client can then be sure that the request was not carried out.
"""
_OF_ONE_SERVER = {Status.FAILED_PRECONDITION, Status.UNAVAILABLE, Status.DEADLINE_EXCEEDED}
"""The statuses after which the same call may succeed at another server."""
_OF_THE_LOGIN = {Status.UNAUTHENTICATED, Status.PERMISSION_DENIED}
"""The statuses of a refused login or a missing right, for which a later retry cannot help.

An error with such a status counts as `is_lasting` even if the sender has not marked it so. Proxies
send no such mark.
"""
_NO_LEADER = "etcdserver: no leader"
"""The message of etcd's services when the log is out of reach and no command was committed."""
_CUT_OFF = (_NO_LEADER, "this node is cut off from the log")
"""The error messages with which a node says that it cannot reach its shared log. The first is for
calls of etcd's API, and the second for calls of this package's own API.
"""


class NodeCutOffError(ClientError):
    """A node is up, but has refused a call because it cannot reach its log."""


def refuse_clear_text(servers: Servers, urls: Sequence[str]) -> None:
    """Raise `ConfigError` if a token or a password could leave this host without encryption.

    `urls` are the targets of `servers` as the user wrote them, since `http://` allows clear text.
    """
    if not servers.metadata or servers.ssl_context is not None:
        return

    from dengine_sm.config import is_loopback  # slow to import, and most clients have no login

    for url, address in zip(urls, servers.targets, strict=True):
        if not (path_in(address) or is_loopback(address) or inputs.scheme(url) == "http"):
            raise ConfigError(
                f"target {address!r}: the token or password would cross the network in clear text; "
                f"use TLS, with https://{address}, ssl_context or --tls-ca, or allow clear text "
                f"with http://{address}"
            )


def new_backoff(longest_s: float = _LONGEST_PAUSE_S) -> Backoff:
    """Return the backoff for a client that waits for its servers without a deadline."""
    return Backoff(0.5, longest_s, jitter=True)


async def pause_after(error: ClientError, backoff: Backoff) -> None:
    """Pause while the servers come back, or raise the error if a retry would not help."""
    if error.is_lasting or error.code not in ("UNAVAILABLE", "DEADLINE_EXCEEDED"):
        raise error
    # A node that is cut off refuses a call cheaply, so the client asks it again within a second.
    await backoff.pause(1.0 if isinstance(error, NodeCutOffError) else math.inf)


async def until_answered(
    call: Callable[[], Awaitable[T]], longest_pause_s: float = _LONGEST_PAUSE_S
) -> T:
    """Repeat a call, with pauses, until a server answers. The call must be safe to repeat."""
    backoff = new_backoff(longest_pause_s)
    while True:
        try:
            return await call()
        except ClientError as exc:
            await pause_after(exc, backoff)


class Servers:
    """Calls the server that answered last, and fails over to the next server when it fails.

    Args:
        targets: the `HOST:PORT` of each server.
        timeout_s: the time limit of each call.
        ssl_context: enables TLS.
        metadata: the headers that are sent with each call.
    """

    def __init__(
        self,
        targets: Sequence[str],
        timeout_s: float,
        ssl_context: ssl.SSLContext | None,
        metadata: Mapping[str, str],
    ) -> None:
        self.targets = targets
        self.name = ", ".join(targets)
        self.timeout_s = timeout_s
        self._limits = attrs.evolve(_LIMITS, handshake_s=timeout_s / len(targets))
        self.ssl_context = ssl_context
        self.metadata = metadata
        self._with_leader = {**metadata, "hasleader": "true"}
        """The metadata with etcd's `hasleader` header.

        A node that is cut off from its log refuses a call with this header, and ends a stream that
        has it.
        """
        self._channels: list[Channel] = []
        self._streaming: Counter[tuple[int, str, Channel]] = Counter()
        """The number of open streams for each server, method and channel."""
        self.current = 0
        """Index of the server to ask first."""
        self._refusing: set[int] = set()
        """The indexes of the servers that have ended a stream with an error that a retry repeats.

        That is an `is_lasting` error, a refused login or a missing right. Any other error of a
        stream empties the set.
        """
        self._loop: asyncio.AbstractEventLoop | None = None

    def open(self) -> None:
        """Create a channel to each server, so that calls can be made."""
        self._loop = None
        self._channels = [
            Channel(target, self.ssl_context, self._limits) for target in self.targets
        ]

    def check_loop(self) -> None:
        """Refuse a call that runs in another event loop than the client's first call did."""
        if self._channels:
            self._loop = self._loop or asyncio.get_running_loop()
            require_loop(self._loop, "client")

    async def close(self) -> None:
        """End all calls."""
        channels = [*self._channels, *(channel for _, _, channel in self._streaming)]
        self._channels = []
        for channel in channels:
            await channel.close()

    async def call_fastest(
        self, path: str, request: Message, response_type: type[Response]
    ) -> Response:
        """Send a read to all servers at once, and return the first answer.

        Later calls go first to the server that gave that answer.

        Raises:
            ClientError: the last server's error.
        """
        self.check_loop()
        data = request.SerializeToString()
        refusing: set[int] = set()

        async def ask(index: int, channel: Channel) -> tuple[int, bytes | ClientError]:
            try:
                return index, await channel.call(path, data, self.timeout_s, self.metadata)
            except RpcError as exc:
                return index, self._failed(index, exc, refusing, writes=False)

        calls = [
            asyncio.create_task(ask(*index_and_channel))
            for index_and_channel in enumerate(self._channels)
        ]
        error = self._closed()
        try:
            for call in asyncio.as_completed(calls):
                index, answer = await call
                if isinstance(answer, bytes):
                    self.current = index
                    return response_type.FromString(answer)
                error = answer
                if Status[error.code] not in _OF_ONE_SERVER:
                    break
        finally:
            for task in calls:
                task.cancel()

        raise error

    async def call(
        self,
        path: str,
        request: Message | bytes,
        response_type: type[Response],
        *,
        writes: bool = True,
        in_session: bool = False,
        timeout_s: float | None = None,
    ) -> Response:
        """Call a server, and fail over to the next if that one is unavailable or too slow.

        There is no failover if a write could then run twice, or after an error that is not specific
        to one server.

        Each server gets an equal share of the time to connect, and to answer a call that can be
        repeated. A write that cannot be repeated waits for the server that it was sent to until
        the time is over. Nodes that are cut off from the log are skipped. If no other server
        answers, the call waits at the first skipped node, as the log may come back in time.

        Args:
            path: the method's path.
            request: the method's argument, which may be encoded already.
            response_type: the message class of the answer.
            writes: whether it matters if the call is carried out twice.
            in_session: whether the caller repeats a write whose outcome is not known.
            timeout_s: overrides the client's time limit.

        Raises:
            ClientError: the last server's error.
        """
        self.check_loop()
        data = request if isinstance(request, bytes) else request.SerializeToString()
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + (self.timeout_s if timeout_s is None else timeout_s)

        first = self.current
        count = len(self._channels)
        error = self._closed()
        refusing: set[int] = set()
        order = [*range(first, count), *range(first)]
        for asked, index in enumerate(order):  # the loop may append to `order`
            left_s = deadline_s - loop.time()
            if left_s <= 0 or not self._channels:
                break

            channel = self._channels[index]
            limit_s = left_s if writes and not in_session else left_s / (len(order) - asked)
            metadata = self._with_leader if asked < count and count > 1 else self.metadata
            if is_spared():
                metadata = {**metadata, SPARED_HEADER: "true"}

            try:
                answer = await channel.call(path, data, limit_s, metadata)
                return response_type.FromString(answer)
            except RpcError as exc:
                error = self._failed(index, exc, refusing, writes)
                if exc.status not in _OF_ONE_SERVER or not error.outcome_known:
                    break
                if len(order) == count > 1 and isinstance(error, NodeCutOffError):
                    order.append(index)

        raise error

    async def stream(
        self, path: str, stack: AsyncExitStack, *, needs_leader: bool = False
    ) -> ClientCall:
        """Start a streaming call without a time limit; it fails soon after its server goes silent.

        Streams of one method share connections. Unary calls use a separate connection.

        Args:
            path: the method's path.
            stack: when it exits, it ends the call and converts an `RpcError` to a `ClientError`.
                This method is not an `asynccontextmanager`, because its callers are async
                generators. An event loop that shuts down closes all async generators, and so would
                close the context manager's generator while its caller still uses it.
            needs_leader: whether the call also fails when its node is cut off from the log.

        Raises:
            ClientError: `code` is `UNAVAILABLE` if a retry may succeed.
        """
        if not self._channels:
            raise self._closed()

        self.check_loop()
        index = self.current
        channel = self._channel_with_room(index, path)
        stream_key = index, path, channel

        async def leave(kind: object, error: BaseException | None, traceback: object) -> None:
            self._streaming[stream_key] -= 1
            if not self._streaming[stream_key]:
                del self._streaming[stream_key]
                await channel.close()
            if isinstance(error, RpcError):
                raise self._failed(index, error, self._refusing, writes=False) from error

        self._streaming[stream_key] += 1
        stack.push_async_exit(leave)
        call = await channel.open(path, None, self._with_leader if needs_leader else self.metadata)
        stack.callback(call.cancel)
        return call

    def _channel_with_room(self, index: int, path: str) -> Channel:
        for (server, method, channel), streams in self._streaming.items():
            if (server, method) == (index, path) and streams < _STREAMS:
                return channel
        limits = attrs.evolve(self._limits, idle_s=max(2.0, 2 * self.timeout_s))
        return Channel(self.targets[index], self.ssl_context, limits)

    def _closed(self) -> ClientError:
        return ClientError(
            f"server {self.name!r}: the client is closed, use it inside 'async with'; "
            "nothing was sent",
            code="CLOSED",
        )

    def _failed(self, index: int, error: RpcError, refusing: set[int], writes: bool) -> ClientError:
        """Convert the error of server number `index` to a `ClientError`.

        If another server might succeed, later calls try the next server first. The `ClientError` is
        then marked `is_lasting` (retrying cannot help) only once every server has given a lasting
        error. `refusing` collects the indexes of the servers that have given one.
        """
        if is_lasting := error.is_lasting or error.status in _OF_THE_LOGIN:
            refusing.add(index)
            is_lasting = error.status not in _OF_ONE_SERVER or len(refusing) == len(self.targets)
        else:
            refusing.clear()

        if error.status in _OF_ONE_SERVER and self.current == index:
            self.current = (index + 1) % len(self.targets)

        is_known = not writes or isinstance(error, NotSentError) or error.status in NOTHING_DONE
        is_known = is_known or error.message == _NO_LEADER
        doubt = "" if is_known else "; the write may or may not have happened"
        error_class = NodeCutOffError if is_known and error.message in _CUT_OFF else ClientError
        if error.status is Status.INVALID_ARGUMENT and error.message.endswith(
            REFUSED_BY_VALIDATORS
        ):
            error_class = InvalidCallError

        result = error_class(
            f"server {self.targets[index]!r}: {error}{doubt}",
            code=error.status.name,
            outcome_known=is_known,
            is_lasting=is_lasting,
        )
        result.__cause__ = error
        return result

"""The connection to the NATS servers, patient while they elect a leader."""

from __future__ import annotations

import asyncio
import http.client
import json
import ssl
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from fnmatch import fnmatchcase
from typing import Any, TypeVar
from urllib.parse import urlsplit

from nats.aio.client import Client
from nats.errors import Error as NatsError
from nats.js import JetStreamContext
from nats.js.api import DiscardPolicy, Header, StreamConfig, StreamInfo
from nats.js.errors import APIError, BadRequestError, NoStreamResponseError, NotFoundError

from dengine_sm.errors import CommitLogError
from dengine_sm_nats._formats import (
    FORMAT_KEY,
    LOG,
    StreamFormat,
    declared_format,
    is_from_first_release,
    unknown_format,
)
from dengine_sm_nats.options import NatsLogOptions

FAILURES = (NatsError, TimeoutError, OSError)
"""What the client library raises when servers refuse, or do not answer."""

_OLDEST_VERSION = (2, 12, 3)
"""Older servers lost acknowledged messages when they were killed or partitioned."""
_ATTEMPT_S = 2.0
_PAUSE_S = 0.05
_CLOSE_S = 10.0
_TOO_FEW_SERVERS = 10005
"""Some may just have been started."""
_NAME_IN_USE = 10058
"""A node of another release may just have created the stream."""
_TRANSIENT = (_TOO_FEW_SERVERS, _NAME_IN_USE)
_WRONG_LAST_SEQUENCE = 10071
_FULL_OR_TOO_LARGE = (10047, 10054, 10077)
_LOST = "the servers have lost what was acknowledged, or are others"

T = TypeVar("T")


class InDoubtError(CommitLogError):
    """A message may or may not be stored."""


class Servers:
    """A connection to any of the servers.

    Args:
        options: where they are, and how long to wait for them.
    """

    def __init__(self, options: NatsLogOptions) -> None:
        self.client = Client()
        self.js: JetStreamContext = self.client.jetstream(timeout=_ATTEMPT_S)
        self._options = options

    async def open(self) -> None:
        """Connect; `close` is due also when this fails.

        Raises:
            CommitLogError: no server accepts a connection, they are too old, or do not sync.
        """
        options = self._options
        reasons: set[str] = set()

        async def note(error: Exception) -> None:
            reasons.add(repr(error))

        connecting = asyncio.ensure_future(
            self.client.connect(
                servers=options.servers,
                error_cb=note,
                # Frozen servers are left after two unanswered pings.
                ping_interval=1,
                max_outstanding_pings=2,
                connect_timeout=2,
                reconnect_time_wait=0.05,  # type: ignore[arg-type]  # any number of seconds
                max_reconnect_attempts=-1,
                user=options.user,
                password=options.password,
                user_credentials=str(options.credentials) if options.credentials else None,
                tls=_tls(options),
            )
        )
        try:
            await asyncio.wait([connecting], timeout=options.timeout_s)
        finally:
            while not connecting.done():  # it sometimes swallows a cancellation
                connecting.cancel()
                await asyncio.wait([connecting], timeout=_PAUSE_S)
        if connecting.cancelled() or connecting.exception():
            raise CommitLogError(
                f"none of the servers {', '.join(options.servers)} accepted a connection within "
                f"{options.timeout_s:g} s: {', '.join(sorted(reasons)) or 'no answer'}"
            )
        version = self.client.connected_server_version
        if (version.major, version.minor, version.patch) < _OLDEST_VERSION:
            expected = ".".join(map(str, _OLDEST_VERSION))
            raise CommitLogError(f"nats-server {version}: expected {expected} or newer")
        if options.require_sync:
            await self._refuse_lazy()

    async def _refuse_lazy(self) -> None:
        """Refuse servers that acknowledge first and sync later, which is their default."""
        addresses = self._options.monitoring
        deadline_s = time.monotonic() + self._options.timeout_s
        while True:
            answers = await asyncio.gather(*(asyncio.to_thread(_syncs, one) for one in addresses))
            if False in answers:
                raise CommitLogError(
                    f"the server at {addresses[answers.index(False)]} acknowledges before it "
                    "syncs; expected 'sync_interval: always' in its block 'jetstream'"
                )
            if answers.count(True) > self._options.replicas // 2:
                return
            if not addresses or time.monotonic() > deadline_s:
                raise CommitLogError(
                    f"log.options.monitoring: {answers.count(True)} of {len(addresses)} addresses "
                    "tell whether the servers sync before they acknowledge; expected a majority of "
                    "the servers. 'require_sync = false' does without"
                )
            await asyncio.sleep(_PAUSE_S)

    async def close(self) -> None:
        """Disconnect; a client that hangs is left alone."""
        closing = asyncio.ensure_future(self.client.close())
        await asyncio.wait([closing], timeout=_CLOSE_S)
        if not closing.cancel():
            await closing

    async def ask(self, what: str, work: Callable[[], Awaitable[T]]) -> T:
        """Do something that may be done twice, until a leader answers.

        Raises:
            CommitLogError: the servers refused, or did not answer in time.
            NotFoundError: there is no such thing.
        """
        deadline_s = time.monotonic() + self._options.timeout_s
        while True:
            try:
                return await work()
            except NotFoundError:
                raise
            except FAILURES as exc:
                is_final = isinstance(exc, BadRequestError) and exc.err_code not in _TRANSIENT
                if is_final or time.monotonic() > deadline_s:
                    raise CommitLogError(f"cannot {what}: {exc}") from exc
            await asyncio.sleep(_PAUSE_S)

    async def info(self, name: str, subjects: str | None = None) -> StreamInfo:
        """Return a stream's configuration and state, with the matching subjects in use."""
        return await self.ask(
            f"ask about the stream {name!r}", lambda: self.js.stream_info(name, subjects)
        )

    async def refuse_unknown(self, name: str, expected: StreamFormat) -> None:
        """Refuse a stream of another format, if there is one under this name."""
        with suppress(NotFoundError):
            await self._check_format(await self.info(name), expected)

    async def _check_format(self, info: StreamInfo, expected: StreamFormat) -> None:
        name, declared = str(info.config.name), declared_format(info.config)
        if declared not in (None, expected.name):
            raise unknown_format(f"the stream {name!r}", declared, expected.name)
        if declared or (expected is LOG and is_from_first_release(info.config)):
            return
        used = (await self.info(name, ">")).state.subjects or {}
        known = expected.subjects_of(name)
        if used and not any(fnmatchcase(one, pattern) for one in used for pattern in known):
            raise CommitLogError(
                f"the stream {name!r} belongs to another program: it has messages on "
                f"{min(used)!r}, and none of the format {expected.name!r}; it was left unchanged. "
                "Choose another name in log.options.stream"
            )

    async def open_stream(
        self,
        name: str,
        max_bytes: int,
        *,
        created: str = "",
        read: int = 0,
        format: StreamFormat = LOG,
    ) -> StreamInfo:
        """Find a stream, or make it.

        Args:
            name: of the stream.
            max_bytes: of a new one; -1 for no limit.
            created: when the stream was made that this node has data of, if there is one.
            read: sequence of the last message that this node has read there.
            format: of its messages.

        Raises:
            CommitLogError: it has another format, could lose messages, or the servers refused.
        """
        config = StreamConfig(
            name=name,
            subjects=[f"{name}.>"],
            num_replicas=self._options.replicas,
            max_bytes=max_bytes,
            discard=DiscardPolicy.NEW,  # the default drops the oldest messages of a full stream
            deny_delete=True,
            metadata={FORMAT_KEY: format.name},
        )

        async def find_or_make() -> StreamInfo:
            # `ask` tries again: servers that have just started may not have applied everything.
            try:
                info = await self.js.stream_info(name)
            except NotFoundError:
                if not created:
                    return await self.js.add_stream(config)
                raise NatsError(
                    f"it does not exist, but this node has data of it: {_LOST}"
                ) from None
            end = info.state.last_seq
            if end < read and created == str(info.created):
                raise NatsError(f"it ends at message {end}, but this node has read {read}: {_LOST}")
            return info

        info = await self.ask(f"open the stream {name!r}", find_or_make)
        await self._check_format(info, format)
        free = {"max_bytes", "duplicate_window", "metadata"}
        if is_from_first_release(info.config):
            free.add("allow_direct")
            is_fenced = declared_format(info.config) is not None
            config.subjects = format.subjects_of(name) if is_fenced else info.config.subjects
        observed = info.config.as_dict()
        wrong = [
            f"{field} is {observed.get(field)!r}, expected {value!r}"
            for field, value in config.as_dict().items()
            if field not in free and observed.get(field) != value
        ]
        if wrong:
            raise CommitLogError(f"the stream {name!r} cannot hold the log: {'; '.join(wrong)}")
        return info

    async def store(self, subject: str, data: bytes, *, after: int | None = None) -> int:
        """Store a message; it is sent again until the servers answer.

        Args:
            subject: of one of the streams.
            data: the message.
            after: sequence of the last message on the subject, 0 for none. If there is a later
                one, this one is not stored; so no copy of it can come in late. Without it, the
                message may be stored several times.

        Returns:
            The sequence of the last message on the subject.

        Raises:
            CommitLogError: the message was refused.
            InDoubtError: it may or may not be stored.
        """
        headers: dict[str, str] = {}
        if after is not None:
            headers[Header.EXPECTED_LAST_SUBJECT_SEQUENCE.value] = str(after)
        deadline_s = time.monotonic() + self._options.timeout_s
        is_in_doubt = False
        while True:
            try:
                ack = await self.js.publish(subject, data, timeout=_ATTEMPT_S, headers=headers)
                return ack.seq
            except NoStreamResponseError as exc:
                error: Exception = exc  # there is no leader: nobody has taken it
            except APIError as exc:
                error = exc
                if exc.err_code == _WRONG_LAST_SEQUENCE and after is not None:
                    last = int(str(exc.description).rpartition(" ")[2])
                    if last > after or not is_in_doubt:
                        return last
                    break  # it may have been stored and purged
                if exc.err_code in _FULL_OR_TOO_LARGE and not is_in_doubt:
                    raise CommitLogError(f"the servers refused a message: {exc}") from exc
                is_in_doubt = True
            except FAILURES as exc:
                error, is_in_doubt = exc, True
            if self.client.is_closed or time.monotonic() > deadline_s:
                break
            await asyncio.sleep(_PAUSE_S)
        if is_in_doubt:
            text = f"the servers did not report the outcome of a message ({error})"
            raise InDoubtError(f"{text}; it may be committed") from error
        raise CommitLogError(f"nothing was committed: no server leads {subject!r}") from error


def _tls(options: NatsLogOptions) -> ssl.SSLContext | None:
    if options.tls_ca is None and options.tls_cert is None:
        return None
    try:
        context = ssl.create_default_context(cafile=options.tls_ca)
        if options.tls_cert is not None:
            context.load_cert_chain(options.tls_cert, options.tls_key)
    except OSError as exc:
        files = f"{options.tls_ca}, {options.tls_cert}, {options.tls_key}"
        raise CommitLogError(f"log.options: the TLS files {files} cannot be used: {exc}") from exc
    return context


def _syncs(address: str) -> bool | None:
    """Return whether a server syncs before it acknowledges; None if it does not tell."""
    config = monitor(address, "/jsz").get("config")
    return bool(config.get("sync_always")) if isinstance(config, dict) else None


def monitor(address: str, path: str) -> dict[str, Any]:
    """Return the answer of a monitoring endpoint; empty if there is none."""
    connection = http.client.HTTPConnection(urlsplit(address).netloc, timeout=_ATTEMPT_S)
    try:
        connection.request("GET", path)
        return dict(json.load(connection.getresponse()))
    except (OSError, http.client.HTTPException, ValueError, TypeError):
        return {}
    finally:
        connection.close()

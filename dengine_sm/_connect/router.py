"""Takes each call to the node, wherever that runs now, and waits while there is none."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, TypeAlias, TypeVar

from dengine_sm._base.call_errors import as_wrong_call
from dengine_sm._base.codec import encode
from dengine_sm._base.loop_thread import too_late
from dengine_sm._base.retries import Backoff
from dengine_sm._connect.election import Action, Happened
from dengine_sm._connect.fingerprint import GivesWay
from dengine_sm._connect.host import Hosting
from dengine_sm._connect.metrics import LocalQueries
from dengine_sm.client import Client
from dengine_sm.client._client import (
    SERVICE,
    apply_result,
    query_encoded,
    send_keyed,
    sessions_of,
)
from dengine_sm.client._servers import NOTHING_DONE, ArgumentRefusedError
from dengine_sm.client.watch import watch_query
from dengine_sm.contract import ApplyResult
from dengine_sm.errors import ClientError, DEngineError, ProposalOutcomeUnknown
from dengine_sm.node import Node
from dengine_sm.node._session import PURGED_IN_FLIGHT, is_purged_key, until_deployed
from dengine_sm.server._calls import InvalidRequestError, run_query
from dengine_sm.server._server import refusal_for

T = TypeVar("T")
Decode: TypeAlias = Callable[[ApplyResult], object]
"""Converts a result to the caller's type; raises `TypeError` if the two are not compatible."""

_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.01, 0.2
FINISH_S = 5.0
_TEMPORARY = ("UNAVAILABLE", "DEADLINE_EXCEEDED", "FAILED_PRECONDITION")


class Router:
    """Sends calls from the background thread; every failure of a call is a `ClientError`.

    Args:
        client: reaches the servers, or the host's private socket; it is not open yet.
        hosting: None for servers.
    """

    def __init__(self, client: Client, hosting: Hosting | None) -> None:
        self.hosting = hosting
        self.client, self.sessions = client, sessions_of(client)
        self.timeout_s = client.servers.timeout_s
        self.local_queries = LocalQueries(client)
        self._reporting: asyncio.Task[None] | None = None
        self._calls = 0
        self._is_closing = False
        self._watches: set[Any] = set()
        self._hosting_task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Allow calls, and begin to compete for the directory."""
        self.client.servers.open()
        if self.hosting is not None:
            self._hosting_task = asyncio.create_task(self.hosting.run())
            self._reporting = asyncio.create_task(self.local_queries.run())

    def prepare_close(self) -> None:
        """Abandon the check of a deploy, unless a call waits for it."""
        if self.hosting is not None and not self._calls:
            self.hosting.end_preparation()

    async def close(self) -> None:
        """Let the calls finish that are under way, and hand the node over."""
        self._is_closing = True
        finishing = Backoff(_FIRST_PAUSE_S, timeout_s=FINISH_S)
        while self._calls and finishing.left_s() > 0:  # an event would cost every call
            await finishing.pause()
        try:
            for watch in [*self._watches]:  # otherwise the loop's end closes them in any order
                with suppress(RuntimeError):  # a caller waits in it, and is cancelled later
                    await watch.aclose()
            if self._reporting is not None:
                if self.hosting and self.hosting.own.host:  # the counts of its own node end here
                    await self.local_queries.report_last()
                self._reporting.cancel()
            await self.client.__aexit__()
        finally:
            if self.hosting is not None and self._hosting_task is not None:
                self.hosting.close()
                await self._hosting_task

    async def wait_ready(self) -> None:
        """Return when there is a node; starting one here may take longer than the timeout."""

        async def ask(node: Node | None) -> None:
            if self.hosting is None:
                await self.client.status()

        while True:
            try:
                return await self._retry(ask)
            except ClientError:
                if self._is_closing or not (self.hosting and self.hosting.is_starting):
                    raise

    async def probe(self, ask: Callable[[], Awaitable[T]], timeout_s: float) -> T:
        """Ask the node for a scrape or a health check, which cannot wait as long as a call."""
        try:
            async with asyncio.timeout(timeout_s):
                if self.hosting and self.hosting.other_host and not self.hosting.own.host:
                    with suppress(ClientError):  # the host serves while this process checks
                        return await ask()
                return await self._retry(lambda _: ask())
        except TimeoutError:
            raise too_late(timeout_s, False) from None

    def is_direct(self) -> bool:
        """Tell whether a command may use the command socket; any thread may ask."""
        hosting = self.hosting
        if hosting is None or not hosting.membership.has_commanded:
            return False
        has_host = hosting.own.host is not None or hosting.node is not None
        return has_host and hosting.own.code.gives_way != GivesWay.AWAITS_DEPLOY

    async def resend(self, send: Callable[[], Awaitable[ApplyResult]]) -> ApplyResult:
        """Return the result of a command that may have run, and that `send` can safely repeat."""
        return await self._retry(lambda _: send(), is_known=False)

    async def execute(
        self, fields: list[Any], key: str, suffix: bytes, is_task: bool
    ) -> ApplyResult:
        """Run a command once; wait within the timeout for a deploy that it needs.

        Args:
            fields: the call, ready for CBOR.
            key: the idempotency key, or empty.
            suffix: follows the encoded call, and carries the caller's decimal and trace contexts.
            is_task: whether a task makes the call. Its process still counts as one that reads.
        """
        hosting = self.hosting
        if hosting is not None and not is_task:
            hosting.note_command()

        async def send(node: Node | None) -> ApplyResult:
            call = [*fields, key] if key else [*fields]
            if node is not None:  # no connection can break, so it needs no session
                # A script runs the service's tasks while it hosts; their calls deploy no version.
                if (
                    is_task
                    and hosting
                    and hosting.report(Happened.DEPLOY_POSSIBLE) is not Action.DEPLOY
                ):
                    call[0] = min(call[0], node.machine_class.version)
                return await _submit(node, encode(call) + suffix)
            if hosting is not None and not is_task:
                report_call(hosting, Happened.OWN_CODE_NEEDED)
            if key:
                return await send_keyed(self.client, encode(call) + suffix)
            try:
                return await self.sessions.execute(lambda *once: encode([*call, *once]) + suffix)
            except ProposalOutcomeUnknown as exc:  # no session was opened, so nothing was sent
                raise ClientError(str(exc), code="DEADLINE_EXCEEDED") from exc

        return await until_deployed(
            partial(self._retry, send, may_repeat=bool(key)), self.timeout_s
        )

    async def query(
        self, query: bytes, decode: Decode, schema_error: Exception | None, spent_s: float = 0.0
    ) -> ApplyResult:
        """Have the node run a query; an earlier attempt has used `spent_s` of the timeout."""

        async def ask(node: Node | None) -> ApplyResult:
            if node is None:
                return await self._forward(
                    partial(query_encoded, self.client, query), query, decode, schema_error
                )
            try:
                return await run_query(node, query)
            except DEngineError as exc:
                raise as_from_server(exc, writes=False) from exc

        return await self._retry(ask, spent_s=spent_s)

    async def _forward(
        self,
        ask: Callable[[], Awaitable[ApplyResult]],
        query: bytes,
        decode: Decode,
        schema_error: Exception | None,
    ) -> ApplyResult:
        """Send a query to the host; take over only if this process's code could do better."""
        if (hosting := self.hosting) is None:
            return await ask()
        # The host serves older code. Newer code has to learn that it could not start.
        if schema_error and hosting.own.has_newer_code:
            raise schema_error
        report_call(hosting, Happened.QUERY_FORWARDED)
        hosting.forwards_queries = True
        hosting.report(Happened.HOST_ANSWERS)
        try:
            result = await ask()
        except ArgumentRefusedError:
            raise  # the service's rules apply to a script that only reads
        except ClientError as exc:
            if exc.code == "INVALID_ARGUMENT" and hosting.own.has_other_code:
                report_call(hosting, Happened.OWN_CODE_NEEDED)
            raise
        if hosting.own.has_newer_code and not _is_readable(result, decode):
            report_call(hosting, Happened.OWN_CODE_NEEDED)
        return result

    async def watch(
        self, query: bytes, decode: Decode, schema_error: Exception | None
    ) -> AsyncGenerator[ApplyResult]:
        """Yield the results of a query. Even the host uses the socket, to outlast a takeover."""
        results = None

        async def begin(_: Node | None) -> ApplyResult:
            nonlocal results
            results = watch_query(self.client.servers, query, apply_result)
            return await self._forward(results.__anext__, query, decode, schema_error)

        first = await self._retry(begin)
        assert results is not None
        self._watches.add(results)
        try:
            yield first
            async for result in results:
                yield result
            raise failure("the connection was closed", "CLOSED", is_known=True)
        finally:
            self._watches.discard(results)
            await results.aclose()

    async def _retry(
        self,
        attempt: Callable[[Node | None], Awaitable[T]],
        *,
        may_repeat: bool = True,
        is_known: bool = True,
        spent_s: float = 0.0,
    ) -> T:
        """Try until the timeout; `attempt` gets the node if this process hosts it."""
        backoff = Backoff(_FIRST_PAUSE_S, _LONGEST_PAUSE_S, timeout_s=self.timeout_s - spent_s)
        self._calls += 1
        try:
            while not self._is_closing:
                try:
                    result = await attempt(self._route(is_known))
                    if not is_known and isinstance(result, ApplyResult) and is_purged_key(result):
                        raise failure(PURGED_IN_FLIGHT, "UNKNOWN", is_known=False)
                    return result
                except ClientError as exc:
                    is_known = is_known and exc.outcome_known
                    if exc.code not in _TEMPORARY or not (is_known or may_repeat):
                        exc.outcome_known = is_known
                        raise as_wrong_call(exc) from exc.__cause__
                    if backoff.left_s() <= 0:
                        text = f"no result within {self.timeout_s:g} s: {exc}"
                        raise failure(text, exc.code, is_known=is_known) from exc
                changed = self.hosting.changed if self.hosting else None
                await backoff.pause(backoff.left_s(), changed)
            raise failure("the connection was closed", "CLOSED", is_known=is_known)
        finally:
            self._calls -= 1

    def _route(self, is_known: bool) -> Node | None:
        hosting = self.hosting
        if hosting is None or hosting.own.host is not None:
            return None
        if hosting.node is not None:
            return hosting.node
        if hosting.own.failure is not None and is_known:
            raise hosting.own.failure.with_traceback(None)
        raise ClientError(str(hosting.own.failure or hosting.obstacle), code="UNAVAILABLE")


def report_call(hosting: Hosting, event: Happened) -> None:
    """Report the event of a call; if this process now claims the node, make the call try again."""
    if hosting.report(event) is Action.REJOIN:
        raise ClientError("the host runs other code", code="UNAVAILABLE")


def _is_readable(result: ApplyResult, decode: Decode) -> bool:
    try:
        if result.succeeded:
            decode(result)
    except TypeError:
        return False
    return True


async def _submit(node: Node, command: bytes) -> ApplyResult:
    try:
        return await node.submit(command)
    except TypeError as exc:
        raise as_from_server(InvalidRequestError(str(exc)), writes=True) from exc
    except DEngineError as exc:
        raise as_from_server(exc, writes=True) from exc


def as_from_server(error: DEngineError, *, writes: bool) -> ClientError:
    """Return the error that another process would get."""
    status = refusal_for(SERVICE, error).status
    is_known = not writes or status in NOTHING_DONE
    return ClientError(str(error), code=status.name, outcome_known=is_known)


def failure(text: str, code: str, *, is_known: bool) -> ClientError:
    """Return the error of a call without a result; `is_known` says that it has not run."""
    doubt = "" if is_known else "; the command may or may not have run"
    return ClientError(text + doubt, code=code, outcome_known=is_known)

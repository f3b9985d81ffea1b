"""Routes the commands, queries and watches of a `Machine`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, TypeAlias

from dengine_sm._base.call_errors import lasting_like
from dengine_sm._base.codec import encode
from dengine_sm._connect.election import Action, Happened
from dengine_sm._connect.election_loop import ElectionLoop
from dengine_sm._connect.fingerprint import GivesWay
from dengine_sm._connect.router import Router, as_from_server, failure, report_call
from dengine_sm.application._hosted.connect.query_metrics import LocalQueries
from dengine_sm.client import Client
from dengine_sm.client._client import apply_result, query_encoded, send_keyed, sessions_of
from dengine_sm.client._servers import ArgumentRefusedError
from dengine_sm.client.watch import watch_query
from dengine_sm.contract import ApplyResult
from dengine_sm.errors import ClientError, DEngineError, ProposalOutcomeUnknown
from dengine_sm.node import Node
from dengine_sm.node._session import until_deployed
from dengine_sm.server._calls import InvalidRequestError
from dengine_sm.server._part import required_part

Decode: TypeAlias = Callable[[ApplyResult], object]
"""Converts a result to the caller's type; raises `TypeError` if the two are not compatible."""


class MachineRouter(Router):
    """A `Router` for the encoded calls of a `Machine`."""

    def __init__(self, client: Client, election: ElectionLoop | None) -> None:
        super().__init__(client, election)
        self.sessions, self.local_queries = sessions_of(client), LocalQueries(client)
        self._reporting: asyncio.Task[None] | None = None
        self._watches: set[Any] = set()

    def start(self) -> None:
        """Start as a `Router` does, and report the local queries from now on."""
        super().start()
        if self.hosting is not None:
            self._reporting = asyncio.create_task(self.local_queries.run())

    def prepare_close(self) -> None:
        """Abandon the check of a deploy, unless a call waits for it."""
        if self.hosting is not None and not self._calls:
            self.hosting.end_preparation()

    async def _disconnect(self) -> None:
        for watch in [*self._watches]:  # otherwise the loop's end closes them in any order
            with suppress(RuntimeError):  # a caller waits in it, and is cancelled later
                await watch.aclose()
        if self._reporting is not None:
            if self.hosting and self.hosting.own.host:  # the counts of its own node end here
                await self.local_queries.report_last()
            self._reporting.cancel()
        await super()._disconnect()

    async def scrape(self) -> str:
        """Return the node's metrics, which include this process's queries."""
        await self.local_queries.report()
        return await super().scrape()

    def is_direct(self) -> bool:
        """Tell whether a command may use the command socket; any thread may ask."""
        hosting = self.hosting
        if hosting is None or not hosting.membership.has_commanded:
            return False
        has_host = hosting.own.host is not None or hosting.node is not None
        return has_host and hosting.own.code.gives_way != GivesWay.AWAITS_DEPLOY

    async def resend(self, send: Callable[[], Awaitable[ApplyResult]]) -> ApplyResult:
        """Return the result of a command that may have run, and that `send` can safely repeat."""
        return await self.retry(lambda _: send(), is_known=False)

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
                raise lasting_like(exc, ClientError(str(exc), code="DEADLINE_EXCEEDED")) from exc

        return await until_deployed(partial(self.retry, send, may_repeat=bool(key)), self.timeout_s)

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
                return await required_part(node).run_query(node, query)
            except DEngineError as exc:
                raise as_from_server(exc, writes=False) from exc

        return await self.retry(ask, spent_s=spent_s)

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

        first = await self.retry(begin)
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

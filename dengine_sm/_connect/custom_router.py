"""Routes the commands and queries of a custom state machine, whose sessions the node keeps."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, cast

from dengine_sm._base.call_errors import lasting_like
from dengine_sm._base.loop_guard import cancel_all
from dengine_sm._connect.command_queue import Call, CommandQueue
from dengine_sm._connect.command_socket import CommandClient
from dengine_sm._connect.custom_socket import Outcomes, commit_here, send_envelopes
from dengine_sm._connect.election import Happened
from dengine_sm._connect.election_loop import ElectionLoop
from dengine_sm._connect.fingerprint import FORMAT, CodeFingerprint
from dengine_sm._connect.router import Router, as_from_server, failure, report_call
from dengine_sm._connect.start_failures import is_machines_own, not_deployed, other_version
from dengine_sm.client import Client
from dengine_sm.client._client import send_envelope
from dengine_sm.client.watch import wait_for_other
from dengine_sm.contract import ApplyResult
from dengine_sm.errors import (
    ClientError,
    DEngineError,
    ProposalOutcomeUnknown,
    QueryError,
    StorageFormatError,
)
from dengine_sm.node import Node
from dengine_sm.node._commands.session_request import opening_for, refusing_format
from dengine_sm.node._commands.session_table import Refusal
from dengine_sm.node._reads.reads import consistency_for
from dengine_sm.node._session import IS_CUSTOM


class CustomRouter(Router):
    """A `Router` for commands and queries that are bytes."""

    def __init__(
        self,
        client: Client,
        election: ElectionLoop | None,
        format: str,
        same_commands_as: tuple[str, ...],
    ) -> None:
        super().__init__(client, election)
        self._same_commands_as, hosting = same_commands_as, self.hosting
        self._format, self._opening = format, opening_for([format, *same_commands_as])
        self.queue = CommandQueue(hosting, self.timeout_s)
        self.asked_host: CodeFingerprint | None = None
        """The other process to which the election has last let a query go."""
        self._accepting_host: CodeFingerprint | None = None
        """The process with another version that has last given a status call a session."""
        self._has_own_log = hosting is not None and hosting.directory.has_own_log
        path = "" if hosting is None else str(hosting.directory.command_socket)
        self._socket = CommandClient(path, self.timeout_s)

    def start(self) -> None:
        """Start as a `Router` does, and send what the queue gets."""
        super().start()
        self._sending = asyncio.create_task(self.queue.run(self._send))

    async def close(self) -> None:
        """Close as a `Router` does, and fail the commands that are left."""
        self.queue.is_closing = True
        try:
            await super().close()
        finally:
            await cancel_all([self._sending])
            self._socket.close()

    def _has_calls(self) -> bool:
        return super()._has_calls() or not self.queue.is_idle

    async def status(self) -> dict[str, Any]:
        """Return the node's status; not ready if the node takes no command of this version."""
        status = await super().status()
        host = self.hosting.own.host if self.hosting else None
        is_other = host is not None and host.modules.get(FORMAT) != self._format
        if status["ready"] and is_other and host != self._accepting_host:
            try:
                try:
                    await self._open_sessions(self._route_commands(True), 1)
                except ClientError:  # the socket may still have led to the previous host
                    await self._open_sessions(self._route_commands(True), 1)
            except DEngineError as exc:
                return status | {"ready": False, "problem": str(exc)}
            self._accepting_host = host
        return status

    async def _send(self, calls: list[Call]) -> Outcomes:
        """Make one attempt at a batch; each one may find another host."""
        hosting, is_known = self.hosting, not calls[0].may_have_run
        if hosting is not None and not hosting.membership.has_commanded:
            hosting.note_command()
        node = self._route_commands(is_known)
        # A connection to this process's own log cannot break, so it needs no session.
        is_plain = node is not None and self._has_own_log and is_known
        while not is_plain and (lacking := [c for c in calls if not self.queue.lend_session(c)]):
            await self._open_sessions(node, len(lacking))
            node = self._route_commands(is_known)
        self.queue.confirm(calls)
        commands = [call.command if is_plain else call.envelope() for call in calls]
        return await self._commit(node, commands) if commands else []

    async def _open_sessions(self, node: Node | None, count: int) -> None:
        # `commit_here`, also that of 0.6.0, needs an envelope without a command among these.
        question = [IS_CUSTOM] if self.hosting else []
        outcomes = (await self._commit(node, question + [self._opening] * count))[-count:]
        for one in outcomes:
            if isinstance(one, Refusal):
                raise other_version(self._format, refusing_format(one))
            if isinstance(one, ApplyResult):
                self.queue.add_session(int.from_bytes(one.value or b"", "big"))
        if error := next((one for one in outcomes if isinstance(one, Exception)), None):
            if isinstance(error, ProposalOutcomeUnknown) or not getattr(
                error, "outcome_known", True
            ):
                unsent = ClientError(str(error), code="UNAVAILABLE")  # no command was sent
                raise lasting_like(error, unsent) from error
            raise error

    async def _commit(self, node: Node | None, commands: Sequence[bytes]) -> Outcomes:
        if node is not None:
            return await commit_here(node, commands)
        if self.hosting is not None:
            return await asyncio.to_thread(send_envelopes, self._socket, commands)
        sending = [send_envelope(self.client, one) for one in commands]
        return cast("Outcomes", await asyncio.gather(*sending, return_exceptions=True))

    def _route_commands(self, is_known: bool) -> Node | None:
        node = self._route(is_known)
        if self.hosting and (host := self.hosting.own.host) and not self.is_understood_by(host):
            raise not_deployed(self._format, host.modules[FORMAT])
        return node

    def is_understood_by(self, host: CodeFingerprint) -> bool:
        """Tell whether a host knows this version's commands; any thread may ask."""
        # Only a client follows an older version; any other takes over.
        is_older = self.hosting is not None and host.version < self.hosting.own.code.version
        return not is_older or host.modules[FORMAT] in self._same_commands_as

    async def query(self, query: bytes, spent_s: float, may_be_stale: bool) -> bytes:
        """Wait for a node, and have it answer a query that has used `spent_s` of its timeout."""
        consistency = consistency_for(may_be_stale)

        async def ask(node: Node | None) -> bytes:
            if node is None:
                if self.hosting is not None:
                    report_call(self.hosting, Happened.QUERY_FORWARDED)
                    self.hosting.report(Happened.HOST_ANSWERS)
                    self.asked_host = self.hosting.own.host
                return await self.client.query_bytes(query, consistency=consistency)
            try:
                return await node.query_bytes(query, consistency=consistency)
            except QueryError:
                raise
            except DEngineError as exc:
                raise as_from_server(exc, writes=False) from exc

        return await self.retry(ask, spent_s=spent_s)

    async def wait_for_change(self, query: bytes, answer: bytes) -> None:
        """Return when a query may have another answer, also in the primary worker."""
        try:
            # The next query waits for a node; one of 0.5.0 has no such stream.
            with suppress(ClientError):
                return await wait_for_other(self.client.servers, query, answer)
            await self.pause_watch()
        finally:
            if self._is_closing:  # also if that has cancelled the wait
                raise failure("the connection was closed", "CLOSED", is_known=True)

    def _route(self, is_known: bool) -> Node | None:
        election = self.election
        if election is not None and (error := election.failures.lasting_failure()) is not None:
            hosting = election.hosting
            # This code is too old for the data, and another process can take over.
            if isinstance(error, StorageFormatError) and hosting.membership.has_higher_version():
                raise ClientError(str(error), code="UNAVAILABLE")
            if is_machines_own(error):  # unwrapped, it would seem to come from this call
                raise ClientError(
                    f"the node cannot start, because {hosting.machine.cls.__name__} has raised "
                    f"{type(error).__name__}: {error}; start a worker with corrected code",
                    code="INTERNAL",
                    is_lasting=True,
                ) from error
            if not is_known:
                text = f"{type(error).__name__}: {error}"
                raise ClientError(text, code="UNAVAILABLE", is_lasting=True)
        return super()._route(is_known)

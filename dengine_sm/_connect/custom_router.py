"""Routes the commands and queries of a custom state machine, whose sessions the node keeps."""

from __future__ import annotations

import asyncio
from functools import partial

from dengine_sm._connect.command_socket import CommandClient
from dengine_sm._connect.custom_batches import BatchQueue, Results, send_envelopes
from dengine_sm._connect.election import Happened
from dengine_sm._connect.election_loop import ElectionLoop
from dengine_sm._connect.fingerprint import FORMAT
from dengine_sm._connect.router import Router, as_from_server, report_call
from dengine_sm._connect.start_failures import is_machines_own, not_deployed
from dengine_sm.client import Client
from dengine_sm.client._client import send_envelope
from dengine_sm.contract import ApplyResult
from dengine_sm.errors import (
    ClientError,
    CommitLogError,
    DEngineError,
    NotRunningError,
    ProposalOutcomeUnknown,
    QueryError,
    StorageFormatError,
    UnsupportedError,
)
from dengine_sm.log._envelopes import Envelope
from dengine_sm.node import Node
from dengine_sm.node._internal import core_of
from dengine_sm.node._session import NoRetryError, SessionPool


class CustomRouter(Router):
    """A `Router` for commands and queries that are bytes."""

    def __init__(
        self, client: Client, election: ElectionLoop | None, same_commands_as: tuple[str, ...]
    ) -> None:
        super().__init__(client, election)
        self._same_commands_as, hosting = same_commands_as, self.hosting
        self.sessions = SessionPool(self._propose, self.timeout_s, is_custom=True)
        self._has_own_log = hosting is not None and hosting.directory.has_own_log
        self._to_node, self._to_host = BatchQueue(self._submit_all), BatchQueue(self._forward_all)
        path = "" if hosting is None else str(hosting.directory.command_socket)
        self._socket = CommandClient(path, self.timeout_s)

    async def close(self) -> None:
        """Close as a `Router` does, and disconnect."""
        try:
            await super().close()
        finally:
            self._socket.close()

    async def execute_bytes(self, command: bytes) -> ApplyResult:
        """Commit a command once."""
        hosting = self.hosting
        if hosting is not None and not hosting.membership.has_commanded:
            hosting.note_command()
        return await self.retry(partial(self._send, command), may_repeat=False)

    async def _send(self, command: bytes, node: Node | None) -> ApplyResult:
        if node is not None and self._has_own_log:  # no connection can break: it needs no session
            try:
                return await self._to_node.submit(command)
            except DEngineError as exc:
                raise as_from_server(exc, writes=True) from exc
        try:
            return await self.sessions.execute(partial(Envelope.of, command=command))
        except ProposalOutcomeUnknown as exc:  # no session was opened, so nothing was sent
            raise ClientError(str(exc), code="DEADLINE_EXCEEDED") from exc

    async def _propose(self, envelope: bytes) -> ApplyResult:
        """Make one attempt for a session; each one may find another host."""
        if self.hosting is None:
            return await send_envelope(self.client, envelope)
        if (node := self._route(is_known=False)) is None:
            return await self._to_host.submit(envelope)
        try:
            return await core_of(node).propose_envelope(envelope)
        except (NotRunningError, CommitLogError, UnsupportedError) as exc:
            raise as_from_server(exc, writes=True) from exc

    # The host may have changed while a batch has waited, so these two look again.

    async def _submit_all(self, commands: list[bytes]) -> Results:
        if self.hosting is None or (node := self.hosting.node) is None:
            raise NotRunningError("the node has stopped")
        return await asyncio.gather(*map(node.submit, commands), return_exceptions=True)

    async def _forward_all(self, envelopes: list[bytes]) -> Results:
        self._route(is_known=False)
        # Only a process with `host=False` follows an older version; any other takes over.
        if self.hosting and (host := self.hosting.own.host):
            own = self.hosting.own.code
            if host.version < own.version and host.modules[FORMAT] not in self._same_commands_as:
                raise not_deployed(own.modules[FORMAT], host.modules[FORMAT])
        return await asyncio.to_thread(send_envelopes, self._socket, envelopes)

    async def query_bytes(self, query: bytes) -> bytes:
        """Have the node answer a query."""

        async def ask(node: Node | None) -> bytes:
            if node is None:
                if self.hosting is not None:
                    report_call(self.hosting, Happened.QUERY_FORWARDED)
                    self.hosting.report(Happened.HOST_ANSWERS)
                return await self.client.query_bytes(query)
            try:
                return await node.query_bytes(query)
            except QueryError:
                raise
            except DEngineError as exc:
                raise as_from_server(exc, writes=False) from exc

        return await self.retry(ask)

    def _route(self, is_known: bool) -> Node | None:
        election = self.election
        if election is not None and (error := election.failures.lasting_failure()) is not None:
            hosting = election.hosting
            # This code is too old for the data, and another process can take over.
            if isinstance(error, StorageFormatError) and hosting.membership.has_higher_version():
                raise ClientError(str(error), code="UNAVAILABLE")
            if is_machines_own(error):  # unwrapped, it would seem to come from this call
                raise NoRetryError(
                    f"the node cannot start, because {hosting.machine.cls.__name__} has raised "
                    f"{type(error).__name__}: {error}; start a worker with corrected code",
                    code="INTERNAL",
                ) from error
            if not is_known:
                raise NoRetryError(f"{type(error).__name__}: {error}", code="UNAVAILABLE")
        return super()._route(is_known)

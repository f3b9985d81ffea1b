"""The primary worker's end of the command socket, for the commands and queries of a `Machine`."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

from dengine_sm._base.codec import decode
from dengine_sm._connect.application.query_thread import QueryThread
from dengine_sm._connect.application.sender import MachineSender, Pending
from dengine_sm._connect.calls.command_socket import (
    QUERY_BIT,
    SIZE,
    Answer,
    CommandServer,
    framed,
    query_answer,
)
from dengine_sm.contract import ApplyResult
from dengine_sm.node import Node
from dengine_sm.node._internal import core_of
from dengine_sm.server._application.encoded_query import run_query


class CallServer(CommandServer):
    """Runs the commands and queries that another worker sends to a `Machine` on one connection."""

    def __init__(self, node: Node, transports: set[asyncio.Transport]) -> None:
        super().__init__(node, transports)
        self._query: asyncio.Task[None] | None = None
        self._thread: QueryThread | None = None
        self._has_commands = False
        self._pending = Pending()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        if self._query is not None:  # its caller has given up
            self._query.cancel()
        # The commands still run. Cancelling their futures keeps asyncio from logging unread errors.
        while self._pending:
            self._pending.pop().cancel()
        if self._thread is not None:
            self._thread.hang_up()

    def _ask(self, query: bytes, may_be_stale: bool) -> None:
        self._query = asyncio.create_task(self._run_query(query))

    async def _run_query(self, query: bytes) -> None:
        result = None
        try:
            with suppress(Exception):
                result = await run_query(self._node, query)
        finally:
            self._query = None
            self._write(*_answer_for(result))

        # A thread takes over only a connection without commands, because a command would have to
        # wait for that thread to hand the connection back to the event loop.
        if result is not None and not self._has_commands and core_of(self._node).reads.is_current():
            self._thread = QueryThread(self._transport, self._answer_here, self.data_received)
            self._thread.start()

    def _answer_here(self, data: bytes) -> bytes | None:
        """Return the encoded answer to a request, in the connection's `QueryThread`.

        Return None, which leaves the request to the event loop, if `data` is not one whole query or
        if the query would have to wait for the node.
        """
        query = data[SIZE.size :]
        reads = core_of(self._node).reads
        if data[: SIZE.size] != SIZE.pack(len(query) | QUERY_BIT) or not reads.is_current():
            return None

        def read(can: Any) -> Any:
            return can.machine.answer_query(query)

        result = None
        with suppress(Exception):
            result = reads.query_here(read)
        return framed(*_answer_for(result))

    def _run(self, command: bytes) -> None:
        self._has_commands = True
        batch = decode(command.removeprefix(MachineSender.socket_prefix))
        self._pending.submit(self._node, batch)
        if self._pending:
            self._pending[0].add_done_callback(self._answer)
        else:  # the batch is empty: a worker asks for outstanding outcomes, but on a new connection
            self._answer()

    def _answer(self, _: object = None) -> None:
        self.write_outcomes(self._pending.take_ended())


def _answer_for(result: ApplyResult | None) -> tuple[Answer, bytes | None]:
    if result is None:
        return Answer.NOT_RUN, None
    return query_answer(result.value, succeeded=result.succeeded)

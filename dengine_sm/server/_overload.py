"""Holds back or sheds, during an overload, the commands and queries that come with a deadline.

Such a request passes a `Gate`, which makes surplus requests wait in an overload; see
`_base/concurrency/overload/gate.py`. A request that is marked as spared skips the gate. A shed
request has not reached the node. Its status is RESOURCE_EXHAUSTED, from which clients know
that nothing was committed, and after which they try no other server.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial
from operator import countOf
from typing import Any
from weakref import WeakKeyDictionary

from dengine_sm._base.concurrency.overload.gate import Gate, Ticket
from dengine_sm._base.concurrency.overload.shed import (
    LIMIT,
    OVERLOADED,
    SPARED_HEADER,
    warn_of_shedding,
    was_shed,
)
from dengine_sm._base.concurrency.threads import awaited
from dengine_sm._rpc import Call, Later, RpcError, Status
from dengine_sm.errors import ClientError
from dengine_sm.kv import OpenSession, encode_command
from dengine_sm.log.contract import MAX_BATCH_COMMANDS
from dengine_sm.node import Node

SHEDDABLE = {
    *("ApplyCommands", "ApplyInSession", "ApplyInSessions", "OpenSessions"),
    *("CallMachine", "Query", "Get", "Scan"),
    *("HandleClientWrite", "HandleClientRead", "HandleClientScan"),
}
"""The methods whose requests may be shed.

The server's other methods are never shed, because operators need them. Neither are etcd's methods,
because locks need them.
"""
_OPEN_SESSION = encode_command(OpenSession())

shed_calls: WeakKeyDictionary[Node, int] = WeakKeyDictionary()
"""For each node, the number of calls that its servers and its workers have shed."""


def count_shed(node: Node, count: int) -> None:
    """Add shed calls to the metrics of a node."""
    shed_calls[node] = shed_calls.get(node, 0) + count


class GatedMethod:
    """Calls the function `run` of a gRPC method for the requests that a gate lets pass.

    Only requests with similar time limits share a gate. So the timeouts of an impatient client do
    not hold back the requests of a patient client.
    """

    def __init__(self, node: Node, name: str, run: Callable[[Any], Any]) -> None:
        self._node = node
        self._run = run
        self._name = name
        self._gates: defaultdict[int, Gate] = defaultdict(
            lambda: Gate(self._note_shed, lambda: node.outage)
        )

    def __call__(self, request: Any, call: Call) -> Any:
        """Return what `run` returns for a request, or an awaitable of that."""
        if (limit_s := call.time_left()) is None or SPARED_HEADER in call.headers:
            return self._run(request)

        gate = self._gates[round(math.log2(limit_s + 0.001))]
        if gate.overload is not None:
            return self._run_later(gate, request, limit_s)

        response = self._run(request)
        if type(response) is bytes:
            return response

        ticket = Ticket(gate, limit_s, *self._count(request))
        if type(response) is Later:
            response.future.add_done_callback(partial(_leave, gate, gate.count(ticket)))
            return response

        return _counted(response, gate, ticket)

    def _count(self, request: Any) -> tuple[int, int]:
        """Return the number of calls in a request, and how many of them only open a session.

        The gate leaves the second kind out when it measures the node's speed. Clients open many
        sessions when an overload begins, and those cheap calls would make the node look fast.
        """
        if self._name == "ApplyCommands":
            return max(1, len(request.commands)), countOf(request.commands, _OPEN_SESSION)
        if self._name == "ApplyInSessions":
            return max(1, len(request.envelopes)), 0
        if self._name == "OpenSessions":
            count = min(max(1, request.count), MAX_BATCH_COMMANDS)
            return count, count
        return 1, int(self._name == "ApplyInSession" and not request.session_id)

    async def _run_later(self, gate: Gate, request: Any, limit_s: float) -> Any:
        has_begun = False

        def begin() -> Awaitable[Any]:
            nonlocal has_begun
            has_begun = True
            return awaited(self._run(request))

        try:
            return await gate.run_async(begin, limit_s, *self._count(request))
        except ClientError as exc:
            if was_shed(exc) and not has_begun:
                raise RpcError(Status.RESOURCE_EXHAUSTED, OVERLOADED) from None
            if exc.code == "DEADLINE_EXCEEDED":
                raise RpcError(Status.DEADLINE_EXCEEDED, "the call's time is over") from None
            raise

    def _note_shed(self, count: int) -> None:
        count_shed(self._node, count)
        warn_of_shedding("dengine_sm.server", "the server")


async def _counted(response: Awaitable[Any], gate: Gate, ticket: Ticket) -> Any:
    """Await the response to a request, and have the gate count the request as running meanwhile.

    This is for a request that has begun while there was no overload. It runs in the request's task.
    """
    LIMIT.set(gate.count(ticket))
    try:
        result = await response
    except (Exception, asyncio.CancelledError) as exc:
        gate.leave(ticket, exc)
        raise
    gate.leave(ticket, None)
    return result


def _leave(gate: Gate, ticket: Ticket, done: asyncio.Future[Any]) -> None:
    gate.leave(ticket, asyncio.CancelledError() if done.cancelled() else done.exception())

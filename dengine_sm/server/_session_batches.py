"""Opens many sessions of a custom state machine, or commits many commands in them, in one call."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from dengine_sm._rpc.api import node_pb2 as node_pb
from dengine_sm.contract import ApplyResult, Outcome
from dengine_sm.errors import CommitLogError, NotRunningError
from dengine_sm.log._envelopes import Envelope
from dengine_sm.log.contract import MAX_BATCH_COMMANDS
from dengine_sm.node import Node
from dengine_sm.node._commands.proposer import all_or_unknown
from dengine_sm.node._commands.result_limit import sendable
from dengine_sm.node._internal import core_of
from dengine_sm.node._state.session_table import RESULT_LOST, Refusal
from dengine_sm.server._key_value.errors import InvalidRequestError
from dengine_sm.server._results import command_result

_EMPTY_ENVELOPE_BYTES = len(Envelope.of(0, 0))
_MOST_RESULTS_BYTES = 192 << 20
"""The limit on the results of one response. It is below the 256 MiB that a `Client` accepts."""


async def open_sessions(
    node: Node, request: node_pb.OpenSessionsRequest, new_id: Callable[[], int] = lambda: 0
) -> node_pb.SessionResults:
    """Open sessions with the ids that `new_id` returns; for 0, the node chooses the id."""
    _require_count(request.count)

    core = core_of(node)
    core.require_sessions()
    opening = Envelope.of(0, 0, request.command)
    proposals = [
        asyncio.create_task(core.propose_envelope(opening, new_id=new_id()))
        for _ in range(request.count)
    ]
    return _response_with(await all_or_unknown(proposals))


def envelopes_of(request: node_pb.ApplyInSessionsRequest) -> list[Envelope]:
    """Return a request's envelopes; refuse the request unless each has a session and a sequence.

    In the log, an envelope without one of them would open a session, or erase all kept results.
    """
    _require_count(len(request.envelopes))

    envelopes = [*map(Envelope, request.envelopes)]
    for number, envelope in enumerate(envelopes, 1):
        if len(envelope) < _EMPTY_ENVELOPE_BYTES or 0 in envelope.unwrap()[:2]:
            raise InvalidRequestError(
                f"envelope {number} lacks a session id or a sequence, expected both above 0"
            )
    return envelopes


async def apply_in_sessions(node: Node, envelopes: Sequence[Envelope]) -> node_pb.SessionResults:
    """Commit envelopes in order; none is committed after one that has failed."""
    core = core_of(node)
    core.require_sessions()
    core.entrance()  # this raises until the node takes commands
    core.proposer.require_fitting(envelopes)

    appends = [future for _, future in core.proposer.submit_many(envelopes)]
    await asyncio.gather(*appends, return_exceptions=True)

    # An error for the whole request would put the refused commands in doubt, and the committed
    # ones too. So the response ends before the refused commands.
    while len(appends) > 1 and _is_refused(appends[-1]):
        appends.pop()

    parts = await all_or_unknown(appends)
    return _response_with([result for part in parts for result in part])


def _is_refused(append: asyncio.Future[Sequence[ApplyResult]]) -> bool:
    return isinstance(append.exception(), NotRunningError | CommitLogError)


def _require_count(count: int) -> None:
    if not 0 < count <= MAX_BATCH_COMMANDS:
        raise InvalidRequestError(
            f"the request is for {count} sessions, expected 1 to {MAX_BATCH_COMMANDS}"
        )


def _response_with(results: Sequence[ApplyResult]) -> node_pb.SessionResults:
    response = node_pb.SessionResults()
    room_bytes = _MOST_RESULTS_BYTES
    for position, result in enumerate(map(sendable, results)):
        size_bytes = len(result.value or b"")
        if size_bytes > room_bytes:
            result = Refusal(result.index, Outcome.REJECTED, RESULT_LOST)
        else:
            room_bytes -= size_bytes

        response.results.append(command_result(result))
        if isinstance(result, Refusal):
            response.refusals.append(position)

    return response

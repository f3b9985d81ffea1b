"""The call for the sessions that a node keeps for a custom state machine."""

from __future__ import annotations

from dengine_sm.api import node_pb2 as node_pb
from dengine_sm.etcd._space import Space
from dengine_sm.log._envelopes import Envelope
from dengine_sm.node import Node
from dengine_sm.node._internal import core_of
from dengine_sm.node._session_table import Refusal


async def apply_in_session(
    node: Node, space: Space, request: node_pb.ApplyInSessionRequest
) -> node_pb.ApplyInSessionResponse:
    """Answer `ApplyInSession`."""
    if space.is_limited and request.command:
        space.admit(len(request.command))
    envelope = Envelope.of(request.session_id, request.sequence, request.command)
    result = await core_of(node).propose_envelope(envelope)
    outcome = node_pb.OUTCOME_APPLIED if result.succeeded else node_pb.OUTCOME_REJECTED
    return node_pb.ApplyInSessionResponse(
        result=node_pb.CommandResult(index=result.index, outcome=outcome, value=result.value),
        is_refusal=isinstance(result, Refusal),
    )

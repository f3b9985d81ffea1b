"""Turns the result of a command into the message that the server's calls answer with."""

from __future__ import annotations

from dengine_sm._rpc.api import field_head
from dengine_sm._rpc.api import node_pb2 as node_pb
from dengine_sm.contract import ApplyResult


def command_result(result: ApplyResult) -> node_pb.CommandResult:
    """Return the result of a command as a message."""
    outcome = node_pb.OUTCOME_APPLIED if result.succeeded else node_pb.OUTCOME_REJECTED
    return node_pb.CommandResult(index=result.index, outcome=outcome, value=result.value)


def encode_sole_result(result: ApplyResult) -> bytes:
    """Encode an `ApplyCommandsResponse` with one result, which has a value.

    This copies the value once, where protobuf would copy it four times.
    """
    assert result.value is not None
    head = command_result(ApplyResult(result.index, result.outcome)).SerializeToString()
    head += field_head(3, len(result.value))
    return field_head(1, len(head) + len(result.value)) + head + result.value

"""Turns the result of a command into the message that the server's calls answer with."""

from __future__ import annotations

from dengine_sm._rpc.api import node_pb2 as node_pb
from dengine_sm.contract import ApplyResult


def command_result(result: ApplyResult) -> node_pb.CommandResult:
    """Return the result of a command as a message."""
    outcome = node_pb.OUTCOME_APPLIED if result.succeeded else node_pb.OUTCOME_REJECTED
    return node_pb.CommandResult(index=result.index, outcome=outcome, value=result.value)

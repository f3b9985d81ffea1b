"""Runs an encoded query on a node, for `connect` and for the server."""

from __future__ import annotations

from dengine_sm._base.watched_rows import ReadSet
from dengine_sm.contract import ApplyResult
from dengine_sm.node import Node
from dengine_sm.node._internal import read_machine
from dengine_sm.server._key_value.errors import InvalidRequestError


async def run_query(node: Node, query: bytes, read: ReadSet | None = None) -> ApplyResult:
    """Run an encoded query; return what it returned or raised, encoded as for a command."""
    node.machine_class  # noqa: B018 - raises at once unless the node runs
    try:
        result: ApplyResult = await read_machine(
            node, lambda application: application.answer_query(query, read)
        )
    except TypeError as exc:
        raise InvalidRequestError(str(exc)) from exc
    return result

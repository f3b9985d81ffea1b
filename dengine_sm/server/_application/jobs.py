"""The calls for operators on tasks and timers; they need the role `root`."""

from __future__ import annotations

import json

from dengine_sm._rpc import RpcError, Status
from dengine_sm._rpc.api import node_pb2 as node_pb
from dengine_sm.application import Application, Rejected
from dengine_sm.application._tasks import admin
from dengine_sm.node import Node
from dengine_sm.node._internal import core_of, read_machine


async def list_jobs(node: Node, request: node_pb.ListJobsRequest) -> node_pb.ListJobsResponse:
    """Return a page of tasks or timers."""
    _require(request.kind, admin.KINDS)

    def read(application: Application) -> node_pb.ListJobsResponse:
        with application.state.reading() as scope:
            items, cursor = admin.page(scope, request.kind, request.after)
        return node_pb.ListJobsResponse(items_json=map(json.dumps, items), cursor=cursor)

    try:
        return await read_machine(node, read)
    except Rejected as exc:
        raise RpcError(Status.INVALID_ARGUMENT, str(exc)) from exc


async def change_jobs(node: Node, request: node_pb.ChangeJobsRequest) -> None:
    """Retry or cancel tasks or timers."""
    _require(request.kind, admin.KINDS)
    _require(request.action, admin.ACTIONS)
    result = await core_of(node).commit_own(admin.order(request.kind, request.action, request.ids))
    if not result.succeeded:
        raise RpcError(Status.INVALID_ARGUMENT, (result.value or b"").decode()[:2000])


def _require(word: str, known: tuple[str, ...]) -> None:
    if word not in known:
        text = f"expected {' or '.join(known)}, observed {word!r:.80}"
        raise RpcError(Status.INVALID_ARGUMENT, text)

"""Sends a stretch of a node's history."""

from __future__ import annotations

from collections.abc import Generator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from dengine_sm._admin.past import stretch_of
from dengine_sm._admin.past_sent import pieces_of
from dengine_sm._admin.past_shared import configured_source
from dengine_sm._base.moments import Moment
from dengine_sm._base.threads import Worker
from dengine_sm.api import node_pb2 as node_pb
from dengine_sm.errors import ConfigError
from dengine_sm.node import Node
from dengine_sm.rpc import RpcError, Status


async def send_history(node: Node, call: Any) -> None:
    """Answer `ReadHistory`."""
    request: node_pb.ReadHistoryRequest = await anext(call)
    since, until = (
        _moment(getattr(request, name)) if request.HasField(name) else None
        for name in ("since", "until")
    )
    pieces, worker = _pieces(node, since, until), Worker("dengine-sm-history")
    try:
        while piece := await worker.run(lambda: next(pieces, b"")):
            await call.send(node_pb.BackupPiece(data=piece))
    except ConfigError as exc:
        raise RpcError(Status.INVALID_ARGUMENT, str(exc)) from exc
    finally:
        try:
            await worker.run(pieces.close)
        finally:
            worker.close()


def _moment(sent: node_pb.Moment) -> Moment:
    return Moment(None, sent.time_ms) if sent.HasField("time_ms") else Moment(sent.index)


def _pieces(node: Node, since: Moment | None, until: Moment | None) -> Generator[bytes]:
    with (
        TemporaryDirectory(prefix="dengine-sm-") as scratch,
        configured_source(node.config, Path(scratch)) as source,
    ):
        yield from pieces_of(stretch_of(source, since, until))

"""The status that users see, whether a server has sent it or a tool has read it from the data."""

import json
from typing import Any

from dengine_sm._rpc.api import node_pb2 as node_pb


def status_of(response: node_pb.StatusResponse) -> dict[str, Any]:
    """Return the result of `Client.status` for a response; most absent fields become None."""
    newest = response.snapshot.last_included

    return {
        "name": response.name,
        "backend": response.backend,
        "running": response.running,
        "ready": response.ready,
        "problem": response.problem or None,
        "last_applied": _log_id(response.last_applied),
        "commit_index": response.commit_index,
        "first_index": response.first_index,
        "last_log_id": _log_id(response.last_log_id),
        "entries": response.entries if response.HasField("entries") else None,
        "in_flight": response.in_flight,
        "state_bytes": response.state_bytes,
        "snapshot": _log_id(newest) if newest.index else None,
        "history": _history(response.history) if response.HasField("history") else None,
        "failure": response.failure or None,
        "replay_difference": response.replay_difference or None,
        "snapshot_problem": response.snapshot_problem or None,
        "plugins": json.loads(response.plugins_json or "null"),
        "backup": json.loads(response.backup_json or "null"),
        "shared_log": json.loads(response.shared_log_json or "null"),
        "machine": json.loads(response.machine_json or "null"),
    }


def _log_id(log_id: node_pb.LogId) -> dict[str, int]:
    return {"term": log_id.term, "index": log_id.index}


def _history(start: node_pb.Moment) -> dict[str, Any]:
    from dengine_sm._base.text.points_in_time import shown  # slow to import, and rarely needed

    return {"position": start.index, "since": shown(start.time_ms) if start.time_ms else None}

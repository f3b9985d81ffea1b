"""What a node reports of itself."""

from __future__ import annotations

import attrs

from dengine_sm._compat.names import old_members
from dengine_sm.contract import LogId, SnapshotMetadata
from dengine_sm.durations import Durations


class _Counted:
    """Holds the function behind the deprecated `NodeStatus.entries`; counting can be slow."""

    __slots__ = ("_count",)


@attrs.frozen
class NodeStatus(_Counted):
    """What a node knows of itself."""

    name: str
    backend: str
    """Name of the backend, or of the machine's class."""
    running: bool
    last_applied: LogId
    commit_index: int
    first_index: int
    """Oldest entry that the log keeps."""
    snapshot: SnapshotMetadata | None
    """The newest snapshot."""
    failure: str | None
    """Why the node stopped, if it failed."""
    last_log_id: LogId = attrs.field(default=LogId.ZERO, eq=False)
    """Newest entry of the log."""
    in_flight: int = attrs.field(default=0, eq=False)
    """Commands without a result yet."""


@attrs.frozen
class NodeStatistics:
    """What a node has counted since it was started."""

    commands: Durations
    """From a proposal to its result."""
    syncs: Durations | None
    """Of the log's files; None for a log without files."""
    pending: int
    """Commands without a result yet."""
    failed: int
    """Commands that ended with an error."""
    replay_bytes: int
    """Size of the log after the newest snapshot."""
    snapshot_bytes: int
    free_bytes: int
    """Room on the disk of the data directory."""
    snapshot_time: float
    """When the newest snapshot was taken, in seconds since 1970; 0 if there is none."""


old_members(NodeStatus, {"entries": (property(lambda one: one._count()), "use Node.count")})

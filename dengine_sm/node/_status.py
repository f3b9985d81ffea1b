"""What a node reports of itself."""

from __future__ import annotations

import attrs

from dengine_sm._base.histogram import Durations
from dengine_sm.contract import LogId, SnapshotMetadata
from dengine_sm.errors import DEngineError


class CutOffError(DEngineError):
    """The node cannot reach its shared log. Commands that were under way may be committed."""

    def __init__(self, outage: str) -> None:
        super().__init__(outage)
        self.outage = outage
        """As `Node.outage`."""

    def __str__(self) -> str:
        return f"this node is cut off from the log: {self.outage}"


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
    outage: str = attrs.field(default="", eq=False)
    """As `Node.outage`."""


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

"""Decides whether a snapshot is due, and why. `why_due` changes nothing and does no I/O.

A custom machine's commands may be short and yet slow, so a snapshot is also due by the time that
a replay would take.

The node of a custom machine also takes a snapshot at a clean stop, because the next code may be
edited, and its replay could change what was acknowledged. The node leaves that snapshot to other
processes with its format only in these cases:

- Workers with the same code wait for its directory. The last of them decides anew.
- Its start has replayed commands that no published snapshot covers. Its own code may be the edited
  one, and a withdrawn canary must not make its replay permanent.
- It is a script, which would otherwise publish the whole state at each run: it is not declared as
  the service, has joined running hosts within the last minute, and would save only its own
  commands.

Once hosts have answered differently, the newest snapshot may be a wrong one. So such a host leaves
nothing to a worker, which would load that snapshot, and the last host to stop always publishes its
state.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple

STEPS = 3
"""Taking and testing a snapshot has this many steps: a `save`, a `load` and another `save`."""
_PER_AGE = 4
"""The least number of snapshots during the time for which history is retained. Old history is
deleted only after a snapshot.
"""
_REPLAY_S = 5.0
"""A slow replay makes a snapshot due only if the replay would take longer than this."""
_WORK_PER_COST = 4
"""A slow replay makes a snapshot due only if the replay would take this many times as long as
taking and testing a snapshot.
"""
_HANDOVER_REPLAY_S = 1.0
"""No snapshot is due before a change of the primary worker if the next one's replay takes less than
this time, or less than a `save`.
"""
_SCRIPT_S = 60.0
"""A node that has run for longer than this does not count as a script, which may leave the snapshot
of its stop to other hosts.
"""


class Reason(Enum):
    """Why a snapshot is due."""

    REQUIRED = auto()
    """A change of version needs a snapshot, and no snapshot reaches that change yet."""
    SPACE = auto()
    """The log's store is full, or the records since the last snapshot take a third of its room."""
    LOST = auto()
    """Snapshots were lost, so no snapshot reaches the log's first entry, and the state could not be
    rebuilt.
    """
    LOG_GROWTH = auto()
    """The log since the last snapshot is larger than that snapshot, and than `min_log_bytes`."""
    AGE = auto()
    """The last snapshot is older than a quarter of the retained time."""
    SLOW_REPLAY = auto()
    """A start would take too long to replay the commands since the last snapshot."""
    OVERDUE = auto()
    """The node stops, and has not taken a snapshot that was due at its start or was deleted."""
    STOP = auto()
    """The node of a custom machine stops with commands that no published snapshot covers."""
    STOP_UNLESS_HOST_LIVES = auto()
    """The node of a custom machine stops with commands that no published snapshot covers, but
    leaves the snapshot to another host if that host answers.
    """
    DIFFERING_ANSWERS = auto()
    """The last host stops after hosts have answered differently, so the snapshot may be wrong."""


class Serving(NamedTuple):
    """The facts from which `why_due` decides while a node serves.

    In the fields, "the last snapshot" leaves out interim snapshots, which only shorten a replay.
    """

    snapshot_index: int
    """The log index of the newest snapshot, even if that only shortens a replay; 0 without one."""
    snapshot_bytes: int
    required_index: int
    """The log index that a snapshot has to reach, because the version has changed there."""
    is_shared: bool
    first_index: int
    """The log index of the oldest entry that the log keeps."""
    log_bytes: int
    """The size of the log since the last snapshot."""
    min_log_bytes: int
    store_share: float
    """The part of its store's limit that all records of a shared log take since the last snapshot,
    including the records with checksums of answers.
    """
    max_bytes: float
    """The most bytes that the log can hold."""
    is_store_full: bool
    """Whether a shared log's store refuses records, and a snapshot would let it delete some."""
    age_s: float
    """The age of the last snapshot; 0 if no entry follows the newest snapshot."""
    max_age_s: float
    """For how long history is retained; 0 if the retention has no limit of time."""
    replay_s: float
    """The time that a start after a kill would spend on commands."""
    cost_s: float
    """The time that taking and testing a snapshot needs."""


class Handover(NamedTuple):
    """The facts from which `why_due` decides before another worker takes the node over.

    They are the time that a replay would take, and the time of taking and testing a snapshot.
    """

    replay_s: float
    cost_s: float


class Stopping(NamedTuple):
    """The facts about a node of any machine that stops cleanly."""

    is_overdue: bool
    """Whether a snapshot was due at the start, or was deleted, and none was taken since."""
    is_rebuilding: bool


class Leaving(NamedTuple):
    """The facts about the node of a custom machine that stops, and accepts no more commands."""

    applied_index: int
    saved_index: int
    """The log index of the newest snapshot that any node of the log can install."""
    replayed_index: int
    """The log index up to which this node's start has replayed commands."""
    received_index: int
    """The log index of the last command that this run of the node has not proposed itself."""
    hosts: Sequence[bool]
    """For each host that keeps serving, whether it has the format of this node."""
    workers: Sequence[bool]
    """For each worker that may load this node's state next, whether it has the same code."""
    has_joined: bool
    """Whether this node may be a script that has joined a running cluster: it is not declared as
    the service, and a host that keeps serving was live before it started.
    """
    run_s: float
    """The time since this node has started."""
    answers_differ: bool


def why_due(facts: Serving | Handover | Stopping | Leaving) -> Reason | None:
    """Return why a snapshot is due; None if no snapshot is due."""
    match facts:
        case Serving():
            if facts.snapshot_index < facts.required_index:
                return Reason.REQUIRED
            is_large = facts.store_share > 1 / 3 or facts.log_bytes > facts.max_bytes / 3
            if is_large or facts.is_store_full:
                return Reason.SPACE
            if facts.snapshot_index + 1 < facts.first_index and not facts.is_shared:
                return Reason.LOST
            # The cost of snapshots stays in proportion to what is written.
            if facts.log_bytes > max(facts.min_log_bytes, facts.snapshot_bytes):
                return Reason.LOG_GROWTH
            if facts.max_age_s and facts.age_s > facts.max_age_s / _PER_AGE:
                return Reason.AGE
            if facts.replay_s > max(_REPLAY_S, _WORK_PER_COST * facts.cost_s):
                return Reason.SLOW_REPLAY
        case Handover() if facts.replay_s > max(_HANDOVER_REPLAY_S, facts.cost_s / STEPS):
            return Reason.SLOW_REPLAY
        case Stopping() if facts.is_overdue and not facts.is_rebuilding:
            return Reason.OVERDUE
        case Leaving() if facts.applied_index <= facts.saved_index:
            return Reason.DIFFERING_ANSWERS if facts.answers_differ and not facts.hosts else None
        case Leaving() if not all([*facts.hosts, *facts.workers]):
            return Reason.STOP
        case Leaving() if not facts.workers:
            is_brief = facts.has_joined and facts.run_s < _SCRIPT_S
            is_script = is_brief and facts.received_index <= facts.saved_index
            may_leave = facts.hosts and (is_script or facts.saved_index < facts.replayed_index)
            return Reason.STOP_UNLESS_HOST_LIVES if may_leave else Reason.STOP
    return None

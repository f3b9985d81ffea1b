"""Decides whether a snapshot is due, and why. `why_due` changes nothing and does no I/O.

A custom machine's commands may be short and yet slow, so a snapshot is also due by the time that
a replay would take.

The node of a custom machine also takes a snapshot at a clean stop, because the next code may be
edited, and its replay could change what was acknowledged. The node leaves that snapshot to other
processes with its format only in these cases:

- Workers with the same code are waiting to run the node next. The last of them to stop decides
  anew.
- The node's start has replayed commands that no published snapshot covers. This node may be the one
  with edited code, such as a canary that is being withdrawn. A snapshot would make the result of
  its replay permanent.
- The node runs in a script, which would otherwise publish the whole state each time it runs. A
  process counts as a script if it does not belong to the service, has joined running hosts within
  the last minute, and would save only its own commands.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple

STEPS = 3
"""Taking and testing a snapshot has this many steps: a `save`, a `load` and another `save`."""
_PER_AGE = 4
"""The least number of snapshots to take per retention period; for example, one every 6 hours if
history is kept for a day.

Expired history is deleted only after a snapshot, so rarer snapshots would keep it too long.
"""
_REPLAY_S = 5.0
"""A slow replay makes a snapshot due only if the replay would take longer than this."""
_WORK_PER_COST = 4
"""A slow replay makes a snapshot due only if the replay would take this many times as long as
taking and testing a snapshot.
"""
_HANDOVER_REPLAY_S = 1.0
"""The replay time below which a stopping primary worker takes no snapshot for its successor.

The successor then simply replays the log. It also does so if that is faster than a `save`.
"""
_SCRIPT_S = 60.0
"""The longest run time for which a node counts as a short script.

A script that has joined a running cluster takes no snapshot when it stops, and leaves that to the
other hosts.
"""


class Reason(Enum):
    """Why a snapshot is due."""

    REQUIRED = auto()
    """A change of version or a won vote needs a snapshot, which this node has yet to upload."""
    SPACE = auto()
    """The log's store is full, or the records since the last snapshot take a third of its room."""
    LOST = auto()
    """Snapshots were lost, so no snapshot reaches the log's first entry, and the state could not be
    rebuilt.
    """
    LOG_GROWTH = auto()
    """The log since the last snapshot is larger than that snapshot, and than `min_log_bytes`."""
    AGE = auto()
    """The last snapshot is older than a quarter of the time for which history is kept."""
    SLOW_REPLAY = auto()
    """A start would take too long to replay the commands since the last snapshot."""
    OVERDUE = auto()
    """The node is stopping and still owes a snapshot: one was already due when the node started, or
    the newest snapshot was deleted.
    """
    STOP = auto()
    """The node of a custom machine stops with commands that no published snapshot covers."""
    STOP_UNLESS_HOST_LIVES = auto()
    """A custom machine's node is stopping with commands that are in no published snapshot yet. The
    node takes the snapshot only if no other host proves to be alive.
    """


class Serving(NamedTuple):
    """The facts from which `why_due` decides while a node serves.

    In the fields, "the last snapshot" leaves out interim snapshots, which only shorten a replay.
    """

    snapshot_index: int
    """The log index of the newest snapshot; 0 without a snapshot.

    Interim snapshots count here too. They are taken only to make the next start faster.
    """
    snapshot_bytes: int
    is_required: bool
    """Whether a custom machine's version has changed, or this host has won a vote, and this node
    has not taken the snapshot after that, or has failed to upload it.
    """
    is_shared: bool
    first_index: int
    """The log index of the oldest entry that the log keeps."""
    log_bytes: int
    """The size of the log since the last snapshot."""
    min_log_bytes: int
    store_share: float
    """The fraction of a shared log's storage limit that was written since the last snapshot.

    All records count, including those that only carry checksums of answers.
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
    """The facts from which `why_due` decides when the primary worker is about to stop.

    `replay_s` is how long the next primary worker would need to replay the log. `cost_s` is how
    long it takes to write and test a snapshot.
    """

    replay_s: float
    cost_s: float


class Stopping(NamedTuple):
    """The facts about a node of any machine that stops cleanly."""

    is_overdue: bool
    """Whether the node still owes a snapshot: one was already due when the node started, or the
    newest snapshot was deleted.
    """
    is_rebuilding: bool


class Leaving(NamedTuple):
    """The facts from which `why_due` decides whether a custom machine needs a final snapshot.

    The machine's node is stopping, and accepts no more commands.
    """

    applied_index: int
    saved_index: int
    """The log index of the newest snapshot that any node of the log can install."""
    replayed_index: int
    """The log index up to which this node's start has replayed commands."""
    received_index: int
    """The log index of the last command that was replayed at the start, or came from another node.

    All later commands were proposed by this node since it started.
    """
    hosts: Sequence[bool]
    """One flag for each other host that keeps serving: whether that host runs the same version of
    the state machine (`snapshot_format`) as this node.
    """
    workers: Sequence[bool]
    """One flag for each worker process that is waiting to become the primary worker: whether that
    worker runs the same code as this node.
    """
    has_joined: bool
    """Whether this node looks like a script that has joined a running cluster.

    That is so if its process does not belong to the service, and one of the hosts that keep serving
    was already running when this node started. See `Role.is_service`.
    """
    run_s: float
    """The time since this node has started."""


def why_due(facts: Serving | Handover | Stopping | Leaving) -> Reason | None:
    """Return why a snapshot is due; None if no snapshot is due."""
    match facts:
        case Serving():
            return _why_due_while_serving(facts)
        case Handover() if facts.replay_s > max(_HANDOVER_REPLAY_S, facts.cost_s / STEPS):
            return Reason.SLOW_REPLAY
        case Stopping() if facts.is_overdue and not facts.is_rebuilding:
            return Reason.OVERDUE
        case Leaving():
            return _why_due_when_leaving(facts)

    return None


def _why_due_while_serving(facts: Serving) -> Reason | None:
    """Return the first reason for which a serving node needs a snapshot, or None."""
    if facts.is_required:
        return Reason.REQUIRED

    is_large = facts.store_share > 1 / 3 or facts.log_bytes > facts.max_bytes / 3
    if is_large or facts.is_store_full:
        return Reason.SPACE

    has_gap_before_log = facts.snapshot_index + 1 < facts.first_index
    if has_gap_before_log and not facts.is_shared:
        return Reason.LOST

    # Waiting until the log outgrows the snapshot keeps the cost of snapshots in proportion to the
    # amount that is written.
    if facts.log_bytes > max(facts.min_log_bytes, facts.snapshot_bytes):
        return Reason.LOG_GROWTH
    if facts.max_age_s and facts.age_s > facts.max_age_s / _PER_AGE:
        return Reason.AGE
    if facts.replay_s > max(_REPLAY_S, _WORK_PER_COST * facts.cost_s):
        return Reason.SLOW_REPLAY

    return None


def _why_due_when_leaving(facts: Leaving) -> Reason | None:
    """Return why a custom machine's node needs a final snapshot, or None.

    The module's docstring explains when the node leaves that snapshot to other processes.
    """
    is_all_saved = facts.applied_index <= facts.saved_index
    is_last_host = not facts.hosts
    if is_all_saved:
        return None

    are_others_alike = all(facts.hosts) and all(facts.workers)
    if not are_others_alike:
        return Reason.STOP
    if facts.workers:
        return None
    if is_last_host:
        return Reason.STOP

    is_brief = facts.has_joined and facts.run_s < _SCRIPT_S
    is_script = is_brief and facts.received_index <= facts.saved_index
    has_replayed_unsaved = facts.saved_index < facts.replayed_index
    return Reason.STOP_UNLESS_HOST_LIVES if is_script or has_replayed_unsaved else Reason.STOP

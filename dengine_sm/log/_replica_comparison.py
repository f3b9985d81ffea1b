"""Detects replicas that have diverged, by comparing the checksums of their snapshots.

At a snapshot mark, every node takes a snapshot and appends its checksum to the log, so all nodes
see the same checksums. A node in the minority stops at once. In a tie, all nodes stop at the next
snapshot mark.
"""

from collections import Counter
from collections.abc import Mapping

from dengine_sm._base.format_names import is_built_in, newest_built_in
from dengine_sm.contract import LogId, SnapshotMetadata
from dengine_sm.errors import StateDivergenceError
from dengine_sm.log._local_metadata import shown_names

CHECKSUM_BYTES = 32


def checksum_to_tell(metadata: SnapshotMetadata, reproducible_format: str | None) -> bytes:
    """Return the checksum that a node appends for its snapshot, for other nodes to compare.

    It is empty if equal states may give different checksums in this format (SNAP-3).
    """
    # For the newest version of a built-in format, the format's name is not added, because nodes of
    # 0.15.0 append and compare such checksums without it.
    if (format := metadata.format) == newest_built_in(format):
        return metadata.checksum
    if format == reproducible_format or is_built_in(format):
        return metadata.checksum + f"{format}.".encode()
    return b""


def comparable(checksum: bytes, told: Mapping[str, bytes]) -> list[bytes]:
    """Return those checksums in `told` that are for the same snapshot format as `checksum`.

    `told` has the checksum of each node. During an upgrade the nodes' formats differ, and checksums
    of different formats cannot be compared.
    """
    kind = bool(checksum), checksum[CHECKSUM_BYTES:]
    return [other for other in told.values() if (bool(other), other[CHECKSUM_BYTES:]) == kind]


def divergence_in(
    checksums: Mapping[LogId, Mapping[str, bytes]], host_names: Mapping[str, str]
) -> str:
    """Describe how the nodes' snapshots differed at the last comparison; empty if they did not."""
    for log_id, told in sorted(checksums.items(), reverse=True):
        peers = {
            node: comparable(checksum, told) for node, checksum in sorted(told.items()) if checksum
        }
        if differing_nodes := [node for node, theirs in peers.items() if len({*theirs}) > 1]:
            shown = shown_names(differing_nodes, host_names)
            listed = ", ".join(f"{shown[node]} {told[node].hex()[:12]}" for node in differing_nodes)
            return f"the replicas have diverged: their checksums at {log_id} are {listed}"
        if any(len(theirs) > 1 for theirs in peers.values()):
            break
    return ""


def require_agreement(
    node: str,
    checksum: bytes,
    told: Mapping[str, bytes],
    log_id: LogId,
    host_names: Mapping[str, str],
    *,
    is_last: bool,
) -> None:
    """Raise `StateDivergenceError` if this node's snapshot checksum is outvoted.

    `told` has the checksum of each node. This node is outvoted if some other checksum occurs more
    often than its own. With `is_last`, no more checksums will come, and a tie raises too.
    """
    counts = Counter(comparable(checksum, told))
    own_votes = counts.pop(checksum, 0)
    rival_votes = max(counts.values(), default=0)
    is_outvoted = rival_votes > own_votes
    is_final_tie = is_last and rival_votes > 0 and rival_votes == own_votes
    if not (is_outvoted or is_final_tie):
        return

    shown = shown_names({node, *told}, host_names)
    listed = ", ".join(f"{shown[other]} {told[other].hex()[:12]}" for other in sorted(told))
    advice = "No state has a majority, so"
    if is_outvoted:
        advice = (
            "If the others are right, move it aside, but do not delete it, and start again: "
            "the node installs their snapshot. Otherwise"
        )

    raise StateDivergenceError(
        f"the state of this node ({shown[node]}) at {log_id} has diverged from the others: its "
        f"snapshot has checksum {checksum.hex()[:12]}, observed {listed}. Its data "
        f"directory may be the only right copy. {advice} fix the cause, and begin a new log "
        "from the right node's directory with 'dengine-sm cluster seed'",
        log_id=log_id,
    )

"""Warns of a snapshot that is too large for its store, well before that store is full.

A store holds two snapshots, the upload of a third, and the records between them. So the used space
stays low for long, and then reaches the limit within a single upload.
"""

from __future__ import annotations

from typing import Any, Protocol

from dengine_sm._base.signatures import offered
from dengine_sm.log.store import LogStore, Space

_MIB = 1 << 20
_LARGE_PART = 1 / 4
"""The warning mentions the idempotency keys if they take at least this part of a snapshot."""


class SharesSpace(Protocol):
    """A store whose snapshots and records share the limit that `measure_space` returns."""

    @property
    def snapshot_share(self) -> float:
        """The part of the limit that one snapshot may take."""
        ...

    async def estimate_blob_bytes(self, reference: Any) -> int:
        """Return the size of a blob without downloading it, for a status that has no node."""
        ...


class StoresKeys(Protocol):
    """A state machine whose snapshots contain idempotency keys."""

    def estimate_key_bytes(self) -> int:
        """Estimate how much of a snapshot the idempotency keys take, with their results."""
        ...


def share_warning(
    store: LogStore, space: Space | None, snapshot_bytes: int, key_bytes: int = 0
) -> str:
    """Return a warning if a snapshot is larger than its store allows for one; otherwise empty.

    The allowed size is the part `snapshot_share` of the limit in `space`. `key_bytes` is the size
    of the state's idempotency keys, which the warning mentions if they are a large part.
    """
    sharing = offered(store, SharesSpace)
    if sharing is None or space is None:
        return ""

    share_bytes = sharing.snapshot_share * space.limit_bytes
    if snapshot_bytes <= share_bytes:
        return ""

    needed_bytes = snapshot_bytes / sharing.snapshot_share
    warning = (
        f"the newest snapshot has {snapshot_bytes / _MIB:.1f} MiB, but its share of the quota is "
        f"{share_bytes / _MIB:.1f} MiB. Once the store is full, writes, backups and starts fail. "
        f"Raise the quota ({space.setting}) well above {needed_bytes / _MIB:.0f} MiB, or move to "
        "a log on PostgreSQL"
    )
    if key_bytes < _LARGE_PART * snapshot_bytes:
        return warning

    return (
        f"{warning}. Idempotency keys take about {key_bytes / _MIB:.1f} MiB of the state; a "
        "shorter key_retention deletes them, as long as the store accepts commands"
    )

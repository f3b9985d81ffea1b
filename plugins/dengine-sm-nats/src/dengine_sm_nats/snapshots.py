"""Deprecated names from the second 0.1 preview, whose code has moved into the core.

`dengine_sm.log.shared.SharedLog` now uploads and downloads the snapshots.
"""

from dengine_sm.plugin_support import old_names

_ADVICE = "use publish_snapshot and fetch_snapshot of dengine_sm_nats.log.NatsLog"

old_names(
    __name__,
    {
        name: (f"dengine_sm_nats._old_board:{name}", _ADVICE)
        for name in ("Published", "SnapshotBoard")
    },
)

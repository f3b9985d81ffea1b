"""Names of release 6286cdb; `dengine_sm.log.shared.SharedLog` exchanges the snapshots now."""

from dengine_sm.plugin_support import old_names

_ADVICE = "use publish_snapshot and fetch_snapshot of dengine_sm_nats.log.NatsLog"

old_names(
    __name__,
    {
        name: (f"dengine_sm_nats._old_board:{name}", _ADVICE)
        for name in ("Published", "SnapshotBoard")
    },
)

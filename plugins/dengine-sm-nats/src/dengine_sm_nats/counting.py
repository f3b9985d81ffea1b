"""Names of release 6286cdb; `dengine_sm.log.shared.SharedLog` counts the entries now."""

from dengine_sm._base.deprecation import old_names

_NAMES = "Counting", "Mark", "Position", "pack_commands", "pack_state", "unpack_commands"

old_names(
    __name__,
    {
        name: (f"dengine_sm.log._records:{name}", "use dengine_sm_nats.log.NatsLog")
        for name in _NAMES
    },
)

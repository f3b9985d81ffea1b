"""Deprecated names from the second 0.1 preview, whose code has moved into the core.

`dengine_sm.log.shared.SharedLog` now assigns the log indexes to the entries.
"""

from dengine_sm.plugin_support import old_names

_NAMES = "Mark", "Position", "pack_commands", "pack_state", "unpack_commands"

_TARGETS = {"Counting": "RecordDecoder"} | {name: name for name in _NAMES}

old_names(
    __name__,
    {
        name: (f"dengine_sm.log._records:{target}", "use dengine_sm_nats.log.NatsLog")
        for name, target in _TARGETS.items()
    },
)

"""Deprecated: the built-in backends are in `dengine_sm.builtin`."""

from dengine_sm._compat.names import old_names

_ADVICE = "select the backend by name, or use KeyValueStateMachine(directory, engine)"

old_names(
    __name__,
    {
        "create_file": ("dengine_sm._compat.factories:create_file", _ADVICE),
        "create_memory": ("dengine_sm._compat.factories:create_memory", _ADVICE),
        "dengine_sm_backends": ("dengine_sm.builtin:dengine_sm_backends", "use dengine_sm.builtin"),
    },
)

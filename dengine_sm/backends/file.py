"""Deprecated: the backend `file` is in `dengine_sm.builtin`."""

from dengine_sm._compat.names import old_names
from dengine_sm.backends import _ADVICE

old_names(
    __name__,
    {
        "create_file": ("dengine_sm._compat.factories:create_file", _ADVICE),
        "FileOptions": ("dengine_sm.builtin:_FileOptions", "use KeyValueOptions"),
    },
)

"""Deprecated: a node converts its state when it starts with another backend."""

from dengine_sm._compat.names import old_names

old_names(
    __name__,
    {
        name: (f"dengine_sm._compat.copying:{name}", "start the node with the other backend")
        for name in ("BackendDirectory", "CopyProgress", "CopyReport", "Stage", "copy_state")
    },
)

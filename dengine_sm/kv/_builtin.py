"""Registers the backend that comes with dengine_sm."""

from __future__ import annotations

from dengine_sm.kv._file_backend import file_backends
from dengine_sm.plugins import Backend, hookimpl


@hookimpl
def dengine_sm_backends() -> list[Backend]:
    """Return the default backend under both of its names, `file` and `memory`."""
    return file_backends()

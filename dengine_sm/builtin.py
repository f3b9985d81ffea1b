"""What comes with dengine_sm: the backends `file` and `memory`, and the commit log `embedded`."""

from __future__ import annotations

import attrs

from dengine_sm._base.retired_settings import Retired, retired
from dengine_sm.contract import Survives
from dengine_sm.kv import KeyValueOptions, MemoryEngine, key_value_backend
from dengine_sm.log._embedded import FileLog, FileLogOptions
from dengine_sm.plugins import Backend, LogBackend, hookimpl


@retired(
    durability=Retired("on_flush", "the commit log makes every write durable"),
    segment_bytes=Retired(64 << 20, "this backend has no log of its own; see [log.options]"),
    checkpoint_bytes=Retired(128 << 20, "this backend has no checkpoints; see [snapshot]"),
)
@attrs.frozen
class _FileOptions(KeyValueOptions):
    """`[state_machine.options]` of the backend `file`."""


@hookimpl
def dengine_sm_backends() -> list[Backend]:
    """Return the default backend, under both of its names."""
    summary = "in memory, rebuilt from log and snapshots at every start"
    file = key_value_backend("file", MemoryEngine, survives=Survives.NOTHING, summary=summary)
    return [
        attrs.evolve(file, options=_FileOptions),
        attrs.evolve(file, name="memory", summary="another name for file"),
    ]


@hookimpl
def dengine_sm_commit_logs() -> list[LogBackend]:
    """Return the log of a single node."""
    summary = "in files of this machine, synced before it acknowledges"
    return [LogBackend("embedded", FileLog, options=FileLogOptions, summary=summary)]

"""The default backend `file`: the key-value store in memory."""

from __future__ import annotations

import attrs

from dengine_sm._base.retired_settings import Retired, retired
from dengine_sm.contract import Survives
from dengine_sm.kv import KeyValueOptions, MemoryEngine, key_value_backend
from dengine_sm.plugins import Backend


@retired(
    durability=Retired("on_flush", "the commit log makes every write durable"),
    segment_bytes=Retired(64 << 20, "this backend has no log of its own; see [log.options]"),
    checkpoint_bytes=Retired(128 << 20, "this backend has no checkpoints; see [snapshot]"),
)
@attrs.frozen
class _FileOptions(KeyValueOptions):
    """`[state_machine.options]` of the backend `file`."""


def file_backends() -> list[Backend]:
    """Return the in-memory backend under both of its names, `file` and `memory`."""
    summary = "in memory, rebuilt from log and snapshots at every start"
    file = key_value_backend("file", MemoryEngine, survives=Survives.NOTHING, summary=summary)
    return [
        attrs.evolve(file, options=_FileOptions),
        attrs.evolve(file, name="memory", summary="another name for file"),
    ]

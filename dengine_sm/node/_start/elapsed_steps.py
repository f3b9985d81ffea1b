"""Notes the elapsed time in the data directory at a start and a stop; see `log/_elapsed.py`."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from dengine_sm._base.concurrency.threads import in_thread
from dengine_sm.errors import StorageError
from dengine_sm.log._elapsed import Reading, write_reading
from dengine_sm.node._core import NodeCore


async def note_elapsed(core: NodeCore) -> None:
    """Note a custom machine's elapsed time now, and again when the node stops."""
    if core.manager.is_custom and not core.role.is_trial:
        await _note(core)
        core.spawn(_note_at_stop(core))


async def _note_at_stop(core: NodeCore) -> None:
    try:
        await asyncio.Event().wait()
    except asyncio.CancelledError:  # a stop cancels the node's tasks after its last command
        await _note(core)
        raise


async def _note(core: NodeCore) -> None:
    reading = Reading(core.progress.applied, core.clock_source.wall_ms(), core.clock.elapsed_ms())
    # A node has to start and stop on a full disk too. The earlier note then still gives a bound.
    with suppress(StorageError):
        core.snapshotter.require_in_place()
        await in_thread(write_reading, core.directory.path, reading)

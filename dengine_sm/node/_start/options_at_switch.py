"""Keeps the options that new code adds out of a shared log, until its switch.

Commands run by the old rules until then, so they cannot depend on such an option. If the log named
it, the old code could no longer replay them.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

import attrs

from dengine_sm._base.concurrency.ticks import until_tick
from dengine_sm.errors import DEngineError
from dengine_sm.node._core import NodeCore
from dengine_sm.node._start.option_steps import note_options
from dengine_sm.node._state.noted_options import own_options

if TYPE_CHECKING:
    from dengine_sm.log.shared import SharedLog

_POLL_S = 1.0


def defer_new_options(core: NodeCore, log: SharedLog) -> None:
    """Let this node's commands name only the options that the log has noted, until the switch."""
    own = own_options(core.source)
    noted = log.option_notes().standing.options
    log.run_with_options(attrs.evolve(own, names=own.names & noted.names))


async def note_options_at_switch(core: NodeCore, log: SharedLog) -> None:
    """Wait for the switch, and then note all options, as a start otherwise does."""
    while True:
        if not core.snapshotter.awaits_switch:
            log.run_with_options(own_options(core.source))
            with suppress(DEngineError):  # the loop tries again
                await note_options(core)
                return
        await asyncio.sleep(until_tick(_POLL_S))

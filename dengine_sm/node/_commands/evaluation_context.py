"""Gives the evaluator of a `Machine` access to the parts of its node."""

from __future__ import annotations

import asyncio
from typing import Any

from dengine_sm.errors import DEngineError
from dengine_sm.node._core import NodeCore
from dengine_sm.node._process_notes import CheckNote

_PROMPT_S = 1.5
"""How long `reaches_log` waits for the log. A slower answer may have waited for the end of an
outage.
"""


class NodeContext:
    """What the evaluator of a `Machine` may ask of its node: `EvaluationContext`, and more."""

    def __init__(self, core: NodeCore) -> None:
        self._core, self._manager, self._applier = core, core.manager, core.applier
        self.node = core.shared.node_name if core.shared else ""
        self.directory, self.max_entry_bytes = core.directory.path, core.log.max_append_bytes
        self.stamp, self.append, self.repair = (
            core.clock.stamp,
            core.proposer.submit,
            core.applier.repair,
        )
        self.present = core.clock.present
        """Returns the wall-clock and elapsed time, like `stamp`, but with the wall-clock time
        exactly as the clock shows it.
        """
        self.processes: Any = core.role.processes
        """The processes that share the node through `connect`."""
        self.members, self.reached_for_s = core.members, core.log_abilities.reached_for_s
        self.show_check = CheckNote(core.directory.path).show
        """Shows the progress of a deploy's check in the node's status; None removes that progress.
        """
        self.runs_tasks, self.is_temporary = core.config.node.run_tasks, core.role.is_temporary

    def machine(self) -> Any:
        """Return the machine that answers reads, or raise `NotRunningError`."""
        return self._core.running().machine

    def is_rebuilding(self) -> bool:
        """Tell whether the state is being rebuilt in a new machine, which answers no reads yet."""
        return self._manager.is_rebuilding

    async def wait_applied(self, index: int) -> None:
        """Return when a log index is applied; a log that polls its servers is asked to hurry."""
        polling = self._core.log_abilities.hurry
        if polling is not None and index > self._applier.applied.index:
            polling.hurry()
        await self._applier.wait_applied(index)

    async def reaches_log(self) -> bool:
        """Tell whether the shared log answers promptly; if so, wait until it is all applied."""
        assert self._core.shared is not None
        try:
            async with asyncio.timeout(_PROMPT_S):
                index = await self._core.shared.read_barrier()
        except (TimeoutError, DEngineError):
            return False
        await self._applier.wait_applied(index)
        return True

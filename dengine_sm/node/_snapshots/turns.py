"""Lets the hosts of a custom machine take snapshots one at a time, and stop without one.

Each host appends what it is doing to the shared log, so all hosts see the same order. Of several
that stop at once, the last one in that order therefore finds that none remains.

The others wait for the saving host until it has been silent for 30 s, and for ten minutes at most.
All take a snapshot together if replicas are compared, on request, and when the version changes.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from dengine_sm._base.platform import is_daemonic
from dengine_sm.errors import DEngineError
from dengine_sm.log._abilities import ClusterLog
from dengine_sm.log._records import Activity, Duty
from dengine_sm.node._commands.applier import Applier
from dengine_sm.node._state.machine_manager import MachineManager

_POLL_S = 0.2
_SILENCE_S = 30.0
"""A `save` that holds the GIL stops its host's heartbeat, so a silent host keeps its turn."""
_LONGEST_TURN_S = 600.0
"""A host whose `save` hangs must not keep the log from being purged."""


class Turns:
    """One host's part; it does nothing for other machines, or on a log without duties."""

    def __init__(self, manager: MachineManager, applier: Applier) -> None:
        self._manager, self._applier, self._abilities = manager, applier, manager.abilities
        self.log: ClusterLog | None = None
        """The log, once this host has told its duty there."""
        self._format = ""
        self._silent_s: dict[str, float] = {}
        """For how long each host has been silent while this one has waited for it."""

    async def begin(self) -> None:
        """Tell the other hosts that this one serves; a temporary node does not."""
        versions, log = self._manager.versions, self._abilities.cluster
        if versions is not None and versions.is_serving and log is not None:
            # Without a format, no other host leaves its last snapshot to this one.
            self.log, self._format = log, "" if is_daemonic() else versions.own
            with suppress(DEngineError):  # the heartbeat repeats it
                await self._tell(log, Activity.SERVES)

    @asynccontextmanager
    async def turn(self, log: ClusterLog) -> AsyncIterator[None]:
        """Run a block after those of the hosts that have asked earlier."""
        try:
            await self._tell(log, Activity.SAVES)
            with suppress(TimeoutError):
                async with asyncio.timeout(_LONGEST_TURN_S):
                    while await self._is_behind_another(log):  # noqa: ASYNC110 - it may be killed
                        await asyncio.sleep(_POLL_S)
            yield
        finally:
            await self._tell(log, Activity.SERVES)

    async def _tell(self, log: ClusterLog, activity: Activity) -> None:
        if not self._applier.is_stopping:  # `leave` has the last word
            await log.tell_duty(Duty(self._format, activity))

    async def _is_behind_another(self, log: ClusterLog) -> bool:
        live = await log.other_nodes()
        for name, duty in log.duties().items():
            if name == log.node_name:
                break
            if duty.activity == Activity.SAVES:
                self._silent_s[name] = 0 if name in live else self._silent_s.get(name, 0) + _POLL_S
                if self._silent_s[name] < _SILENCE_S:
                    return True
        return False

    async def has_other_host(self) -> bool:
        """Tell whether another live node serves; a temporary node may ask too."""
        if (log := self._abilities.cluster) is None:
            return False
        live, duties = await log.other_nodes(), log.duties().items()
        return any(name in live and duty.activity != Activity.STOPS for name, duty in duties)

    async def leave(self) -> dict[str, bool]:
        """Say that this host stops; tell of each that remains whether it has the same format."""
        if (log := self.log) is None:
            return {}
        await log.tell_duty(Duty(self._format, Activity.STOPS))
        live = await log.other_nodes()
        return {
            name: duty.format == self._format != ""
            for name, duty in log.duties().items()
            if name in live and duty.activity != Activity.STOPS
        }

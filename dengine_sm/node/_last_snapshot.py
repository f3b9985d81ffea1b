"""Decides whether the node of a custom machine saves at a clean stop.

The next code may be edited, and its replay could change what was acknowledged. So the node takes a
snapshot, while the other hosts keep answering. It leaves that to processes with its format only in
these cases:

- Workers with the same code wait for its directory. The last of them decides anew.
- Its start has replayed commands that no published snapshot covers. Its own code may be the edited
  one, and a withdrawn canary must not make its replay permanent.
- It is a script, which would otherwise publish the whole state at each run: it is not declared as
  the service, has joined running hosts within the last minute, and would save only its own
  commands.

Once hosts have answered differently, the newest snapshot may be a wrong one. So such a host leaves
nothing to a worker, which would load that, and the last host to stop always publishes its state.
"""

from __future__ import annotations

import asyncio
import logging
import time
from contextlib import suppress

import attrs

from dengine_sm.errors import DEngineError
from dengine_sm.log._abilities import ClusterLog
from dengine_sm.log._answer_exchange import AnswerExchange
from dengine_sm.log.contract import Batch, CommitLog
from dengine_sm.node._applier import Applier
from dengine_sm.node._role import Role
from dengine_sm.node._snapshotter import Snapshotter

_ANSWER_S = 3.0
"""How long a stopping node waits for a sign of the hosts that remain, before it saves itself."""
_SCRIPT_S = 60.0
_KEEP_S = 30.0
"""How long a stopping node waits for a local snapshot of a state that it could not publish."""
_UNPUBLISHED = (
    "the hosts have answered differently, and this one could not publish its state, so other "
    "hosts will load another one. If this state is the right one, keep this host's directory, "
    "start it alone once the log works, send one command, and restart it cleanly before you start "
    "the others"
)

logger = logging.getLogger("dengine_sm.node")


@attrs.define
class LastSnapshot:
    """The last snapshot of one run of a node."""

    _role: Role
    _log: CommitLog
    _cluster: ClusterLog | None
    _applier: Applier
    _snapshotter: Snapshotter
    _answers: AnswerExchange | None = None
    replayed_to: int = 0
    """Up to this index, the state may rest on a replay by other code than has acknowledged it."""
    is_left_to_worker: bool = False
    """Whether the stop has left it to a process that waits for the directory."""
    has_left: bool = False
    """Whether `leave` has succeeded."""
    _joined: set[str] = attrs.Factory(set)
    """The nodes that were live at the start, unless this one is declared as the service."""
    _began_s: float = attrs.Factory(time.monotonic)

    async def note_start(self) -> None:
        """Note how the node has come by its state; it has caught up, and does not serve yet."""
        self.replayed_to = self._applier.received_to
        if self._cluster is not None and not self._role.is_service:
            with suppress(DEngineError):  # then it saves
                self._joined = await self._cluster.other_nodes()

    async def leave(self) -> None:
        """Take the snapshot, unless it exists or is left to others."""
        hosts = await self._snapshotter.turns.leave()
        if self._log.is_shared:  # the hosts that have left count on this snapshot
            await self._applier.wait_applied(self._log.last_log_id.index)
        saved_to = await self._snapshotter.index_for_all()
        if self._applier.applied.index <= saved_to:
            if hosts or not self._differs:
                return
            # An index has one snapshot. The proposer accepts nothing by now.
            (batch := Batch()).add_many([b""]).cancel()
            await self._log.append(batch)
            if batch.error is not None:
                raise batch.error
            await self._applier.wait_applied(saved_to + 1)
        workers = [] if self._differs else self._role.waiting_workers()
        if all([*hosts.values(), *workers]):
            self.is_left_to_worker = bool(workers)
            if workers or await self._is_left_to({*hosts}, saved_to):
                return
        await self._snapshotter.take_last()

    @property
    def _differs(self) -> bool:
        return self._answers is not None and bool(self._answers.difference)

    async def keep_differing_state(self) -> None:
        """Unless `leave` has succeeded, save on this host a state that no replay would give."""
        if self._differs and not self.has_left:
            logger.error(_UNPUBLISHED)
            with suppress(Exception):  # also a bug of the machine, which must not prevent the stop
                async with asyncio.timeout(_KEEP_S):
                    await self._snapshotter.take_here(is_interim=True)

    async def _is_left_to(self, hosts: set[str], saved_to: int) -> bool:
        is_brief = bool(hosts & self._joined) and time.monotonic() < self._began_s + _SCRIPT_S
        is_script = is_brief and self._applier.received_to <= saved_to
        if self._cluster is None or not (is_script or saved_to < self.replayed_to):
            return False
        return await self._cluster.is_any_alive(hosts, _ANSWER_S)

"""Keeps code that lacks the rules of an earlier version from replaying its entries (NODE-11).

Such code has to begin at a snapshot or a stored state that has all those entries. It replays them
only if `accept_replay_until` covers them, or if a later version entry names this code, because the
old code can then no longer start. `_replay_guard.py` compares the answers of that replay.
"""

from __future__ import annotations

import asyncio
import logging
import time
from typing import TYPE_CHECKING

import attrs

from dengine_sm._base.reporting.progress import WaitLog
from dengine_sm.contract import SnapshotMetadata
from dengine_sm.entries import EntryBlock
from dengine_sm.log._version_entries import Change
from dengine_sm.node._role import Role
from dengine_sm.node._state.custom_parts import CustomParts
from dengine_sm.node._state.machine_manager import MachineManager, SupersededError
from dengine_sm.node._state.rebuild import changes_after
from dengine_sm.node._switch import Switch
from dengine_sm.node._versions.refusals import entries_without_rules

if TYPE_CHECKING:
    from dengine_sm.log.shared import SharedLog

_POLL_S = 0.5
_FINAL_SNAPSHOT_S = 120.0
"""How long a start waits for the final snapshot of an old host that is stopping."""

logger = logging.getLogger("dengine_sm.node")


@attrs.define
class OldEntries:
    """Decides whether the applier may replay entries whose rules the code lacks."""

    _custom: CustomParts
    _manager: MachineManager
    _role: Role
    _switch: Switch | None
    """None without a shared log."""

    _changes: dict[int, Change] = attrs.Factory(dict)
    """The changes of version that the node has found by reading ahead."""
    _own_entry: int | None = None
    """The log index before the last of those changes that names this code, if any."""
    _searched_to: int = 0
    """The log index up to which a shared log was searched for them."""
    _tried: set[SnapshotMetadata] = attrs.Factory(set)
    """The published snapshots for which this node has dropped its state.

    It does so only once for each, so that a snapshot which fails to load causes no endless loop.
    """

    async def look_ahead(self) -> None:
        """Prepare for the applier to follow the log; a local log cannot be searched meanwhile."""
        manager = self._manager
        versions = self._custom.versions
        self._searched_to = 0
        if self._switch is None and versions.current != versions.own:
            self._note_changes(await changes_after(manager.log, manager.applied.index))

    def _note_changes(self, changes: dict[int, Change]) -> None:
        self._changes = changes
        self._own_entry = self._custom.versions.entry_to_own(changes)

    async def admit(self, entries: EntryBlock, change: Change | None) -> None:
        """Raise unless this code may replay the next entries, although it lacks their rules.

        `change` is the change of version with which they begin, if any.

        Raises:
            SupersededError: a published snapshot has them, and has to replace the state.
            StorageFormatError: an old host serves, or nothing allows the replay.
        """
        last_index = entries.last_id.index
        if last_index > self._searched_to:
            await self._search_shared_log()
        if last_index <= (self._own_entry or 0) or self._has_served_here():
            return

        versions = self._custom.versions
        first_index = entries.first_index
        version = versions.version_after({} if change is None else {first_index - 1: change})
        if last_index > self._manager.accepted_until:
            log_end = self._manager.log.last_log_id
            newest = versions.version_after(self._changes)
            raise versions.missing_rules(first_index, version, log_end, newest)
        self._custom.accept(entries_without_rules(versions.own, version, first_index))

    def _has_served_here(self) -> bool:
        """Tell whether the directory shows the upgrade, for which 0.4.0 has written no entry."""
        # A new node may have written its own version there before it had read a shared log.
        is_reliable = self._switch is None or bool(self._manager.directory.reached.index)
        return self._custom.versions.is_recorded_own and is_reliable

    async def _search_shared_log(self) -> None:
        """Read a shared log to its end, and wait for old nodes that may still publish their state.

        Raises:
            SupersededError: a published snapshot has to replace the state.
        """
        log = self._manager.abilities.shared
        switch = self._switch
        if log is None or switch is None:
            return

        if self._custom.is_starting and not self._role.is_temporary:
            await switch.check_start()
            await self._wait_for_final_snapshot(log, switch)

        self._note_changes(await switch.changes_ahead())
        searched_to = log.last_log_id.index

        if self._own_entry is not None and self._changes[self._own_entry].is_strict:
            await log.snapshot_exchange().wait_for_old_state(self._own_entry)

        await self._load_newer(log)
        self._searched_to = searched_to

    async def _wait_for_final_snapshot(self, log: SharedLog, switch: Switch) -> None:
        wait = WaitLog(logger, "stop, and leave its final snapshot")
        end_s = time.monotonic() + _FINAL_SNAPSHOT_S
        while (stopping := await switch.stopping_old_hosts()) and time.monotonic() < end_s:
            await self._load_newer(log)
            wait.waits_for(stopping)
            await asyncio.sleep(_POLL_S)

    async def _load_newer(self, log: SharedLog) -> None:
        """Raise `SupersededError` if a readable published snapshot is ahead of this node."""
        newest = await log.newest_published()
        if newest is None or newest in self._tried:
            return

        is_ahead = newest.last_included.index > self._manager.applied.index
        if is_ahead and self._custom.versions.reads(newest.format):
            self._tried.add(newest)
            raise SupersededError(f"the other nodes have a snapshot at {newest.last_included}")

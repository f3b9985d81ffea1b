"""Brings the log of a custom state machine to the version of the code (NODE-11).

A starting node appends the version entry, and takes a snapshot there. In a cluster, the old nodes
have acknowledged commands until that entry. So they publish their state before they stop, and the
new node installs it in place of a replay of those commands. If they leave none, one new node
replays the commands, and the others install its snapshot.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress

import attrs

from dengine_sm._base.format_names import as_declared, is_older
from dengine_sm.contract import SnapshotMetadata
from dengine_sm.errors import DEngineError, NotRunningError, ProposalOutcomeUnknown
from dengine_sm.log._optional import SupportsVersions
from dengine_sm.log._version_entries import Change
from dengine_sm.log.contract import Batch, SharedCommitLog
from dengine_sm.node._applier import Applier, SupersededError
from dengine_sm.node._machine_manager import MachineManager
from dengine_sm.node._proposer import Proposer
from dengine_sm.node._snapshotter import Snapshotter
from dengine_sm.node._versions import Versions

_HANDOVER_S = 300.0
"""How long a node waits for the snapshot of other nodes that are live."""
_ANSWER_S = 3.0
"""How long a stopping node waits for a sign of the hosts that remain, before it saves itself."""

logger = logging.getLogger("dengine_sm.node")


@attrs.define
class Upgrade:
    """The changes of version in one run of a node."""

    _versions: Versions
    _manager: MachineManager
    _shared: SharedCommitLog | None
    _log: SupportsVersions | None
    _proposer: Proposer
    _applier: Applier
    _snapshotter: Snapshotter
    is_pending: bool = True
    """Whether the node may still append a version entry."""
    is_left_to_worker: bool = False
    """Whether the stop has left its snapshot to a process that waits for the directory."""
    _superseded_at: set[int] = attrs.Factory(set)
    """Where a snapshot was tried in place of the replay; one that fails is not tried again."""
    _asked_for: set[str] = attrs.Factory(set)
    """The versions whose state this node has tried to get before a replay."""
    _entry_index: int = 0
    """Of the version entry that this node has found by reading ahead."""

    async def run(self, stopped_at: int) -> bool:
        """Make the code's version that of the log; tell whether that has needed a snapshot.

        Args:
            stopped_at: the index of this node's last clean stop, or 0.
        """
        versions = self._versions
        await self._applier.wait_applied(self._entry_index)
        self._applier.before_replay = None
        if versions.is_foreign:
            logger.warning("the log was begun by another state machine than %r", versions.own)
            self.refrain()
            return False
        if self._log is not None:
            await self._log.name_version(versions.current)
        versions.require_supported()
        newest = await self._snapshotter.newest_for_all()
        if newest is not None and newest.last_included.index <= stopped_at:
            versions.accept_recorded()
        before, has_entry = versions.current, not versions.is_own
        while not versions.is_own:
            logger.info("the log changes from %r to %r", versions.current, versions.own)
            try:
                await self._proposer.propose(versions.entry())
            except ProposalOutcomeUnknown:  # also if the old nodes' snapshot is being installed
                await self._proposer.propose(b"")
            await self._applier.wait_applied(0)
        versions.is_serving, self.is_pending = True, False
        if before == versions.own and not self._lacks_snapshot(newest):
            if 0 < versions.passed_over == self._applier.applied.index:
                await self._proposer.propose(b"")  # or a backup would be that snapshot again
            return False
        if not has_entry:  # an index has one snapshot, and this one may have an old one
            await self._proposer.propose(b"")
        await self._snapshotter.require(self._applier.applied.index)
        return True

    def refrain(self) -> None:
        """Leave the log at the version that it has."""
        self._versions.report_replay()
        self.is_pending = False

    def _lacks_snapshot(self, newest: SnapshotMetadata | None) -> bool:
        """Tell whether an earlier start may have ended between the entry and its snapshot."""
        own = self._versions.own
        if newest is not None:
            return as_declared(newest.format) != own and not is_older(own, newest.format)
        return bool(self._applier.applied.index) and is_older(f"{own.rpartition('/')[0]}/1", own)

    async def leave_snapshot(self, waiting_workers: Callable[[], list[bool]]) -> None:
        """At a clean stop, take the snapshot that saves the next version a replay.

        That is left to the hosts and workers that remain, if all of them have this version.
        """
        # In a cluster, the next version may start on a node that lacks this one's state.
        if not self._versions.is_serving or (self._manager.keeps_state and not self._shared):
            return
        hosts = await self._snapshotter.turns.leave()
        if self._shared is not None:  # the hosts that have left count on this snapshot
            await self._applier.wait_applied(self._shared.last_log_id.index)
        if await self._snapshotter.is_current():
            return
        workers, log = waiting_workers(), self._log
        if all([*hosts.values(), *workers]):
            self.is_left_to_worker = bool(workers)
            if workers or (log is not None and await log.is_any_alive({*hosts}, _ANSWER_S)):
                return
        await self._snapshotter.take_last()

    async def before_replay(self) -> None:
        """Have live nodes hand their state over, so that this code applies none of their commands.

        Raises:
            SupersededError: a published snapshot has to replace the state.
        """
        versions, log = self._versions, self._log
        if log is None or self._shared is None or versions.current in self._asked_for:
            return
        self._asked_for.add(versions.current)
        # Without them, the replay comes first: if it fails, the old version still starts.
        if not await log.is_any_alive(await log.other_nodes(), _HANDOVER_S):
            return
        index = await self._before_next_entry(log)
        if not index and versions.can_take_over:  # a later record may have named the version
            logger.info("the log changes from %r to %r", versions.current, versions.own)
            await log.name_version(versions.current)
            # Not through the proposer, which would wait until the entry is applied.
            batch = Batch()
            batch.add_many([versions.entry()]).cancel()
            await self._shared.append(batch)
            index = await self._before_next_entry(log)
            if not index and batch.error is not None:
                raise batch.error
        if index:
            self._entry_index = index + 1
            await self._take_over(log, index, has_replayed=True)

    async def _before_next_entry(self, log: SupportsVersions) -> int:
        """Return the last index of the present version; 0 if no version entry ends it."""
        applied, changes = self._manager.applied.index, (await log.version_entries()).items()
        return next((at for at, one in changes if at > applied and self._versions.counts(one)), 0)

    async def before_entry(self, change: Change) -> None:
        """Hand the state over, or take it over, before a version entry of a shared log is applied.

        Raises:
            SupersededError: a published snapshot has to replace the state.
        """
        versions, index = self._versions, self._manager.applied.index
        if (log := self._log) is None or not versions.counts(change) or not index:
            return
        if versions.stops_at(change):
            await self._hand_over(log, change, index)
        elif index not in self._superseded_at:
            await self._take_over(log, index, has_replayed=bool(versions.replayed))

    async def _take_over(self, log: SupportsVersions, index: int, *, has_replayed: bool) -> None:
        versions = self._versions
        logger.info("looking for a node that has the last state of %r", versions.current)
        with suppress(TimeoutError):
            async with asyncio.timeout(_HANDOVER_S):
                await log.wait_for_handover(index, has_replayed=has_replayed)
        newest = await log.newest_published()
        # One after the entry counts even without a replay: the other nodes have continued from it.
        needed = index if has_replayed else index + 1
        if newest and newest.last_included.index >= needed and versions.reads(newest.format):
            self._superseded_at.add(index)
            raise SupersededError(f"the other nodes have a snapshot at {newest.last_included}")

    async def _hand_over(self, log: SupportsVersions, change: Change, index: int) -> None:
        if self._versions.is_serving:  # its clients need not wait for the snapshot to fail over
            cause = self._versions.refusal(change.new)
            refusal = NotRunningError(f"{cause}; nothing changed")
            if (sessions := self._manager.sessions).is_closed_by(change):
                self._proposer.refuse_appended(refusal, sessions.has_not_run)
            self._proposer.fail(refusal, f"the node stopped ({cause})")
            self._applier.fail(refusal)
        try:
            if self._snapshotter.is_visitor and await self._snapshotter.turns.has_other_host():
                return  # its own code may be edited
            async with self._manager.snapshotting:  # the entry's mark has usually begun one
                published = await log.newest_published()
            if published is None or published.last_included.index < index:
                await self._snapshotter.take_here()
        except DEngineError as exc:
            logger.warning("no snapshot was left for the next version: %s", exc)

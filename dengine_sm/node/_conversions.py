"""Gives all hosts of a shared log one state after a change of version (NODE-11).

A state that a node has itself carried through a version entry is a *conversion*. Conversions may
differ without any answer showing it: the code may have lost an old rule, or `load` may draw random
ids. So the first snapshot that is published after the entry is the *common state*, and every other
node *adopts* it. A conversion is *settled* once it is published or replaced.

A host *rebases* before it switches or publishes: it rebuilds its state from the newest snapshot of
the old code. The common state then has no trace of the time in which the new code ran beside that.

A rebuild pauses the host's commands, so the hosts take turns.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext, suppress
from typing import TYPE_CHECKING

from dengine_sm._base.concurrency.retries import doubled_s
from dengine_sm._base.concurrency.threads import in_thread
from dengine_sm._base.format_names import as_declared
from dengine_sm._base.reporting.progress import WaitLog
from dengine_sm.contract import SnapshotMetadata
from dengine_sm.errors import DEngineError, NotRunningError, SnapshotError
from dengine_sm.log._records import Activity
from dengine_sm.log._version_entries import Change
from dengine_sm.node._commands.progress import Progress
from dengine_sm.node._commands.proposer import Proposer
from dengine_sm.node._snapshots.snapshotter import Snapshotter
from dengine_sm.node._state.custom_parts import CustomParts
from dengine_sm.node._state.machine_manager import MachineManager, SupersededError
from dengine_sm.node._state.rebuild import fetch_snapshot
from dengine_sm.node._state.unpublished_conversion import UnpublishedConversion
from dengine_sm.node._versions.refusals import no_common_state

if TYPE_CHECKING:
    from dengine_sm.log.shared import SharedLog

_POLL_S = 0.5
_QUICK_POLL_S = 0.01
_RETRY_S = 10.0
_LONGEST_RETRY_S = 300.0
"""The pause after a failure doubles up to this, unless another host publishes meanwhile."""
_ATTEMPTS_AT_START = 3
"""An outage that has ended meanwhile should refuse no start."""
_BETWEEN_ATTEMPTS_S = 1.0
_HEAD_START_S = 2.0
"""How long the other hosts let the host that has rebased for the switch publish first."""
_WITHOUT_REBASE_S = 15.0
"""How long a host that cannot rebase lets the others publish, before it publishes its state."""

logger = logging.getLogger("dengine_sm.node")


class Conversions:
    """Settles the conversions of one node of a shared log."""

    def __init__(
        self,
        custom: CustomParts,
        manager: MachineManager,
        log: SharedLog,
        proposer: Proposer,
        progress: Progress,
        snapshotter: Snapshotter,
    ) -> None:
        self._custom = custom
        self._versions = custom.versions
        self._manager = manager
        self._log = log
        self._exchange = log.snapshot_exchange()
        self._proposer = proposer
        self._progress = progress
        self._snapshotter = snapshotter
        self._note = UnpublishedConversion(manager.directory, manager.snapshots)

        self._settling = asyncio.Lock()
        self._has_work = asyncio.Event()
        self._began_s = 0.0
        self._failures = 0
        self._retry_at_s = 0.0
        self._is_rebased = False
        """Whether the state may become the common one, as far as this node knows."""
        self._is_kept = False
        """Whether the state has to be published without a rebase; see `keep_state`."""

        # An earlier start may have converted the state, and have ended before it was settled.
        if (index := self._note.noted_index()) is not None:
            self._begin(index)

    @property
    def is_pending(self) -> bool:
        """Whether this node's state is a conversion that is not settled yet."""
        return self._exchange.conversion is not None

    @property
    def has_yet_to_adopt(self) -> bool:
        """Whether the state is a conversion that another state is going to replace."""
        return self.is_pending and not (self._is_rebased or self._is_kept)

    async def is_overtaken(self) -> bool:
        """Tell whether the state is a conversion, and the common state is already published."""
        return await self._rival() is not None

    def _note_rebased(self, is_rebased: bool) -> None:
        self._is_rebased = is_rebased
        self._log.show_conversion(self.has_yet_to_adopt)

    async def _rival(self) -> SnapshotMetadata | None:
        """Return the newest snapshot of the common state, if another node has published that."""
        rival = await self._exchange.rival_conversion()
        if rival is not None:
            self._is_kept = False
            self._note_rebased(False)
        return rival

    # The beginning of a conversion

    async def before_entry(self, change: Change) -> None:
        """Note that the state becomes a conversion, because the next entry changes the version."""
        index = self._manager.applied.index
        if await self._begin_durably(index):
            text = "the log has switched from %r to %r at log index %d"
            logger.info(text, self._versions.current, change.new, index + 1)

    async def keep_state(self, after: int) -> None:
        """Publish the state without a rebase, and adopt no snapshot up to the log index `after`.

        That is for a state that has won a vote, or that `accept_replay_until` has accepted. A
        rebuild might give other answers than that state has given.
        """
        if self.is_pending:
            await self._begin_durably(after)

        self._is_kept = self.is_pending or self._versions.awaits_switch
        self._log.show_conversion(False)

    async def _begin_durably(self, after: int) -> bool:
        """Begin a conversion after a log index; return False if a rebuild merely repeats one."""
        conversion = self._exchange.conversion
        if conversion is not None and after <= conversion.after:
            return False

        await in_thread(self._note.note, after)
        self._begin(after)
        return True

    def _begin(self, after: int) -> None:
        self._exchange.begin_conversion(after)
        self._log.show_conversion(self.has_yet_to_adopt)
        self._began_s = time.monotonic()
        self._has_work.set()

    # When to settle

    async def run(self) -> None:
        """Settle each conversion of the serving node."""
        while True:
            await self._has_work.wait()
            await asyncio.sleep(_POLL_S)

            is_due = False
            with suppress(DEngineError):  # the log reports its outage itself
                is_due = await self._is_due()
            if self._progress.is_stopping:
                return
            if is_due and not await self.try_to_settle():
                await asyncio.sleep(_RETRY_S)

    async def _is_due(self) -> bool:
        """Tell whether `settle` has work now; a temporary node publishes only on request."""
        if await self._rival() is not None or not self.is_pending:
            return True
        if self._snapshotter.turns.log is None or not self._has_own_version:
            return False

        wait_s = 0.0 if self._is_rebased else _HEAD_START_S
        if not self._can_rebuild and await self._newer_base() is not None:
            wait_s = _WITHOUT_REBASE_S
        return time.monotonic() >= max(self._began_s + wait_s, self._retry_at_s)

    async def settle_at_start(self) -> None:
        """Settle before this host serves.

        If that fails, the host may serve its own conversion, and `run` tries again.

        Raises:
            NoCommonStateError: it would serve another state than a host that is live.
        """
        turns = self._snapshotter.turns
        await turns.begin()
        if not await self._try_until_servable(self.try_to_settle):
            await turns.leave()  # so that the last of several hosts with this failure serves
            raise no_common_state(self._versions.current, is_host=True)

    async def adopt_at_start(self) -> None:
        """Let a starting temporary node adopt the common state, if its own state may differ.

        Raises:
            NoCommonStateError: it would serve another state than a host that is live.
        """
        if not await self._try_until_servable(self._adopt_after_saves):
            raise no_common_state(self._versions.current, is_host=False)

    async def _try_until_servable(self, attempt: Callable[[], Awaitable[object]]) -> bool:
        """Make a few attempts to settle; tell whether the node may serve afterwards."""
        for _ in range(_ATTEMPTS_AT_START):
            await attempt()
            if not await self._would_differ_from_host():
                return True
            await asyncio.sleep(_BETWEEN_ATTEMPTS_S)
        return False

    async def _adopt_after_saves(self) -> None:
        """Wait only for the hosts that are saving now, because their `save` may keep failing."""
        wait = WaitLog(logger, "publish the common state")
        saving = await self._saving_hosts() if await self._may_differ() else set()
        while saving and not await self.is_overtaken():
            wait.waits_for(saving)
            await asyncio.sleep(_POLL_S)
            saving &= await self._saving_hosts()

        if await self.is_overtaken():
            await self.settle()

    async def _would_differ_from_host(self) -> bool:
        return await self._may_differ() and await self._snapshotter.turns.has_other_host()

    async def _may_differ(self) -> bool:
        """Tell whether the state is a conversion that no host should serve beside another one.

        That is so if there is a common state already, or if `load` was free to draw random values.
        """
        if not self.is_pending:
            return False

        newest = await self._log.newest_published()
        if newest is None:
            return False
        return await self.is_overtaken() or as_declared(newest.format) not in self._versions.alike

    async def _saving_hosts(self) -> set[str]:
        live = await self._log.other_nodes()
        duties = self._log.duties()
        return {node for node in live & duties.keys() if duties[node].activity == Activity.SAVES}

    @property
    def _has_own_version(self) -> bool:
        return self._versions.current == self._versions.own

    @property
    def _can_rebuild(self) -> bool:
        """Whether the node can build a second state, or may refill its only one."""
        source = self._manager.source
        has_one_state = source.is_one_instance or source.shares_state
        return self._custom.is_starting or not has_one_state

    # Settling

    async def try_to_settle(self) -> bool:
        """Call `settle`, and tell whether it has ended without an error, which is only logged."""
        try:
            await self.settle()
        except NotRunningError:
            return False
        except DEngineError as exc:
            logger.warning("this host does not have the common state of its version yet: %s", exc)
            pause_s = doubled_s(_RETRY_S, self._failures, _LONGEST_RETRY_S)
            self._retry_at_s = time.monotonic() + pause_s
            self._failures += 1
            return False
        return True

    async def settle(self) -> None:
        """In this host's turn, adopt the common state, or publish this state if there is none.

        The conversion stays pending if the node can do neither.
        """
        async with self._settling:
            if self.is_pending:
                async with self._turn():
                    await self._publish()
                    await self._adopt()

            if not self.is_pending:
                self._end()

    def _end(self) -> None:
        if self._has_work.is_set():
            self._has_work.clear()
            self._is_kept = False
            self._failures = 0
            self._note_rebased(False)
            self._note.clear()

    @asynccontextmanager
    async def _turn(self) -> AsyncIterator[None]:
        turns = self._snapshotter.turns
        async with nullcontext() if turns.log is None else turns.turn(turns.log):
            yield

    async def _publish(self) -> None:
        """Publish this node's conversion, unless another node has published its own."""
        exchange = self._exchange
        if await self._rival() is not None or not self._has_own_version:
            return
        if (conversion := exchange.conversion) is None:
            return

        await self._rebase()
        if self._progress.applied.index <= conversion.after:  # a vote may be at the last entry
            await self._proposer.propose(b"")

        conversion.may_be_published = True
        try:
            await self._snapshotter.announce_extra()
            await self._snapshotter.take(is_alone=True)
        except SnapshotError:
            if await self._rival() is None:
                raise

        if not self.is_pending:
            logger.info("this host has published the common state of %r", self._versions.own)

    async def _adopt(self) -> None:
        """Replace this node's conversion, if another node has published its own."""
        exchange = self._exchange
        await self._wait_for_votes()
        conversion = exchange.conversion
        rival = await self._rival()
        if conversion is None or rival is None:
            return

        if not self._can_rebuild:
            self._warn_of_own_state()
            return

        # A rebuild begins at the newest local snapshot, which must not be of this conversion.
        async with self._manager.snapshotting:
            await in_thread(self._note.drop_from, conversion.after + 1)
            await self._find_newest()

        pause_s = await self._rebuild("another host has published the common state")
        if exchange.conversion is conversion:  # the rebuild may have met a further version entry
            exchange.end_conversion()
        self._snapshotter.note_published(rival)
        logger.info(
            "this host has adopted the common state of %r; its commands paused for %.1f s",
            *(as_declared(rival.format), pause_s),
        )

    def _warn_of_own_state(self) -> None:
        if self._has_work.is_set():
            self._has_work.clear()
            logger.warning(
                "this host has yet to adopt the common state of %r, and takes no snapshots until "
                "then. It cannot build a second state while it serves, as when its machine is "
                "given as an instance. Restart it",
                self._versions.current,
            )

    # Rebasing

    @asynccontextmanager
    async def rebased(self) -> AsyncIterator[None]:
        """Rebase in this host's turn, unless the log has switched; the block ends that turn.

        Code that cannot load the newest old snapshot thus stops while the old code can still start.
        """
        async with self._settling, self._turn():
            await self._progress.wait_applied(await self._log.read_barrier())
            try:
                if self._versions.awaits_switch:
                    await self._rebase()
                yield
            finally:
                if self._versions.awaits_switch:  # an old host may yet publish a later snapshot
                    self._note_rebased(False)

    async def _rebase(self) -> None:
        await self._wait_for_votes()
        if (base := await self._newer_base()) is None:
            self._note_rebased(True)
            return

        if not self._can_rebuild:
            logger.warning(
                "this host goes on with its own state: it cannot rebuild from the last snapshot of "
                "%r while it serves, as when its machine is given as an instance",
                as_declared(base.format),
            )
            return

        pause_s = await self._rebuild("the new version begins at the last old snapshot")
        logger.info(
            "this host has rebuilt its state from the last snapshot of %r; its commands paused for "
            "%.1f s",
            *(as_declared(base.format), pause_s),
        )
        await self._wait_for_votes()  # the replay may have answered differently than another host
        self._note_rebased(True)

    async def _newer_base(self) -> SnapshotMetadata | None:
        """Return the snapshot from which this node has to rebase; None if it need not."""
        newest = await self._log.newest_published()
        if newest is None or self._is_kept:
            return None

        index = newest.last_included.index
        if index <= self._versions.began_at:
            return None

        conversion = self._exchange.conversion
        has_all_old_entries = conversion is not None and index == conversion.after
        has_rules = as_declared(newest.format) in self._versions.alike
        needs_no_other_rules = has_rules or has_all_old_entries
        return newest if needs_no_other_rules and self._versions.reads(newest.format) else None

    # Rebuilding

    async def _wait_for_votes(self) -> None:
        """Wait while the hosts dispute an answer, because the result may be `keep_state`."""
        custom = self._custom
        if custom.is_starting:  # a difference refuses the start, and no vote follows
            return

        await self._log.read_barrier()
        while custom.differences or custom.votes.undecided:
            self._progress.require_running()
            await asyncio.sleep(_POLL_S)

    async def _rebuild(self, reason: str) -> float:
        """Rebuild the state from the newest published snapshot; return the pause in seconds."""
        manager = self._manager
        await self._progress.wait_applied(0)  # another rebuild may be under way

        # The download comes first, because the host still serves meanwhile.
        async with manager.building:
            await fetch_snapshot(self._log, manager.directory, manager.snapshots, manager.source)
        async with manager.snapshotting:  # a backup may still read the present state
            await self._find_newest()

        began_s = time.monotonic()
        await self._proposer.hold()
        request = SupersededError(reason)
        await self._log.interrupt_follower(request)

        while not request.has_begun:
            self._progress.require_running()
            await asyncio.sleep(_QUICK_POLL_S)
        await self._progress.wait_applied(0)
        return time.monotonic() - began_s

    async def _find_newest(self) -> None:
        self._snapshotter.newest.before_interim = None
        await in_thread(self._snapshotter.newest.find)

"""The life cycle of a node: it builds the parts, starts them in order, and stops them.

A command passes through the parts like this; only a machine that evaluates has a `Committer`:

    Committer ─▶ evaluate ─▶ Proposer ─▶ log ─▶ Applier ─▶ MachineManager.apply ─▶ result
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import secrets
import time
from collections.abc import Awaitable, Coroutine
from contextlib import nullcontext, suppress
from functools import cached_property, partial
from pathlib import Path
from typing import Any, cast

from dengine_sm._backup.shipper import Shipper, checked_target, shown_target
from dengine_sm._base.clock import Clock, LogClock
from dengine_sm._base.format_names import MachineKind
from dengine_sm._base.loop_guard import cancel_all, require_loop, running_loop
from dengine_sm._base.service_decimals import starting_service
from dengine_sm._base.signatures import offered
from dengine_sm._base.threads import in_thread
from dengine_sm._loader.capabilities import Capabilities, is_reproducible
from dengine_sm._loader.load import checked_log
from dengine_sm._loader.source import MachineSource, format_of
from dengine_sm._loader.structure import check_log
from dengine_sm._loader.traits import Traits, traits_of
from dengine_sm._locations.log_urls import is_cache, make_private
from dengine_sm.config import NodeConfig
from dengine_sm.contract import (
    ApplyResult,
    LogId,
    Outcome,
    ReadConsistency,
    SupportsOperations,
    SupportsTasks,
    TaskRunner,
)
from dengine_sm.errors import (
    CommitLogError,
    DataLossError,
    DEngineError,
    NotRunningError,
    ProposalOutcomeUnknown,
    StateDivergenceError,
    StorageError,
    UnsupportedError,
    UpgradeRequiredError,
)
from dengine_sm.files import storage_errors
from dengine_sm.log._abilities import LogAbilities
from dengine_sm.log._envelopes import Envelope
from dengine_sm.log._version_entries import escape
from dengine_sm.log.contract import CommitLog
from dengine_sm.node import _timer
from dengine_sm.node._applier import Applier
from dengine_sm.node._auto_restore import (
    Fence,
    check_setting,
    restore_if_empty,
    settings_of,
    trial_config,
)
from dengine_sm.node._committer import Committer, NodeContext, SupportsWithdrawal
from dengine_sm.node._decimal_check import check_decimal_context
from dengine_sm.node._defragment import Defragmenter
from dengine_sm.node._directory import DataDirectory
from dengine_sm.node._failed_command import failed_command
from dengine_sm.node._last_snapshot import LastSnapshot
from dengine_sm.node._log_identity import check_log_identity
from dengine_sm.node._machine_manager import MachineManager
from dengine_sm.node._openings import formats_in, refusal_by
from dengine_sm.node._outage import CutOffError, OutageGuard
from dengine_sm.node._process_notes import CheckNote
from dengine_sm.node._proposer import Proposer
from dengine_sm.node._reads import Reads
from dengine_sm.node._remedy import Remedy
from dengine_sm.node._role import DEFAULT_ROLE, Role
from dengine_sm.node._shipped import Shipped
from dengine_sm.node._snapshots.schedule import SnapshotSchedule
from dengine_sm.node._snapshotter import Snapshotter
from dengine_sm.node._start_checks import open_directory
from dengine_sm.node._upgrade import Upgrade
from dengine_sm.node._watched_queries import WatchedQueries
from dengine_sm.snapshots import SnapshotStore

_FINISH_S = 15.0
"""Slow servers keep a node no longer from stopping; one that is cut off stops sooner."""
_LAST_SNAPSHOT_S = 120.0
"""How long a stopping node of a cluster waits for its last snapshot."""
_SETTINGS_S = 60.0
_DISPLACED_POLL_S = 0.5
_ANSWER_S = 3.0
"""How long a node waits for the log where an answer is only a convenience."""
_PROMPT_S = 1.5
"""A slower answer may have waited for the end of an outage."""

logger = logging.getLogger("dengine_sm.node")


class NodeCore:
    """The parts of a `Node`. The servers of this package get it with `_internal.core_of`."""

    def __init__(
        self,
        source: MachineSource,
        log: CommitLog,
        config: NodeConfig,
        clock: Clock,
        role: Role = DEFAULT_ROLE,
        shutdown_event: asyncio.Event | None = None,
    ) -> None:
        self.role, self._shutdown_event = role, shutdown_event
        self.config = config
        self._is_trial = False
        """Whether it only tries a start on a copy, before `auto_restore` takes a backup over."""
        self.source = source
        self.log = log
        self.log_abilities = LogAbilities(log)
        self.shared = self.log_abilities.shared
        self.directory = DataDirectory(config.node.data_dir, is_cache=is_cache(config))
        check_setting(config, has_own_log := self.log_abilities.is_embedded_in(self.directory.path))
        self._backup_name = shown_target(config.backup.target, checked_target(config, has_own_log))
        if role.processes is not None and (files := self.log_abilities.local_files) is not None:
            # Under `connect`, only a public server has other work for the event loop.
            files.may_block = not config.server.enabled
        self._store = SnapshotStore(self.directory.snapshots)
        self._clock_source = clock
        self.cluster_id = 1
        self.outages = OutageGuard(lambda: self.outage)
        self._life = asyncio.Lock()
        """Held while the node starts or stops."""
        self._renew()
        self.stopped.set()
        self.applier.fail(self.refusal())

    @cached_property
    def traits(self) -> Traits:
        """What kind of machine the node runs."""
        machine = self.manager.machine
        return traits_of(self.source.sample() if machine is None else machine)

    @cached_property
    def _schema(self) -> bytes:
        return self.traits.schema() if self.config.backup.auto_restore else b""

    def _renew(self) -> None:
        """Make new parts for a start: the previous ones belong to another event loop."""
        self._loop, self.pid = running_loop(), os.getpid()
        self.clock = LogClock(self._clock_source)
        self.manager = MachineManager(self.source, self.directory, self._store, self.log_abilities)
        self.defragmenter = Defragmenter(self.manager)
        self._fence: Fence | None = None
        self._has_taken_over = False
        if self.config.backup.auto_restore and not (self.role.is_copy or self.role.is_visitor):
            self._fence = Fence(self.log, lambda: self.shipper, self.directory.path, self._end_jobs)
            self._fence.logs_refusal = self.role.is_undeclared
        self.proposer = Proposer(cast("CommitLog", self._fence or self.log), self.is_replaced)
        self.committer: Committer | None = None
        self._runner: TaskRunner | None = None
        self.front: Proposer | Committer = self.proposer
        """The part that takes the commands of clients."""
        self.applier = Applier(self.manager, self.proposer, self.clock, self._spawn)
        self.applier.on_applied = self.role.on_applied and partial(self.role.on_applied, self.log)
        self.reads = Reads(self.manager, self.applier, self.running, self.clock)
        self.watched_queries = WatchedQueries(self.reads, self.applier, self.running)
        self._upgrade: Upgrade | None = None
        self.last_snapshot: LastSnapshot | None = None
        self.snapshotter = Snapshotter(self.manager, self.applier, self.role, self.config)
        self.snapshot_schedule = SnapshotSchedule(self.manager, self.applier, self.snapshotter)
        purger = self.snapshotter.purger
        parts = self.directory, self.log, self.snapshotter, self.applier
        shipped = Shipped(*parts, lambda: settings_of(self._schema, purger.history()), self._fence)
        self.shipper = Shipper(self.config.backup, shipped)
        purger.purgeable = self.shipper.purgeable
        self._tasks: set[asyncio.Task[Any]] = set()
        self._jobs: set[asyncio.Task[Any]] = set()
        """Those that run the timers and the machine's tasks."""
        self._applying: asyncio.Task[None] | None = None
        self._committing: asyncio.Task[None] | None = None
        self.failure: BaseException | None = None
        self._remedy: Remedy | None = None
        self._stopping: asyncio.Task[None] | None = None
        self.stopped = asyncio.Event()

    async def start(self) -> None:
        """Open log and state, apply what is committed, and accept proposals; may be repeated."""
        async with self._life:
            if not self.stopped.is_set():
                return
            self.log_abilities.decide(is_open=False)
            self._renew()
            try:
                with starting_service():
                    await self._open()
            except BaseException as exc:
                self.failure = self.failure or exc
                if self._has_taken_over:
                    logger.error(
                        "the start has failed after the backup was taken over, so the earlier "
                        "instance accepts no writes either; start another, of a release that works"
                    )
                await asyncio.shield(self.begin_stop())
                raise

    async def _open(self) -> None:
        await self._open_directory()
        self.role.on_locked()
        await self._open_log()
        await self._open_state()
        await self._identify_cluster()
        caught_up = await self._start_applying()
        has_upgraded = await self._accept_commands()
        if not self.role.is_visitor:
            self._start_background_work()
        await self._start_backup(has_upgraded)
        if self._shutdown_event is not None:
            self._spawn(self._stop_at(self._shutdown_event))
        what = "new and empty" if caught_up == LogId.ZERO else f"opened, at {caught_up}"
        logger.info("node %s has started: its state is %s", self.config.node.name, what)

    async def _open_directory(self) -> None:
        """Lock and check the data directory, after restoring it if `auto_restore` asks for that."""
        config = self.config
        if is_cache(config):  # it may have been deleted since the configuration was made
            with storage_errors(self.directory.path.parent, "create"):
                make_private(self.directory.path.parent)
        if self._fence is not None:
            self._has_taken_over = await restore_if_empty(
                config.backup.target,
                self.directory,
                self.source,
                self._schema,
                self._try_start,
                self.role,
            )
        if config.node.require_data:
            await in_thread(self.check_required)
        now_ms = self._clock_source.wall_ms()
        await open_directory(
            self.directory, self.source, self.log_abilities, config.node.require_data, now_ms
        )

    async def _open_log(self) -> None:
        """Open the log, unless it or the backup belongs to other data."""
        await check_log_identity(
            self.config, self.log_abilities, self.directory, self.role.known_log
        )
        if not self.role.is_copy and self.log_abilities.is_embedded_in(self.directory.path):
            await self.shipper.open()
        if self._fence is not None:
            self._fence.check()
        await self.log.open(self.clock, is_new=self.directory.is_new)
        check_log(type(self.log).__name__, self.log, is_open=True)
        self.log_abilities.decide(is_open=True)

    async def _open_state(self) -> None:
        """Open the stored state, or begin a new one from a snapshot."""
        await in_thread(self._store.open)
        await in_thread(self.snapshotter.newest.find)
        began_s = time.perf_counter()
        await self.manager.open(head_start := self.role.head_start())
        if self.manager.is_rebuilding and head_start is None:
            self.snapshotter.note_start(self.manager.applied, time.perf_counter() - began_s)

    async def _identify_cluster(self) -> None:
        """Find the cluster's id, and tell the log whether it can compare the replicas."""
        if self.shared is None:
            self.cluster_id = await in_thread(self.directory.cluster_id)
        elif (identified := self.log_abilities.cluster_id) is not None:
            self.cluster_id = identified.cluster_id
        comparing = self.log_abilities.comparison
        if comparing is not None and is_reproducible(machine := self.source.sample()):
            comparing.compare_snapshots(format_of(machine))
        elif comparing is not None and self.manager.is_custom:
            logger.info("the replicas are not compared: has_reproducible_snapshots is not set")

    async def _start_applying(self) -> LogId:
        """Catch up with the log; return the last entry that was applied by then."""
        config, applied, applier = self.config, self.manager.applied, self.applier
        # Entries before an evaluator's start may be of an older format, whose snapshots differ.
        snapshotter = self.snapshotter
        applier.at_mark = snapshotter.skip_mark if self.manager.evaluates else snapshotter.at_mark
        if (versions := self.manager.versions) is not None:
            versions.is_trial = self._is_trial
            parts = self.log_abilities.cluster, self.proposer, applier, snapshotter
            self._upgrade = Upgrade(versions, self.manager, *parts)
            applier.before_version = self._upgrade.before_entry if self.shared else None
            if self.shared is not None and not (self.role.is_visitor or self.role.is_copy):
                applier.before_replay = self._upgrade.before_replay
        self._applying = self._spawn(applier.run())
        await self._unless_failed(self._catch_up(applied))
        if config.log.url and config.log.create and applier.applied == LogId.ZERO:
            named = self.log_abilities.cluster
            logger.warning("%s is a new, empty log", named.store.name if named else "the URL")
        if times := self.running().times:
            self.clock.observe(*times())  # a snapshot may come from another log
            applier.times = max(applier.times, times())  # a stored state replays no entry
        return applier.applied

    async def _accept_commands(self) -> bool:
        """Start proposing, and put this code into effect; tell whether that needed a snapshot."""
        as_stored = escape if self.manager.is_custom else self.running().upgrade_commands
        for queue in self.proposer.queues:
            self._spawn(self.proposer.run(queue, as_stored))
        self.proposer.resume()
        self.proposer.accept()
        has_upgraded: bool = await self._unless_failed(self._change_version())
        if not self.role.is_visitor:
            await self._unless_failed(self._commit_settings())
        await self._unless_failed(self._start_evaluator())
        naming = self.log_abilities.cluster
        if naming and self.config.log.url and not self.role.is_visitor:
            await self._unless_failed(naming.name_format(format_of(self.running().machine)))
        await self._unless_failed(self.snapshotter.turns.begin())
        return has_upgraded

    async def _start_backup(self, has_upgraded: bool) -> None:
        """Start shipping the log, and the tasks that have waited for the backup's ownership."""
        await self.shipper.start(format_of(self.running().machine))
        if self._fence is not None:
            self._fence.check()  # it may have been taken over while no node ran here
            self._start_tasks()
            self._spawn(self._stand_down_when_displaced())
        if has_upgraded:
            with suppress(StorageError, TimeoutError):  # it goes on, and reports an outage
                await asyncio.wait_for(self.shipper.flush(), _ANSWER_S)

    def check_required(self) -> None:
        """Refuse an empty directory if data is required, and tell how to restore it."""
        backup = "" if self.config.backup.auto_restore else self._backup_name  # that has found none
        with storage_errors(self.directory.path, "open"):
            self.directory.check_required(self.config.node.require_data, backup)

    async def _change_version(self) -> bool:
        """Bring the log to the version of a custom machine; a tool leaves a shared log as it is."""
        if self._upgrade is None:
            return False
        if self.role.is_visitor or (self.role.is_copy and self.shared is not None):
            self._upgrade.refrain()
            return False
        has_upgraded = await self._upgrade.run(self.directory.reached.index)
        await self._plan_last_snapshot()
        return has_upgraded

    async def _plan_last_snapshot(self) -> None:
        versions = self.manager.versions
        # With a shared log or `auto_restore`, the next code may start without this directory.
        is_state_kept = self.manager.keeps_state and self.shared is None and self._fence is None
        if (
            versions is not None
            and versions.is_serving
            and not (is_state_kept or self.role.is_copy)
        ):
            self.last_snapshot = LastSnapshot(
                self.role, self.manager, self.applier, self.snapshotter
            )
            await self.last_snapshot.note_start()

    def _start_background_work(self) -> None:
        if self.traits.kind is MachineKind.CUSTOM and not self.role.is_copy:
            check_decimal_context(self.running().machine)
        if self.running().settings_command and self.running().repeats_settings:
            self._spawn(self._repeat_settings())
        self._spawn(self.snapshot_schedule.run())
        if self.snapshotter.purger.space is not None:
            self._spawn(self.snapshotter.purger.space.watch())
        if self.manager.exchange is not None and not self.role.is_copy:
            self._spawn(self.manager.exchange.run())
        if not (self.role.is_copy and self.manager.evaluates):
            timers = _timer.run_timer(self.applier, self.front.propose_many, self.clock)
            self._jobs.add(self._spawn(timers))

    async def _try_start(self, data_dir: Path) -> None:
        config = trial_config(self.config, data_dir)
        log = checked_log(config.log.engine, config)
        role = Role(waiting_workers=lambda: [True])  # the copy needs no snapshot at its stop
        core = NodeCore(self.source, log, config, self._clock_source, role)
        core._is_trial = True
        await core.start()
        await core.stop()

    def is_replaced(self) -> bool:
        """Tell whether another instance has taken over, under `auto_restore`."""
        return self._fence is not None and self._fence.is_refusing

    async def _stand_down_when_displaced(self) -> None:
        """Run no more jobs, but keep running. After an exit, a restart would take over."""
        while not self.is_replaced():  # noqa: ASYNC110 - a thread sets it
            await asyncio.sleep(_DISPLACED_POLL_S)
        await self._end_jobs(0)

    async def _end_jobs(self, grace_s: float) -> None:
        runner, self._runner = self._runner, None
        if runner is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(grace_s):
                    await runner.finish()
        await cancel_all(self._jobs)

    async def _stop_at(self, event: asyncio.Event) -> None:
        await event.wait()
        self.begin_stop()

    async def _commit_settings(self) -> None:
        command = await self.manager.settings_command(self.shared.node_name if self.shared else "")
        if command is not None:
            await self.proposer.propose(command)

    async def _repeat_settings(self) -> None:
        while True:
            await asyncio.sleep(_SETTINGS_S)
            # The next round retries.
            with suppress(CommitLogError, NotRunningError, ProposalOutcomeUnknown):
                if not self.manager.is_rebuilding:
                    await self._commit_settings()

    async def _start_evaluator(self) -> None:
        if (open_evaluator := self.running().open_evaluator) is None:
            return
        if self.role.is_copy:
            self.applier.at_mark = self.snapshotter.at_mark
            return
        context = NodeContext(
            node=self.shared.node_name if self.shared else "",
            directory=self.directory.path,
            max_entry_bytes=self.log.max_append_bytes,
            machine=lambda: self.running().machine,
            stamp=self.clock.stamp,
            present=self.clock.present,
            append=self.proposer.submit,
            is_rebuilding=lambda: self.manager.is_rebuilding,
            wait_applied=self._wait_for_others,
            repair=self.applier.repair,
            processes=self.role.processes,
            members=self.members,
            reaches_log=self._reaches_log,
            reached_for_s=self.log_abilities.reached_for_s,
            show_check=CheckNote(self.directory.path).show,
            runs_tasks=self.config.node.run_tasks,
            is_visitor=self.role.is_visitor,
        )
        self.front = self.committer = Committer(open_evaluator(context))
        index = await self.committer.evaluator.start()
        self.applier.at_mark = self.snapshotter.at_mark
        self._committing = self._spawn(self.committer.run())
        if self.role.is_visitor:
            return
        covering = self._spawn(self.snapshotter.cover(index))
        if self.shared is None:  # the snapshot of a cluster waits for the other nodes
            await covering
        if self.applier.next_deadline() < math.inf:
            # The wall clock has moved while no node ran: queries must not see overdue timers.
            with suppress(DEngineError):  # `run_timer` tries again
                await self.proposer.propose(b"")
                if self.applier.next_deadline() <= self.applier.times[1]:
                    await self.committer.propose_many([b""])
        if self._fence is None:  # otherwise another instance may be running them by now
            self._start_tasks()

    def _start_tasks(self) -> None:
        if (
            self.committer is not None
            and isinstance(evaluator := self.committer.evaluator, SupportsTasks)
            and self.config.node.run_tasks
        ):
            self._runner = evaluator.open_tasks(self.committer.enqueue)
            self._jobs.add(self._spawn(self._runner.run()))

    async def members(self) -> set[str]:
        """Return the names of the nodes that follow the log; none if that is not known."""
        log = self.log_abilities.cluster
        if log is not None and not self.outage:
            with suppress(TimeoutError):
                async with asyncio.timeout(_ANSWER_S):
                    return {one.name for one in await log.store.members()}
        return set()

    async def _reaches_log(self) -> bool:
        """Tell whether the shared log answers at once; if so, apply what it has."""
        assert self.shared is not None
        try:
            async with asyncio.timeout(_PROMPT_S):
                index = await self.shared.read_barrier()
        except (TimeoutError, DEngineError):
            return False
        await self.applier.wait_applied(index)
        return True

    async def _withdraw(self) -> None:
        """Withdraw this node's offer. If that fails, the others notice that the node is gone."""
        evaluator = offered(self.committer and self.committer.evaluator, SupportsWithdrawal)
        if evaluator is None or self._committing is None or self.manager.is_rebuilding:
            return
        await cancel_all({self._committing})
        with suppress(DEngineError):
            async with asyncio.timeout(_ANSWER_S):
                await evaluator.withdraw()

    async def _wait_for_others(self, index: int) -> None:
        if (polling := self.log_abilities.hurry) is not None and index > self.applier.applied.index:
            polling.hurry()
        await self.applier.wait_applied(index)

    async def _catch_up(self, applied: LogId) -> None:
        last = self.log.last_log_id.index
        if self.shared is not None:
            last = await self.shared.read_barrier()
            if last < applied.index:
                raise DataLossError(
                    f"the state of {self.config.node.name!r} ends at {applied}, but the shared "
                    f"log at index {last}: its servers have lost committed entries; nothing was "
                    "changed"
                )
        await self.applier.wait_applied(last)

    async def _unless_failed(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Wait for work, or raise the failure that ends the applying."""
        assert self._applying is not None
        task = asyncio.create_task(work)
        try:
            await asyncio.wait((task, self._applying), return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            task.cancel()
            raise
        if not task.done() or self.failure is not None:
            task.cancel()
            with suppress(asyncio.CancelledError, DEngineError):
                await task
            raise self.failure or self.refusal()
        return task.result()

    def _spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Run work until the node stops; if it fails, so does the node."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._end_task)
        return task

    def _end_task(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()):
            self._fail(error)

    async def stop(self) -> None:
        """Finish what was accepted, and close everything; may be repeated."""
        if not self.stopped.is_set():
            require_loop(self._loop)
        async with self._life:
            if not self.stopped.is_set():
                await asyncio.shield(self.begin_stop())

    def begin_stop(self) -> asyncio.Task[None]:
        """Return the task that stops the node; the first call creates it."""
        if self._stopping is None:
            self.applier.is_stopping = True
            self._stopping = asyncio.create_task(self._stop())
        return self._stopping

    async def _stop(self) -> None:
        if self.failure is None:
            # An event loop that ends has cancelled the applying.
            with suppress(DEngineError, TimeoutError):
                await self._unless_failed(self._finish())
                await self._unless_failed(self.snapshot_schedule.take_overdue())
                await self._unless_failed(self._leave_snapshot())
        if self.failure is None and self.last_snapshot is not None:
            await self.last_snapshot.keep_differing_state()
        await self._close()

    async def _leave_snapshot(self) -> None:
        if self.last_snapshot is None:
            return
        try:
            async with (
                self.outages.guard() if self.shared else nullcontext(),
                asyncio.timeout(_LAST_SNAPSHOT_S if self.shared else None),
            ):
                await self.last_snapshot.leave()
                self.last_snapshot.has_left = True
        except Exception as exc:  # also a bug of the machine, which must not prevent the stop
            logger.warning("the node stops without a snapshot, so a start replays the log: %r", exc)

    @property
    def owes_snapshot(self) -> bool:
        """Whether the stop has left its snapshot to a process that waits for the directory."""
        return self.last_snapshot is not None and self.last_snapshot.is_left_to_worker

    async def finish_tasks(self) -> None:
        """Start no more tasks, and wait briefly for those that run; commands are still accepted."""
        if self._runner is not None and self._stopping is None and not self.outage:
            with suppress(TimeoutError):
                async with asyncio.timeout(_ANSWER_S):
                    await self._runner.finish()

    async def _finish(self) -> None:
        """Note the time that has passed, and wait for the results of what was accepted."""
        async with asyncio.timeout(_FINISH_S if self.shared else None):
            if self._runner is not None:
                await self._runner.finish()
            with suppress(CutOffError):  # their outcome is unknown then
                async with self.outages.guard() if self.shared else nullcontext():
                    await self._drain()
            self.proposer.refuse(self.refusal())

    async def _drain(self) -> None:
        if self.committer is not None:
            self.committer.refuse(self.refusal())
            await self.committer.drain()
        has_deadline = self.applier.next_deadline() < math.inf
        if has_deadline and not (self.manager.is_rebuilding or self.role.is_visitor):
            with suppress(DEngineError):
                await self.proposer.propose(b"")
        if self.shared is not None and not self.outage:
            await self._withdraw()
        self.proposer.refuse(self.refusal())
        await self.proposer.drain()

    async def _close(self) -> None:
        await self.shipper.close()  # first: it reads the log, and may need a snapshot
        await self.snapshotter.close()
        applying, self._applying = self._applying, None
        self.proposer.is_closed = True
        await cancel_all(self._tasks - {applying})
        try:
            await self._use_log_last()
            # This ends the applier: an entry that is being applied is not interrupted.
            await self.log.close()
            if applying is not None:
                await asyncio.wait([applying])
            is_sound = isinstance(self.failure, UpgradeRequiredError | None)
            await self.defragmenter.close()
            await self.manager.close(self.applier.applied, is_sound=is_sound)
        except Exception as exc:  # what was acknowledged is in the log
            logger.warning("the state was not closed, the next start checks it: %s", exc)
        finally:
            if self.committer is not None:
                self.committer.evaluator.close()
            self.reads.close()
            self.directory.close()
            self._end_waiting()
            self.stopped.set()
            if applying is not None:
                logger.info("node %s has stopped", self.config.node.name)

    async def _use_log_last(self) -> None:
        """Tell the last second's answers, which edited code may replay next; report a command."""
        is_log_sound = not self.outage and (self.failure is None or self._remedy is not None)
        if self.manager.exchange is not None and is_log_sound:
            await self.manager.exchange.finish()
        if self._remedy is not None:
            await self._remedy.report_after_search()

    def _fail(self, error: BaseException) -> None:
        """Stop because log or machine failed. No entry is skipped to go on (NODE-8)."""
        if self.failure is None:
            if (failed := failed_command(error)) is not None:
                is_copy = self.role.is_copy or self._is_trial
                self._remedy = Remedy(failed, error, self.config, self.manager, is_copy)
                self._remedy.report(may_wait=self._stopping is None)
            else:
                logger.error("node %s stops: %s", self.config.node.name, error)
            self.failure = error
            # A built-in machine diverges only on a faulty disk, which a restart may well repair.
            if isinstance(error, StateDivergenceError) and self.manager.is_custom:
                self.directory.note_divergence(error)
            self._end_waiting()
            self.begin_stop()

    def _end_waiting(self) -> None:
        reason = f"the node stopped ({self.failure})" if self.failure else "the node stopped"
        self.proposer.fail(self.refusal(), reason)
        if self.committer is not None:
            self.committer.fail(self.refusal(), reason)
        self.applier.fail(self.refusal())

    def refusal(self) -> NotRunningError:
        """Return the error for a call that arrives while the node does not run."""
        name = self.config.node.name
        if self.failure is not None:
            return NotRunningError(f"node {name!r} has failed: {self.failure}; nothing changed")
        return NotRunningError(f"node {name!r} is not running; nothing changed")

    def running(self) -> Capabilities:
        """Return what the machine in use offers, or raise `NotRunningError`."""
        can = self.manager.can
        if can is None or self.failure is not None or self.stopped.is_set():
            raise self.refusal()
        return can

    def running_here(self) -> None:
        """Raise unless the node runs, and on the event loop of the caller."""
        self.running()
        require_loop(self._loop)

    def operations(self, can: Capabilities) -> SupportsOperations:
        """Return the typed commands and queries of a machine; raise unless it is a `Machine`."""
        if can.operations is None:
            raise UnsupportedError(f"{self.source.name!r} is no Machine")
        return can.operations

    def entrance(self) -> Proposer | Committer:
        """Return the part that takes the commands of clients."""
        if self.committer is None and self.manager.evaluates:
            raise self.refusal()  # it is starting: no client's bytes may reach the log
        if self._upgrade is not None and self._upgrade.is_pending:
            raise self.refusal()  # a command would precede the entry of its version
        return self.front

    def keeps_sessions(self) -> bool:
        """Tell whether the node keeps the sessions, which it does for a custom machine."""
        self.running()
        return self.manager.is_custom

    async def propose_envelope(self, envelope: bytes) -> ApplyResult:
        """Commit a command of a session that the node keeps; `ApplyInSession` has the rules.

        Raises:
            UnsupportedError: the machine has its own sessions, or the log cannot carry any.
            CommitLogError: also if a node of an earlier release follows the log.
        """
        self.running_here()
        session_id, sequence, command = (envelope := Envelope(envelope)).unwrap()
        if sequence and not session_id:
            return ApplyResult(0, Outcome.APPLIED if self.keeps_sessions() else Outcome.REJECTED)
        if not self.keeps_sessions():
            raise UnsupportedError(f"{self.source.name!r} keeps its own sessions")
        if not self.log_abilities.carries_envelopes:
            raise UnsupportedError(
                f"the log {type(self.log).__name__!r} does not support sessions of a custom state "
                "machine; use the log 'embedded' or a SharedLog"
            )
        log = self.log_abilities.cluster
        if log is not None and not self.manager.sessions.is_used:
            await log.require_envelope_readers()
        if not sequence:
            versions = self.manager.versions
            if versions is not None and not versions.admits_sender(formats_in(command)):
                return refusal_by(versions.own)
            # Not the entry's index, which a restored log would give to a second session.
            envelope = Envelope.of(secrets.randbits(63) or 1, 0)
        return await self.entrance().propose(envelope)

    @property
    def outage(self) -> str:
        """Why the node has been cut off from its shared log for some seconds; otherwise empty."""
        return "" if self.stopped.is_set() else self.log_abilities.outage

    # For the servers and tools of this package

    async def local_revisions(self) -> tuple[int, int]:
        """Return `Node.revisions` as far as this node has applied the log."""
        return await self.reads.run(ReadConsistency.EVENTUAL, lambda can: can.revisions())

    async def known_revisions(self) -> tuple[int, int]:
        """Return `Node.revisions`; the local ones if the node is cut off."""
        with suppress(CutOffError):
            async with self.outages.guard() if self.shared is not None else nullcontext():
                await self.reads.barrier()
        return await self.local_revisions()

    def commit_own(self, request: Any) -> Awaitable[Any]:
        """Hand the evaluator a request without parsing it, even one that no client may send."""
        if self.committer is None:
            raise self.refusal()
        return self.committer.enqueue(request)

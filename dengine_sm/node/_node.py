"""A node: commits commands to a log, applies them to a state machine, and answers reads.

propose ─▶ (Committer ─▶ evaluate ─▶) Proposer ─▶ log ─▶ Applier ─▶ MachineManager.apply ─▶ result
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import shutil
from collections.abc import AsyncGenerator, Callable, Coroutine, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from types import TracebackType
from typing import TYPE_CHECKING, Any, ParamSpec, Self, TypeVar, cast

import attrs

from dengine_sm._base.clock import Clock, LogClock
from dengine_sm._base.deprecation import warn
from dengine_sm._base.loop_guard import cancel_all, require_loop, running_loop
from dengine_sm._base.signatures import offered
from dengine_sm._base.threads import in_thread
from dengine_sm.config import HistorySection, NodeConfig
from dengine_sm.contract import (
    ApplyResult,
    LogId,
    ReadConsistency,
    ScanResult,
    SnapshotMetadata,
    SupportsOperations,
    SupportsTasks,
    TaskRunner,
)
from dengine_sm.errors import (
    CommitLogError,
    CorruptionError,
    DataLossError,
    DEngineError,
    NotRunningError,
    ProposalOutcomeUnknown,
)
from dengine_sm.kv import Event, KeyValue, Lease, Range, RangeAnswer, Transaction, TransactionAnswer
from dengine_sm.kv._reads import operations_in
from dengine_sm.log._optional import SupportsSyncTimes
from dengine_sm.log.contract import (
    CommitLog,
    SharedCommitLog,
    SupportsClusterId,
    SupportsComparison,
    SupportsHurry,
    SupportsOutage,
)
from dengine_sm.node import _timer
from dengine_sm.node._applier import Applier
from dengine_sm.node._capabilities import Capabilities, SupportsReadSets, is_reproducible
from dengine_sm.node._committer import Committer, NodeContext
from dengine_sm.node._directory import DataDirectory
from dengine_sm.node._lifecycle import MachineManager, MachineSource, format_of
from dengine_sm.node._outage import OutageGuard
from dengine_sm.node._preflight import check_log
from dengine_sm.node._proposer import Proposer
from dengine_sm.node._reads import Reads
from dengine_sm.node._session import Once, Session, open_session
from dengine_sm.node._snapshotter import Snapshotter
from dengine_sm.node._status import CutOffError, NodeStatistics, NodeStatus
from dengine_sm.snapshots import SnapshotStore, send_files

if TYPE_CHECKING:
    from dengine_sm.application import Command, Machine, Part, Query

_LINEARIZABLE = ReadConsistency.LINEARIZABLE
_EVENTUAL = ReadConsistency.EVENTUAL
_FEW_REVISIONS = 100
"""Reading their events takes less time than waiting for a thread under load."""
_FINISH_S = 15.0
"""Servers that are gone keep a node no longer from stopping; an election takes up to 10."""
_SETTINGS_S = 60.0
_NOTHING: Any = object()

P = ParamSpec("P")
R = TypeVar("R")
M = TypeVar("M", bound="Part")

logger = logging.getLogger("dengine_sm.node")


class Node:
    """Runs a state machine; made by `NodeBuilder`, used as an async context manager.

    All methods belong to the event loop that started the node. Commands, queries, snapshots and
    `stop` raise `RuntimeError` elsewhere; `connect` works in any thread and process.
    """

    def __init__(
        self,
        source: MachineSource,
        log: CommitLog,
        config: NodeConfig,
        clock: Clock,
        *,
        shutdown_event: asyncio.Event | None = None,
    ) -> None:
        self._shutdown_event = shutdown_event
        self._processes: object = None
        self._is_copy = False
        self._history: Callable[[], HistorySection] = lambda: config.history
        self.config = config
        self._source = source
        self._log = log
        self._shared = cast("SharedCommitLog", log) if log.is_shared else None
        self._polling = offered(self._shared, SupportsHurry)
        self._directory = DataDirectory(config.node.data_dir)
        self._store = SnapshotStore(self._directory.snapshots)
        self._clock_source = clock
        self._cluster_id = 1
        self._outages = OutageGuard(lambda: self.outage)
        self._life = asyncio.Lock()
        """Held while the node starts or stops."""
        self._renew()
        self._stopped.set()
        self._applier.fail(self._refusal())

    def _renew(self) -> None:
        """Forget the life before, and its event loop."""
        self._loop, self._pid = running_loop(), os.getpid()
        self._clock = LogClock(self._clock_source)
        self._manager = MachineManager(self._source, self._directory, self._store, self._log)
        self._proposer = Proposer(self._log)
        self._committer: Committer | None = None
        self._runner: TaskRunner | None = None
        self._front: Proposer | Committer = self._proposer
        """Takes the commands of clients."""
        self._applier = Applier(
            self._manager, self._log, self._proposer, self._directory.path, self._spawn
        )
        self._reads = Reads(self._manager, self._applier, self._log, self._running, self._clock)
        self._snapshotter = Snapshotter(
            self._manager,
            self._log,
            self._store,
            min_log_bytes=self.config.snapshot.min_log_bytes,
            history=self._history,
            on_damage=self._applier.on_damage,
        )
        self._tasks: set[asyncio.Task[Any]] = set()
        self._applying: asyncio.Task[None] | None = None
        self._failure: BaseException | None = None
        self._stopping: asyncio.Task[None] | None = None
        self._stopped = asyncio.Event()

    # Starting and stopping

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._pid == os.getpid():  # a forked child that exits leaves the node to its parent
            await self.stop()

    async def start(self) -> None:
        """Open log and state, apply what is committed, and accept proposals; may be repeated.

        Raises:
            DataLossError: something that was committed is missing; nothing was changed.
            DEngineError: log or state could not be opened; everything is closed again.
        """
        async with self._life:
            if not self._stopped.is_set():
                return
            self._renew()
            try:
                await self._open()
            except BaseException as exc:
                self._failure = self._failure or exc
                await asyncio.shield(self._begin_stop())
                raise

    async def _open(self) -> None:
        config = self.config
        await self._manager.open_directory(config.node.require_data, self._clock_source.wall_ms())
        await self._log.open(self._clock, is_new=self._directory.is_new)
        check_log(type(self._log).__name__, self._log, is_open=True)
        await in_thread(self._store.open)
        await in_thread(self._snapshotter.open)
        await self._manager.open()
        if self._shared is None:
            self._cluster_id = await in_thread(self._directory.cluster_id)
        elif (identified := offered(self._shared, SupportsClusterId)) is not None:
            self._cluster_id = identified.cluster_id
        comparing = offered(self._shared, SupportsComparison)
        if comparing is not None and is_reproducible(machine := self._source.sample()):
            comparing.compare_snapshots(format_of(machine))
        applied, applier = self._manager.applied, self._applier
        # Entries before an evaluator's start may be of an older format, whose snapshots differ.
        if not self._manager.evaluates:
            applier.at_mark = self._snapshotter.at_mark
        self._applying = self._spawn(applier.run())
        await self._unless_failed(self._catch_up(applied))
        what = "new and empty" if applier.applied == LogId.ZERO else f"opened, at {applier.applied}"
        if times := self._running().times:
            self._clock.observe(*times())  # a snapshot may come from another log
            applier.times = max(applier.times, times())  # a stored state replays no entry
        for lane in self._proposer.lanes:
            self._spawn(self._proposer.run(lane, self._running().upgrade_commands))
        self._proposer.resume()
        self._proposer.accept()
        await self._unless_failed(self._commit_settings())
        await self._unless_failed(self._start_evaluator())
        if self._running().settings_command and self._running().repeats_settings:
            self._spawn(self._repeat_settings())
        self._spawn(self._snapshotter.run())
        if not (self._is_copy and self._manager.evaluates):
            self._spawn(_timer.run_timer(applier, self._front.propose_many, self._clock))
        if self._shutdown_event is not None:
            self._spawn(self._stop_at(self._shutdown_event))
        logger.info("node %s has started: its state is %s", config.node.name, what)

    async def _stop_at(self, event: asyncio.Event) -> None:
        await event.wait()
        self._begin_stop()

    async def _commit_settings(self) -> None:
        command = await self._manager.settings_command(
            self._shared.node_name if self._shared else ""
        )
        if command is not None:
            await self._proposer.propose(command)

    async def _repeat_settings(self) -> None:
        while True:
            await asyncio.sleep(_SETTINGS_S)
            # The next round retries.
            with suppress(CommitLogError, NotRunningError, ProposalOutcomeUnknown):
                if not self._manager.is_rebuilding:
                    await self._commit_settings()

    async def _start_evaluator(self) -> None:
        if (open_evaluator := self._running().open_evaluator) is None:
            return
        if self._is_copy:
            self._applier.at_mark = self._snapshotter.at_mark
            return
        context = NodeContext(
            node=self._shared.node_name if self._shared else "",
            directory=self._directory.path,
            max_entry_bytes=self._log.max_append_bytes,
            machine=lambda: self._running().machine,
            stamp=self._clock.stamp,
            present=self._clock.present,
            append=self._proposer.submit,
            is_rebuilding=lambda: self._manager.is_rebuilding,
            wait_applied=self._wait_for_others,
            repair=self._applier.repair,
            processes=self._processes,
        )
        self._front = self._committer = Committer(open_evaluator(context))
        index = await self._committer.evaluator.start()
        self._applier.at_mark = self._snapshotter.at_mark
        self._spawn(self._committer.run())
        covering = self._spawn(self._snapshotter.cover(index))
        if self._shared is None:  # that of a cluster waits for the other nodes
            await covering
        if self._applier.next_deadline() < math.inf:
            # The wall clock has moved while no node ran: queries must not see overdue timers.
            with suppress(DEngineError):  # `run_timer` tries again
                await self._proposer.propose(b"")
                if self._applier.next_deadline() <= self._applier.times[1]:
                    await self._committer.propose_many([b""])
        if (
            isinstance(evaluator := self._committer.evaluator, SupportsTasks)
            and self.config.node.run_tasks
        ):
            self._runner = evaluator.open_tasks(self._committer.enqueue)
            self._spawn(self._runner.run())

    async def _wait_for_others(self, index: int) -> None:
        if self._polling is not None and index > self._applier.applied.index:
            self._polling.hurry()
        await self._applier.wait_applied(index)

    async def _catch_up(self, applied: LogId) -> None:
        last = self._log.last_log_id.index
        if self._shared is not None:
            last = await self._shared.read_barrier()
            if last < applied.index:
                raise DataLossError(
                    f"the state of {self.config.node.name!r} ends at {applied}, but the shared "
                    f"log at index {last}: its servers have lost committed entries; nothing was "
                    "changed"
                )
        await self._applier.wait_applied(last)

    async def _unless_failed(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Wait for work, or raise the failure that ends the applying."""
        assert self._applying is not None
        task = asyncio.create_task(work)
        await asyncio.wait((task, self._applying), return_when=asyncio.FIRST_COMPLETED)
        if not task.done() or self._failure is not None:
            task.cancel()
            with suppress(asyncio.CancelledError, DEngineError):
                await task
            raise self._failure or self._refusal()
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
        if not self._stopped.is_set():
            require_loop(self._loop)
        async with self._life:
            if not self._stopped.is_set():
                await asyncio.shield(self._begin_stop())

    def _begin_stop(self) -> asyncio.Task[None]:
        if self._stopping is None:
            self._applier.is_stopping = True
            self._stopping = asyncio.create_task(self._stop())
        return self._stopping

    async def _stop(self) -> None:
        if self._failure is None:
            # An event loop that ends has cancelled the applying.
            with suppress(DEngineError, TimeoutError):
                await self._unless_failed(self._finish())
                await self._unless_failed(self._snapshotter.pay_off())
        await self._close()

    async def _finish(self) -> None:
        """Note the time that has passed, and wait for the results of what was accepted."""
        async with asyncio.timeout(_FINISH_S if self._shared else None):
            if self._runner is not None:
                await self._runner.finish()
            if self._committer is not None:
                self._committer.refuse(self._refusal())
                await self._committer.drain()
            if self._applier.next_deadline() < math.inf and not self._manager.is_rebuilding:
                with suppress(DEngineError):
                    await self._proposer.propose(b"")
            self._proposer.refuse(self._refusal())
            await self._proposer.drain()

    async def _close(self) -> None:
        await self._snapshotter.close()
        applying, self._applying = self._applying, None
        await cancel_all(self._tasks - {applying})
        try:
            # This ends the applier: an entry that is being applied is not interrupted.
            await self._log.close()
            if applying is not None:
                await asyncio.wait([applying])
            await self._manager.close(self._applier.applied, is_sound=self._failure is None)
        except Exception as exc:  # what was acknowledged is in the log
            logger.warning("the state was not closed, the next start checks it: %s", exc)
        finally:
            if self._committer is not None:
                self._committer.evaluator.close()
            self._reads.close()
            self._directory.close()
            self._end_waiting()
            self._stopped.set()
            if applying is not None:
                logger.info("node %s has stopped", self.config.node.name)

    def _fail(self, error: BaseException) -> None:
        """Stop because log or machine failed. No entry is skipped to go on (NODE-8)."""
        if self._failure is None:
            logger.error("node %s stops: %s", self.config.node.name, error)
            self._failure = error
            self._end_waiting()
            self._begin_stop()

    def _end_waiting(self) -> None:
        reason = f"the node stopped ({self._failure})" if self._failure else "the node stopped"
        self._proposer.fail(self._refusal(), reason)
        if self._committer is not None:
            self._committer.fail(self._refusal(), reason)
        self._applier.fail(self._refusal())

    def _refusal(self) -> NotRunningError:
        name = self.config.node.name
        if self._failure is not None:
            return NotRunningError(f"node {name!r} has failed: {self._failure}; nothing changed")
        return NotRunningError(f"node {name!r} is not running; nothing changed")

    async def wait_stopped(self) -> None:
        """Wait until the node has stopped.

        Raises:
            DEngineError: the failure that stopped it.
        """
        await self._stopped.wait()
        if self._failure is not None:
            raise self._failure

    # Proposing

    def propose(self, command: bytes) -> Coroutine[Any, Any, ApplyResult]:
        """Commit a command, and return what applying it gave.

        Cancelling does not take the command back. Small commands pass those over 64 KB that wait:
        await a command before you propose one that has to come later.

        Raises:
            NotRunningError: the node is stopped; nothing was proposed.
            CommitLogError: the log refused; nothing was committed.
            ProposalOutcomeUnknown: the command may or may not be committed.
            TypeError: the command calls a method of a `Machine` with wrong arguments.
        """
        return self._entrance().propose(command)

    def submit(self, command: bytes) -> asyncio.Future[ApplyResult]:
        """Do what `propose` does, for callers that need a future."""
        return self._entrance().submit(command)

    async def propose_many(self, commands: Sequence[bytes]) -> Sequence[ApplyResult]:
        """Commit commands in order and return their results; other proposals may come between.

        Raises:
            NotRunningError, CommitLogError: as for `propose`.
            ProposalOutcomeUnknown: some, all or none of the commands may be committed.
        """
        return await self._entrance().propose_many(commands)

    def _entrance(self) -> Proposer | Committer:
        if self._committer is None and self._manager.evaluates:
            raise self._refusal()  # it is starting: no client's bytes may reach the log
        return self._front

    async def open_session(self, *, timeout_s: float = 30.0) -> Session:
        """Open a session, in which no command is executed twice; see `open_session`."""
        return await open_session(self.propose, timeout_s=timeout_s)

    @property
    def cluster_id(self) -> int:
        """Id of the store, in `[1, 2**63)`; known once the node has started.

        It is equal on all nodes of a cluster, lasts over restarts, and is new after a restore.
        On a shared log without `SupportsClusterId`, it is 1.
        """
        return self._cluster_id

    @property
    def outage(self) -> str:
        """Why the node has been cut off from its shared log for some seconds; otherwise empty.

        Its state falls behind meanwhile. It reconnects and catches up by itself.
        """
        log = None if self._stopped.is_set() else offered(self._shared, SupportsOutage)
        return "" if log is None else log.outage

    def unless_cut_off(self) -> AbstractAsyncContextManager[None]:
        """Return a context that cancels its block during an `outage`, like `asyncio.timeout`.

        Without it, `watch` and `events` are silent until the node reaches the log again.

        Raises:
            CutOffError: the node is cut off on entering, or before the block ends.
        """
        return self._outages.guard()

    @property
    def last_applied(self) -> LogId:
        """Id of the last entry applied."""
        return self._applier.applied

    async def tick(self) -> None:
        """Apply what has become due by now, such as keys that expire and scheduled commands.

        The node does this by itself when something is due and nobody writes.
        """
        await _timer.tick(self._applier, self._entrance().propose_many)

    # Applications

    @property
    def machine_class(self) -> type[Machine]:
        """The `Machine` class in force."""
        return cast("type[Machine]", self._operations(self._running()).machine_class())

    def _operations(self, can: Capabilities) -> SupportsOperations:
        if can.operations is None:
            raise DEngineError(f"{self._source.name!r} is no Machine: use propose and read")
        return can.operations

    async def execute(self, call: Command[M, P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run a command of a `Machine`, such as `execute(Inventory.add, "chair", 1)`.

        Raises:
            Rejected: the command refused; a subclass arrives as itself, with its fields.
            CommandFailed: the command has a bug; nothing has changed.
            DEngineError: as for `propose`.
        """
        request = self._operations(self._running()).request_for(call, args, kwargs)
        if self._committer is None:
            raise self._refusal()
        value: R = await self._committer.enqueue(request)
        return value

    def once(self, key: str, *, timeout_s: float = 30.0) -> Once:
        """Return what runs a command under an idempotency key: `once(key).execute(...)`."""
        self._operations(self._running())
        return Once(key, self.propose, timeout_s=timeout_s)

    async def query(self, call: Query[M, P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run a query of a `Machine`, on one state, while commands go on."""
        if isinstance(request := cast("object", call), bytes):
            return cast("R", await cast("Any", self._query_bytes)(request, *args, **kwargs))
        value: R = await self._reads.run(
            _LINEARIZABLE,
            lambda can: self._operations(can).run_query(call, args, kwargs),
            is_query=True,
        )
        return value

    async def _query_bytes(
        self, request: bytes, *, consistency: ReadConsistency = _LINEARIZABLE
    ) -> Any:
        warn("Node.query(bytes)", "use a @query method of a Machine")
        return await self._reads.run(consistency, lambda can: can.query(request))

    async def watch(
        self, call: Query[M, P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> AsyncGenerator[R]:
        """Yield what a query returns, and again whenever that has changed."""
        last, read = _NOTHING, dict[Any, Any]()

        def rerun(can: Capabilities) -> Any:
            if (machine := offered(can.operations, SupportsReadSets)) is None:
                return self._operations(can).run_query(call, args, kwargs)
            return (
                machine.run_query(call, args, kwargs, read) if machine.has_changed(read) else last
            )

        while True:
            index = self._applier.applied.index
            value = await self._reads.run(_LINEARIZABLE, rerun, is_query=True)
            if value is not last and value != last:
                yield value
                last = value
            await self._applier.wait_applied(index + 1)

    # Snapshots

    async def take_snapshot(self) -> SnapshotMetadata:
        """Take a snapshot now, and purge the log behind the one before.

        Raises:
            StorageError, SnapshotError: nothing was published; the node goes on.
        """
        self._running_here()
        return (await self._snapshotter.take()).metadata

    async def backup(self) -> AsyncGenerator[bytes]:
        """Take a snapshot, and yield it as a tar archive, for `dengine-sm restore`.

        Raises:
            StorageError, SnapshotError: as for `take_snapshot`.
        """
        self._running_here()
        if self._applier.next_deadline() < math.inf:
            with suppress(DEngineError):  # the remaining TTLs are those at the last entry
                await self._entrance().propose_many([b""])
        pieces = send_files((await self._snapshotter.take()).directory)
        while piece := await in_thread(next, pieces, b""):
            yield piece

    async def defragment(self) -> None:
        """Give unused disk space back, by replacing the state with one from a fresh snapshot.

        Reads and writes go on meanwhile. The disk needs room for the snapshot and the new state.
        For a state in memory, and a machine given as an instance, this only takes the snapshot.

        Raises:
            StorageError, SnapshotError: the old state stays in use; the node goes on.
            NotRunningError: the node is stopped.
        """
        self._running_here()
        await self._manager.defragment(self._snapshotter.take)

    def state_bytes(self) -> int:
        """Return the size of the state's files, without log and snapshots; cheap enough to poll.

        In memory it is an estimate. For a state that the node cannot measure, such as one on a
        server, it is the size of the newest snapshot.
        """
        size, newest = self._manager.state_bytes(), self._snapshotter.newest
        return size if size is not None else newest.size_bytes if newest else 0

    # Reads

    def _running(self) -> Capabilities:
        can = self._manager.can
        if can is None or self._failure is not None or self._stopped.is_set():
            raise self._refusal()
        return can

    def _running_here(self) -> None:
        self._running()
        require_loop(self._loop)

    def immediate_get(
        self, consistency: ReadConsistency = _LINEARIZABLE
    ) -> Callable[[bytes], bytes | None] | None:
        """Return a function that reads one value without waiting; None if a read must wait.

        For use at once. When it raises `CorruptionError`, `read` repairs the state.
        """
        machine = self._manager.machine
        if machine is None or (self._shared is not None and consistency is _LINEARIZABLE):
            return None
        return machine.get

    async def read(
        self, key: bytes, *, consistency: ReadConsistency = _LINEARIZABLE
    ) -> bytes | None:
        """Read one value; None when the key is absent.

        Raises:
            NotRunningError: the node is stopped.
            StorageError: the storage failed.
        """
        get = self.immediate_get(consistency)
        if get is None:
            await self._reads.barrier()
            get = self.immediate_get(ReadConsistency.EVENTUAL)
        assert get is not None
        try:
            return get(key)
        except CorruptionError:
            return await self._reads.run(consistency, lambda can: can.machine.get(key))

    async def read_many(
        self, keys: Sequence[bytes], *, consistency: ReadConsistency = _LINEARIZABLE
    ) -> list[bytes | None]:
        """Read several values, at one point in time."""
        return await self._reads.get_many(consistency, keys)

    async def scan(
        self,
        prefix: bytes = b"",
        *,
        limit: int | None = None,
        start_after: bytes | None = None,
        max_bytes: int | None = None,
        consistency: ReadConsistency = _LINEARIZABLE,
    ) -> ScanResult:
        """List entries in key order, at one point in time; see `SupportsScan.scan_prefix`."""
        options = {"limit": limit, "start_after": start_after, "max_bytes": max_bytes}
        return await self._reads.run(consistency, lambda can: can.scan_prefix(prefix, **options))

    async def count(self) -> int:
        """Return the number of live entries in the state; may take time in proportion."""
        return await self._reads.run(_EVENTUAL, lambda can: can.machine.len())

    def announce(self, address: str) -> None:
        """Tell the other nodes of a shared log where clients reach this one."""
        if self._shared is not None:
            self._shared.announce(address)

    def users(self) -> bytes | None:
        """Return the latest `SetUsers`, see `dengine_sm.users`; None if no state machine has it."""
        can = self._manager.can
        users = can.users() if can and can.users else None
        return users if isinstance(users, bytes) else None  # else the method is the machine's own

    # The key-value store

    async def range(
        self,
        request: Range,
        *,
        max_bytes: int | None = None,
        consistency: ReadConsistency = _LINEARIZABLE,
    ) -> RangeAnswer:
        """Read keys of the key-value store with their revisions, also as they were.

        Args:
            request: which keys, and what of them.
            max_bytes: if they have more, the answer has no keys, and `more` is set.
            consistency: what the answer may miss.

        Raises:
            RevisionError: the revision is compacted, or in the future.
        """
        return await self._reads.run(consistency, lambda can: can.range(request, max_bytes))

    async def range_page(
        self, request: Range, max_bytes: int, *, consistency: ReadConsistency = _LINEARIZABLE
    ) -> RangeAnswer:
        """Read the first keys of a range, about `max_bytes`, without scanning the rest.

        `count` is that of the page, and `more` tells whether keys follow. Sorting, filters and
        `count_only` are ignored.

        Raises:
            RevisionError: the revision is compacted, or in the future.
        """
        return await self._reads.run(consistency, lambda can: can.range_page(request, max_bytes))

    async def read_transaction(
        self,
        transaction: Transaction,
        max_bytes: int,
        *,
        consistency: ReadConsistency = _LINEARIZABLE,
    ) -> TransactionAnswer | None:
        """Answer a read-only transaction at one point in time, without a log entry.

        Returns:
            None if the answer exceeds `max_bytes`, or takes a scan of over a million keys.

        Raises:
            RevisionError: a revision is compacted, or in the future.
            ValueError: the transaction has a put or a delete.
            NotImplementedError: the state machine has no `read_transaction`; use `propose`.
        """
        if not all(isinstance(one, Range) for one in operations_in(transaction)):
            raise ValueError("the transaction has a put or a delete: use propose")
        return await self._reads.run(
            consistency, lambda can: can.read_transaction(transaction, max_bytes)
        )

    def entry_at_once(
        self, key: bytes, consistency: ReadConsistency = _LINEARIZABLE
    ) -> tuple[int, KeyValue | None] | None:
        """Return the store's revision and one key without waiting; None if `range` has to."""
        read = self._manager.can.entry_at_once if self._manager.can else None
        if read is None or (self._shared is not None and consistency is _LINEARIZABLE):
            return None
        try:
            return read(key)
        except DEngineError:  # `range` repairs the state, or says more
            return None

    async def events(
        self,
        revision: int = 0,
        key: bytes = b"",
        end: bytes = b"\0",
        *,
        max_bytes: int | None = None,
    ) -> AsyncGenerator[tuple[int, Sequence[Event]]]:
        """Yield the store's revision when it has risen, and what changed since the last time.

        Every change comes once, in order, and whole revisions together. Nothing is queued: a
        slow reader reads from the history.

        Args:
            revision: of the first changes; 0 for those after this call.
            key: begins the range of keys; others are left out.
            end: as in `Range`; all keys unless given.
            max_bytes: yield about so much at a time, each part with the last revision it covers.

        Raises:
            RevisionError: the history does not reach back so far, also when the reader is too slow.
        """

        def read_few(can: Capabilities) -> tuple[int, list[Event]] | None:
            return can.events_at_once(revision, key, end)

        def read(can: Capabilities) -> tuple[int, list[Event]]:
            if max_bytes is None or can.events_page is None:
                return can.events(revision, key, end)
            return can.events_page(revision, key, end, max_bytes)

        index = 0
        while True:
            read_up_to, index = index, self._applier.applied.index
            latest, _ = await self._reads.soon(True, lambda can: can.revisions())
            revision = revision or latest + 1
            if revision <= latest:
                are_few = latest - revision < _FEW_REVISIONS
                are_few &= self._applier.long_index <= read_up_to
                found = await self._reads.soon(True, read_few) if are_few else None
                if found is None:
                    found = await self._reads.run(_EVENTUAL, read)
                yield found
                revision = found[0] + 1
            if revision > latest:
                await self._applier.wait_applied(index + 1)

    async def revisions(self) -> tuple[int, int]:
        """Return the revision of the key-value store, and the oldest one that can be read."""
        return await self._reads.run(_LINEARIZABLE, lambda can: can.revisions())

    async def leases(self) -> list[int]:
        """Return the leases that were granted and have not ended; the next to end is first."""
        return await self._reads.run(_LINEARIZABLE, lambda can: can.leases())

    async def lease(self, lease: int) -> Lease | None:
        """Return a lease with its keys, and its time to live as of now; None if it has ended."""
        found, times = await self._reads.run(
            _LINEARIZABLE, lambda can: (can.lease(lease), can.times() if can.times else None)
        )
        if found is None:
            return None
        passed_ms = max(0, self._clock.elapsed_ms() - (times or self._applier.times)[1])
        return attrs.evolve(found, remaining_ms=max(0, found.remaining_ms - passed_ms))

    async def describe_log(self) -> Mapping[str, Any] | None:
        """Return what a shared log knows of its servers and nodes; None for a log of one node."""
        if self._shared is None or self._stopped.is_set():
            return None
        try:
            async with self.unless_cut_off():
                return await self._shared.describe()
        except CutOffError as exc:
            return {"error": str(exc), "cut_off": True}
        except DEngineError as exc:
            return {"error": str(exc)}

    async def describe_machine(self) -> Mapping[str, Any] | None:
        """Return which versions of a `Machine` are in use; None for another state machine."""
        if self._manager.can is None or self._manager.can.operations is None:
            return None
        try:
            return await self._reads.run(
                _EVENTUAL, lambda can: self._operations(can).describe_machine()
            )
        except DEngineError as exc:
            return {"error": str(exc)}

    async def wait_ready(self) -> None:
        """Return when a command that is proposed now can be committed and applied.

        A shared log commits a barrier for this, which needs a majority of its servers; callers at
        the same time share it. After a refused append, an empty entry is appended.

        Raises:
            DEngineError: why the node is not ready.
        """
        await self._reads.barrier()
        await self._applier.wait_applied(0)
        if self._proposer.is_log_refusing or not self._proposer.is_accepting:
            await self._proposer.propose(b"")

    def _free_bytes(self) -> int:
        with suppress(OSError):
            return shutil.disk_usage(self.config.node.data_dir).free
        return 0

    def statistics(self) -> NodeStatistics:
        """Return what was counted since the node was started."""
        newest = self._snapshotter.newest
        taken_at = 0.0
        if newest is not None:
            with suppress(OSError):
                taken_at = newest.directory.stat().st_mtime
        is_open = not self._stopped.is_set()
        index = newest.metadata.last_included.index if newest else 0
        timed = offered(self._log, SupportsSyncTimes)
        return NodeStatistics(
            commands=self._front.durations,
            syncs=None if timed is None else timed.syncs,
            pending=self._front.pending,
            failed=self._front.failed,
            replay_bytes=self._log.bytes_since(index) if is_open else 0,
            snapshot_bytes=newest.size_bytes if newest else 0,
            free_bytes=self._free_bytes(),
            snapshot_time=taken_at,
        )

    def status(self) -> NodeStatus:
        """Return what the node knows of itself; answers also while it is stopped."""
        newest = self._snapshotter.newest
        is_open = not self._stopped.is_set()
        status = NodeStatus(
            name=self.config.node.name,
            backend=self._source.name,
            running=self._proposer.is_accepting,
            last_applied=self._applier.applied,
            commit_index=self._log.last_log_id.index,
            first_index=self._log.first_index if is_open else 0,
            snapshot=newest.metadata if newest else None,
            failure=None if self._failure is None else str(self._failure),
            last_log_id=self._log.last_log_id,
            in_flight=self._front.pending,
            outage=self.outage,
        )
        machine = self._manager.machine
        object.__setattr__(status, "_count", lambda: 0 if machine is None else machine.len())
        return status

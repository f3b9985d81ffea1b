"""A node: commits commands to a log, applies them to a state machine, and answers reads.

propose ─▶ Proposer ─▶ log.append ─▶ log.follow ─▶ MachineHost.apply ─▶ result
"""

from __future__ import annotations

import asyncio
import heapq
import logging
import math
import shutil
from collections.abc import AsyncGenerator, Callable, Coroutine, Mapping, Sequence
from contextlib import aclosing, suppress
from itertools import count
from types import TracebackType
from typing import Any, ParamSpec, Self, TypeVar, cast

import attrs

from dengine_sm._compat import arguments, puts
from dengine_sm._compat.names import old_arguments, old_members
from dengine_sm.application import Application, Command, Machine, Query, result_of
from dengine_sm.clock import Clock, LogClock
from dengine_sm.config import NodeConfig
from dengine_sm.contract import (
    ApplyResult,
    LogId,
    ReadConsistency,
    ScanResult,
    SnapshotMetadata,
)
from dengine_sm.durations import Durations
from dengine_sm.errors import (
    CommitLogError,
    CorruptionError,
    DataLossError,
    DEngineError,
    NotRunningError,
    ProposalOutcomeUnknown,
    StorageError,
)
from dengine_sm.files import has_room, is_full_disk
from dengine_sm.kv import Event, KeyValue, Lease, Range, RangeAnswer
from dengine_sm.log.contract import Coming, CommitLog, PurgedError, SharedCommitLog, SnapshotMark
from dengine_sm.log.worker import in_thread
from dengine_sm.node.directory import DataDirectory
from dengine_sm.node.host import MachineHost, MachineSource, StateDamagedError
from dengine_sm.node.proposer import Proposer
from dengine_sm.node.reads import ReadRounds
from dengine_sm.node.snapshotter import Snapshotter
from dengine_sm.session import Session, open_session
from dengine_sm.snapshots import SnapshotStore, send_files

_LINEARIZABLE = ReadConsistency.LINEARIZABLE
_TICKS_AT_ONCE = 8
_FEW_REVISIONS = 100
"""Reading their events takes less time than waiting for a thread under load."""
_LONGEST_GAP_MS = 60_000
_RETRY_S = 1.0
_SETTINGS_S = 60.0
_FINISH_S = 15.0
"""Servers that are gone keep a node no longer from stopping; an election takes up to 10."""
_NOTHING: Any = object()

P = ParamSpec("P")
R = TypeVar("R")
M = TypeVar("M", bound=Machine)

logger = logging.getLogger("dengine_sm.node")


class _Counted:
    """Holds the function behind the deprecated `NodeStatus.entries`; counting can be slow."""

    __slots__ = ("_count",)


@attrs.frozen
class NodeStatus(_Counted):
    """What a node knows of itself."""

    name: str
    backend: str
    """Name of the backend, or of the machine's class."""
    running: bool
    last_applied: LogId
    commit_index: int
    first_index: int
    """Oldest entry that the log keeps."""
    snapshot: SnapshotMetadata | None
    """The newest snapshot."""
    failure: str | None
    """Why the node stopped, if it failed."""
    last_log_id: LogId = attrs.field(default=LogId.ZERO, eq=False)
    """Newest entry of the log."""
    in_flight: int = attrs.field(default=0, eq=False)
    """Commands without a result yet."""


@attrs.frozen
class NodeStatistics:
    """What a node has counted since it was started."""

    commands: Durations
    """From a proposal to its result."""
    syncs: Durations | None
    """Of the log's files; None for a log without files."""
    pending: int
    """Commands without a result yet."""
    failed: int
    """Commands that ended with an error."""
    replay_bytes: int
    """Size of the log behind the newest snapshot."""
    snapshot_bytes: int
    free_bytes: int
    """Room on the disk of the data directory."""
    snapshot_time: float
    """When the newest snapshot was taken, in seconds since 1970; 0 if there is none."""


class Node:
    """Runs a state machine; made by `NodeBuilder`, used as an async context manager.

    All methods belong to the event loop that started the node.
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
        self.config = config
        self._source = source
        self._log = log
        self._shared = cast("SharedCommitLog", log) if log.is_shared else None
        self._directory = DataDirectory(config.node.data_dir)
        self._store = SnapshotStore(self._directory.snapshots)
        self._clock_source = clock
        self._life = asyncio.Lock()
        """Held while the node starts or stops."""
        self._renew()
        self._stopped.set()

    def _renew(self) -> None:
        """Forget the life before, and its event loop."""
        self._clock = LogClock(self._clock_source)
        self._host = MachineHost(self._source, self._directory, self._store, self._log)
        self._proposer = Proposer(self._log)
        self._snapshotter = Snapshotter(
            self._host,
            self._log,
            self._store,
            min_log_bytes=self.config.snapshot.min_log_bytes,
            on_damage=self._on_damage,
        )
        self._rounds = ReadRounds(self._reach_barrier)
        self._applied = LogId.ZERO
        self._times = (0, 0)
        self._waiters: list[tuple[int, int, asyncio.Future[None]]] = []
        self._waiter_numbers = count()
        self._damage: CorruptionError | None = None
        self._rebuilt_at = self._reopened_at = -1
        self._timer_ms = math.inf
        self._has_earlier_deadline = asyncio.Event()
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
        await self._host.open_directory(config.node.require_data, self._clock_source.wall_ms())
        await self._log.open(self._clock, is_new=self._directory.is_new)
        await in_thread(self._store.open)
        await in_thread(self._snapshotter.open)
        await self._host.open()
        applied = self._host.applied
        self._applying = self._spawn(self._apply_all())
        await self._unless_failed(self._catch_up(applied))
        what = "new and empty" if self._applied == LogId.ZERO else f"opened, at {self._applied}"
        if times := self._host.supports("times"):
            self._clock.observe(*times())  # a snapshot may come from another log
        for lane in self._proposer.lanes:
            self._spawn(self._proposer.run(lane))
        self._proposer.resume()
        self._proposer.accept()
        await self._unless_failed(self._commit_settings())
        self._spawn(self._repeat_settings())
        self._spawn(self._snapshotter.run())
        self._spawn(self._run_timer())
        if self._shutdown_event is not None:
            self._spawn(self._stop_at(self._shutdown_event))
        logger.info("node %s has started: its state is %s", config.node.name, what)

    async def _stop_at(self, event: asyncio.Event) -> None:
        await event.wait()
        self._begin_stop()

    async def _commit_settings(self) -> None:
        if settings := self._host.supports("settings_command"):
            command = settings(self._shared.node_name if self._shared else "")
            if command is not None:
                await self._proposer.propose(command)

    async def _repeat_settings(self) -> None:
        """Tell again which version of a `Machine` is here. Limits are set once, at the start."""
        while type(self._host.machine) is Application:
            await asyncio.sleep(_SETTINGS_S)
            with suppress(CommitLogError, ProposalOutcomeUnknown):  # the next time will do
                await self._commit_settings()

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
        await self._wait_applied(last)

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
        async with self._life:
            if not self._stopped.is_set():
                await asyncio.shield(self._begin_stop())

    def _begin_stop(self) -> asyncio.Task[None]:
        if self._stopping is None:
            self._stopping = asyncio.create_task(self._stop())
        return self._stopping

    async def _stop(self) -> None:
        if self._failure is None:
            # An event loop that ends has cancelled the applying.
            with suppress(DEngineError, TimeoutError):
                await self._unless_failed(self._finish())
        await self._close()

    async def _finish(self) -> None:
        """Note the time that has passed, and wait for the results of what was accepted."""
        async with asyncio.timeout(_FINISH_S if self._shared else None):
            if self._next_deadline() < math.inf and not self._host.is_rebuilding:
                with suppress(DEngineError):
                    await self._proposer.propose(b"")
            self._proposer.refuse(self._refusal())
            await self._proposer.drain()

    async def _close(self) -> None:
        await self._snapshotter.close()
        applying, self._applying = self._applying, None
        others = [task for task in self._tasks if task is not applying]
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)
        try:
            # This ends the follower: an entry that is being applied is not interrupted.
            await self._log.close()
            if applying is not None:
                await asyncio.wait([applying])
            await self._host.close(self._applied, is_sound=self._failure is None)
        except Exception as exc:  # what was acknowledged is in the log
            logger.warning("the state was not closed, the next start checks it: %s", exc)
        finally:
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
        for _, _, waiter in self._waiters:
            if not waiter.done():
                waiter.set_exception(self._refusal())
        self._waiters.clear()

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
        if type(machine := self._host.machine) is Application:
            machine.check(command)
        elif type(command) is bytes and command and command[-1] == puts.NULL:
            command = puts.upgrade(command) if _is_key_value(machine) else command
        return self._proposer.propose(command)

    def submit(self, command: bytes) -> asyncio.Future[ApplyResult]:
        """Do what `propose` does, for callers that need a future."""
        if type(machine := self._host.machine) is Application:
            machine.check(command)
        elif type(command) is bytes and command and command[-1] == puts.NULL:
            command = puts.upgrade(command) if _is_key_value(machine) else command
        return self._proposer.submit(command)

    async def propose_many(self, commands: Sequence[bytes]) -> Sequence[ApplyResult]:
        """Commit commands in order and return their results; other proposals may come between.

        Raises:
            NotRunningError, CommitLogError: as for `propose`.
            ProposalOutcomeUnknown: some, all or none of the commands may be committed.
        """
        if type(machine := self._host.machine) is Application:
            for command in commands:
                machine.check(command)
        elif _is_key_value(machine):
            commands = puts.upgrade_all(commands)
        return await self._proposer.propose_many(commands)

    async def open_session(self, *, timeout_s: float = 30.0) -> Session:
        """Open a session, in which no command is executed twice; see `open_session`."""
        return await open_session(self.propose, timeout_s=timeout_s)

    # Applying

    async def _apply_all(self) -> None:
        while True:
            try:
                return await self._follow()
            except (StateDamagedError, PurgedError) as exc:
                await self._rebuild(exc)
            except StorageError as exc:
                # While the node starts or stops, nobody waits for room.
                if not is_full_disk(exc) or not self._proposer.is_accepting:
                    raise
                await self._reopen(exc)

    async def _follow(self) -> None:
        """Apply what the log yields, until it is closed."""
        host = self._host
        self._applied = host.applied
        is_live = await self._applied_to()
        async with aclosing(self._log.follow(self._applied.index + 1)) as committed:
            async for item in committed:
                if self._damage is not None:
                    raise StateDamagedError(str(self._damage)) from self._damage
                if isinstance(item, Coming):
                    host.prepare(item.entries)
                    continue
                if isinstance(item, SnapshotMark):
                    await self._snapshotter.at_mark()
                    continue
                results = await host.apply(item.entries)
                self._applied = item.entries.last_id
                if item.batch is not None:
                    self._proposer.resolve(item.batch, results)
                self._times = item.entries.times[-1]
                if not is_live or self._waiters:
                    is_live = await self._applied_to()
                if is_live and self._next_deadline() < self._timer_ms:
                    self._has_earlier_deadline.set()

    async def _applied_to(self) -> bool:
        """Note progress; return whether the machine that answers reads is the one applied to."""
        was_rebuilding = self._host.is_rebuilding
        if not await self._host.finish_rebuild():
            return False
        if was_rebuilding:
            self._proposer.resume()
        while self._waiters and self._waiters[0][0] <= self._applied.index:
            waiter = heapq.heappop(self._waiters)[2]
            if not waiter.done():
                waiter.set_result(None)
        return True

    async def _rebuild(self, cause: Exception) -> None:
        """Begin a new state beside the present one, which answers reads until then."""
        if self._rebuilt_at == self._applied.index and not isinstance(cause, PurgedError):
            raise cause  # the same entry again: it is not the storage
        self._rebuilt_at = self._applied.index
        self._proposer.pause("the state had to be rebuilt")
        await self._host.rebuild(str(cause), max(self._applied.index, self._log.last_log_id.index))
        self._damage = None

    async def _reopen(self, cause: StorageError) -> None:
        """Refuse commands until the disk has room, and open the state again (CRASH-4)."""
        if self._reopened_at == self._applied.index:
            raise cause  # the same entry again: it is not the room
        self._reopened_at = self._applied.index
        logger.error("commands are refused: %s", cause)
        self._proposer.fail(CommitLogError(f"nothing was committed: {cause}"), "the disk was full")
        while self._stopping is None:
            await asyncio.sleep(_RETRY_S)
            if has_room(self._directory.path):
                break
        try:
            await self._host.reopen()
        except CorruptionError as exc:
            await self._rebuild(exc)
        if self._stopping is None:
            logger.info("commands are accepted again")
            self._proposer.accept()

    def _on_damage(self, damage: CorruptionError) -> None:
        """Have the state rebuilt; an empty entry wakes the follower."""
        if self._damage is None and not self._host.is_rebuilding:
            self._damage = damage
            self._spawn(self._wake_follower())

    async def _wake_follower(self) -> None:
        with suppress(DEngineError):  # its outcome is unknown: the state is rebuilt first
            await self._proposer.propose(b"")

    @property
    def last_applied(self) -> LogId:
        """Id of the last entry applied."""
        return self._applied

    async def _wait_applied(self, index: int) -> None:
        if self._stopped.is_set() or self._failure is not None:
            raise self._refusal()
        if self._applied.index < index or self._host.is_rebuilding:
            waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            heapq.heappush(self._waiters, (index, next(self._waiter_numbers), waiter))
            await waiter

    # Time

    async def tick(self) -> None:
        """Apply what has become due by now, such as keys that expire.

        The node does this by itself when something is due and nobody writes.
        """
        ticks = 1
        while True:
            await self._proposer.propose_many([b""] * ticks)
            if self._next_deadline() > self._times[1]:
                return
            ticks = _TICKS_AT_ONCE

    def _next_deadline(self) -> float:
        method = self._host.supports("next_deadline")
        deadline: int | None = method() if method else None
        return math.inf if deadline is None else deadline

    async def _run_timer(self) -> None:
        """Append entries when something becomes due and nobody writes.

        While something has a deadline, the log gets the time at least once a minute: a crash
        makes deadlines late by no more than that.
        """
        while True:
            self._timer_ms = self._next_deadline()
            if self._timer_ms < math.inf:
                self._timer_ms = min(self._timer_ms, self._times[1] + _LONGEST_GAP_MS)
            remaining_s = (self._timer_ms - self._clock.elapsed_ms()) / 1000
            if remaining_s <= 0:
                try:
                    await self.tick()
                except DEngineError as exc:
                    logger.warning("what is due waits for the log: %s", exc)
                    await asyncio.sleep(_RETRY_S)
                continue
            self._has_earlier_deadline.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(None if remaining_s == math.inf else remaining_s):
                    await self._has_earlier_deadline.wait()

    # Applications

    @property
    def machine_class(self) -> type[Machine]:
        """The `Machine` class in force."""
        return type(self._application().machine)

    def _application(self) -> Application:
        self._require_running()
        if not isinstance(self._host.machine, Application):
            raise DEngineError(f"{self._source.name!r} is no Machine: use propose and read")
        return self._host.machine

    async def execute(self, call: Command[M, P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run a command of a `Machine`, such as `execute(Inventory.add, "chair", 1)`.

        Raises:
            Rejected: the command refused; a subclass arrives as itself, with its fields.
            CommandFailed: the command has a bug; nothing has changed.
            DEngineError: as for `propose`.
        """
        application = self._host.machine
        if type(application) is not Application:
            application = self._application()
        in_force: Any = None
        if type(call) is Command:
            in_force = application.machine.operations.get(call.name)
        if in_force is not call:
            in_force = application.operation(Command, call)
        result = await self._proposer.submit(in_force.to_bytes(args, kwargs))
        value: R = result_of(call, result, application.versions)
        return value

    async def query(self, call: Query[M, P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run a query of a `Machine`, on one state, while commands go on."""
        if isinstance(request := cast("object", call), bytes):
            from dengine_sm._compat.node import query

            return cast("R", await cast("Any", query)(self, request, *args, **kwargs))
        if self._shared is not None:
            await self._rounds.wait()
        application = self._application()
        machine, in_force = application.machine, application.operation(Query, call)
        view = machine.pinned()
        try:
            return cast("R", await asyncio.to_thread(in_force.call, view, *args, **kwargs))
        finally:
            machine.unpin(view)

    async def watch(
        self, call: Query[M, P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> AsyncGenerator[R]:
        """Yield what a query returns, and again whenever that has changed."""
        last = _NOTHING
        while True:
            index = self._applied.index
            value: Any = await self.query(call, *args, **kwargs)
            if value != last:
                yield value
                last = value
            await self._wait_applied(index + 1)

    # Snapshots

    async def take_snapshot(self) -> SnapshotMetadata:
        """Take a snapshot now, and purge the log behind the one before.

        Raises:
            StorageError, SnapshotError: nothing was published; the node goes on.
        """
        self._require_running()
        return (await self._snapshotter.take()).metadata

    async def backup(self) -> AsyncGenerator[bytes]:
        """Take a snapshot, and yield it as a tar archive, for `dengine-sm restore`.

        Raises:
            StorageError, SnapshotError: as for `take_snapshot`.
        """
        self._require_running()
        pieces = send_files((await self._snapshotter.take()).directory)
        while piece := await in_thread(next, pieces, b""):
            yield piece

    # Reads

    def _require_running(self) -> None:
        if self._stopped.is_set() or self._failure is not None or self._host.machine is None:
            raise self._refusal()

    async def _reach_barrier(self) -> None:
        assert self._shared is not None
        await self._wait_applied(await self._shared.read_barrier())

    async def _read(self, consistency: ReadConsistency, method: Any, *args: Any, **kw: Any) -> Any:
        """Call a reading method in a thread; damage starts a rebuild, and the call is repeated."""
        if self._shared is not None and consistency is _LINEARIZABLE:
            self._require_running()
            await self._rounds.wait()
        damage: CorruptionError | None = None
        while True:
            self._require_running()
            function = self._host.supports(method)
            if function is None:
                raise DEngineError(f"the state machine {self._source.name!r} has no {method}")
            machine = self._host.machine
            try:
                return await asyncio.to_thread(function, *args, **kw)
            except NotRunningError:
                if self._host.machine is machine:
                    raise  # otherwise a new state has taken its place
            except CorruptionError as exc:
                if damage is not None:
                    raise  # also by the rebuilt state: it is not the storage
                damage = exc
                await self._until_rebuilt(exc, machine)

    async def _until_rebuilt(self, damage: CorruptionError, machine: Any) -> None:
        if self._host.machine is machine:
            self._on_damage(damage)
        while self._host.machine is machine:
            self._require_running()
            await asyncio.sleep(0.01)

    def immediate_get(
        self, consistency: ReadConsistency = _LINEARIZABLE
    ) -> Callable[[bytes], bytes | None] | None:
        """Return a function that reads one value without waiting; None if a read must wait.

        For use at once. When it raises `CorruptionError`, `read` repairs the state.
        """
        machine = self._host.machine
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
            self._require_running()
            await self._rounds.wait()
            get = self.immediate_get(ReadConsistency.EVENTUAL)
        assert get is not None
        try:
            return get(key)
        except CorruptionError:
            return cast("bytes | None", await self._read(consistency, "get", key))

    async def read_many(
        self, keys: Sequence[bytes], *, consistency: ReadConsistency = _LINEARIZABLE
    ) -> list[bytes | None]:
        """Read several values, at one point in time."""
        method = next(filter(self._host.supports, ("get_many", "get_multi")), "get_many")
        return cast("list[bytes | None]", await self._read(consistency, method, keys))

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
        if arguments.lacks_max_bytes(self._host.supports("scan_prefix")):
            del options["max_bytes"]
        return cast("ScanResult", await self._read(consistency, "scan_prefix", prefix, **options))

    async def count(self) -> int:
        """Return the number of live entries in the state; may take time in proportion."""
        return cast("int", await self._read(ReadConsistency.EVENTUAL, "len"))

    def announce(self, address: str) -> None:
        """Tell the other nodes of a shared log where clients reach this one."""
        if self._shared is not None:
            self._shared.announce(address)

    def users(self) -> bytes | None:
        """Return the latest `SetUsers`, see `dengine_sm.users`; None if no state machine has it."""
        read = getattr(self._host.machine, "users", None)
        return read() if read else None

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
        return cast("RangeAnswer", await self._read(consistency, "range", request, max_bytes))

    def entry_at_once(
        self, key: bytes, consistency: ReadConsistency = _LINEARIZABLE
    ) -> tuple[int, KeyValue | None] | None:
        """Return the store's revision and one key without waiting; None if `range` has to."""
        read = self._host.supports("entry_at_once")
        if read is None or (self._shared is not None and consistency is _LINEARIZABLE):
            return None
        try:
            return cast("tuple[int, KeyValue | None] | None", read(key))
        except DEngineError:  # `range` repairs the state, or says more
            return None

    async def events(
        self, revision: int = 0, key: bytes = b"", end: bytes = b"\0"
    ) -> AsyncGenerator[tuple[int, Sequence[Event]]]:
        """Yield the store's revision when it has risen, and what changed since the last time.

        Every change comes once, in order, and whole revisions together. Nothing is queued: a
        slow reader reads from the history.

        Args:
            revision: of the first changes; 0 for those after this call.
            key: begins the range of keys; others are left out.
            end: as in `Range`; all keys unless given.

        Raises:
            RevisionError: the history does not reach back so far, also when the reader is too slow.
        """
        while True:
            index = self._applied.index
            latest, _ = await self._read_soon(True, "revisions")
            revision = revision or latest + 1
            if revision <= latest:
                are_few = latest - revision < _FEW_REVISIONS
                latest, events = await self._read_soon(are_few, "events", revision, key, end)
                yield latest, events
                revision = latest + 1
            await self._wait_applied(index + 1)

    async def _read_soon(self, is_short: bool, method: str, *args: Any) -> Any:
        """Read what was applied here, without a thread if that is short."""
        function = self._host.supports(method)
        if is_short and function is not None:
            with suppress(CorruptionError, NotRunningError):  # `_read` mends that, or waits
                return function(*args)
        return await self._read(ReadConsistency.EVENTUAL, method, *args)

    async def revisions(self) -> tuple[int, int]:
        """Return the revision of the key-value store, and the oldest one that can be read."""
        return cast("tuple[int, int]", await self._read(_LINEARIZABLE, "revisions"))

    async def leases(self) -> list[int]:
        """Return the leases that were granted and have not ended; the next to end is first."""
        return cast("list[int]", await self._read(_LINEARIZABLE, "leases"))

    async def lease(self, lease: int) -> Lease | None:
        """Return a lease with its keys, and its time to live as of now; None if it has ended."""
        found: Lease | None = await self._read(_LINEARIZABLE, "lease", lease)
        if found is None:
            return None
        passed_ms = max(0, self._clock.elapsed_ms() - self._times[1])
        return attrs.evolve(found, remaining_ms=max(0, found.remaining_ms - passed_ms))

    async def describe_log(self) -> Mapping[str, Any] | None:
        """Return what a shared log knows of its servers and nodes; None for a log of one node."""
        if self._shared is None or self._stopped.is_set():
            return None
        try:
            return await self._shared.describe()
        except DEngineError as exc:
            return {"error": str(exc)}

    async def describe_machine(self) -> Mapping[str, Any] | None:
        """Return which versions of a `Machine` are in use; None for another state machine."""
        if self._stopped.is_set() or not isinstance(self._host.machine, Application):
            return None
        snapshots = [one.directory for one in await in_thread(self._store.list)]
        return await in_thread(self._host.machine.describe, snapshots)

    async def wait_ready(self) -> None:
        """Return when a command that is proposed now can be committed and applied.

        A shared log commits a barrier for this, which needs a majority of its servers; callers at
        the same time share it. After a refused append, an empty entry is appended.

        Raises:
            DEngineError: why the node is not ready.
        """
        self._require_running()
        if self._shared is not None:
            await self._rounds.wait()
        await self._wait_applied(0)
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
        return NodeStatistics(
            commands=self._proposer.durations,
            syncs=getattr(self._log, "syncs", None),
            pending=self._proposer.pending,
            failed=self._proposer.failed,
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
            last_applied=self._applied,
            commit_index=self._log.last_log_id.index,
            first_index=self._log.first_index if is_open else 0,
            snapshot=newest.metadata if newest else None,
            failure=None if self._failure is None else str(self._failure),
            last_log_id=self._log.last_log_id,
            in_flight=self._proposer.pending,
        )
        object.__setattr__(status, "_count", self._host.supports("len") or (lambda: 0))
        return status


def _is_key_value(machine: object) -> bool:
    return getattr(machine, "snapshot_format", "").startswith("kv/")


old_arguments(Node, arguments.of_node)
old_members(NodeStatus, {"entries": (property(lambda one: one._count()), "use Node.count")})
old_members(
    Node,
    {
        "backend": (property(lambda node: node.status().backend), "use status().backend"),
        "max_batch_bytes": (
            property(lambda node: node._proposer._max_bytes),
            "propose_many splits batches itself",
        ),
        "run_until_signal": (
            "dengine_sm._compat.node:run_until_signal",
            "call stop from a signal handler",
        ),
    },
    removed={
        "handler": "use the node's own methods, such as status and take_snapshot",
        "install_snapshot": "stop the node and run 'dengine-sm restore'",
    },
)

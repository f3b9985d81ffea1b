"""Runs queries in the caller's thread and with the caller's code, instead of in the primary worker.

    Where the query is made                What it reads
    -------------------------------------  -------------------------------------------------------
    in the primary worker                  its node's engine, and the log's later entries
    on an engine with shared readers       the primary worker's files, and the log's later entries
    on the backend `file`, up to a size    a read cache in memory

An `embedded` log is read from its files. Any other log comes from the primary worker, after a read
barrier; a read-only connection reads the servers of a shared log itself.

In all other cases, and whenever a local read fails, the primary worker answers the query; a
read-only connection loads a read cache of any size instead. Only the primary worker repairs the
state.

Each query opens a view of the state, and applies the log's later effects on top, up to the last
synced entry. A worker's read cache omits the idempotency keys, so they do not count for its size.
`machine.replica_warnings` in the status repeats the warning of each worker whose read cache is
nearly full or outgrown.
"""

from __future__ import annotations

import asyncio
import logging
import math
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any, TypeVar

from dengine_sm._base.concurrency.loop_thread import too_late
from dengine_sm._base.concurrency.nested_queries import NESTED, BlockedError, Nested, holding
from dengine_sm._base.concurrency.threads import QueryThreads
from dengine_sm._base.concurrency.unfrozen_time import unfrozen_s
from dengine_sm._base.system.clock import PRESENT
from dengine_sm._base.system.signals import raise_interruption
from dengine_sm._connect.application.errors import NotLocalError, TooLargeError
from dengine_sm._connect.application.follower_view import LogTail, TailedState
from dengine_sm._connect.application.idle_watches import IdleWatches
from dengine_sm._connect.application.log_follower import LogFollower
from dengine_sm._connect.application.primary_link import PrimaryLink, PrimaryTail
from dengine_sm._connect.application.read_cache import (
    FedReadCache,
    PastReadCache,
    ReadCache,
    drop_rows,
)
from dengine_sm._connect.application.readonly_rows import RevokedError, open_readonly
from dengine_sm._connect.application.shared_rows import SharedRows, open_shared_rows
from dengine_sm._connect.calls.unreachable_log import add_cause
from dengine_sm._connect.election.worker import WorkerState
from dengine_sm._connect.target import Directory
from dengine_sm.application import Machine
from dengine_sm.application._runtime.queries import ReadableState
from dengine_sm.application.failures import ConversionFailed, SchemaError
from dengine_sm.contract import LogId
from dengine_sm.errors import (
    ClientError,
    ConfigError,
    CorruptionError,
    DEngineError,
    NotRunningError,
    PluginError,
    SnapshotError,
    StorageError,
)
from dengine_sm.log._embedded import SyncedEnd, Tail
from dengine_sm.log.contract import PurgedError
from dengine_sm.node._internal import machine_of
from dengine_sm.node._process_notes import ReadCacheWarning, StoodDownMark
from dengine_sm.node._reads.reads import contained
from dengine_sm.node._state.data_directory import stored_by
from dengine_sm.plugins._loader.load import ON

T = TypeVar("T")

READ_CACHE_BYTES = 64 << 20
_WARNED_SHARE = 0.75
"""How full the read cache is when its warning begins."""
_CLEARED_SHARE = 0.7
"""How full the read cache is when its warning ends.

The two shares differ, so that a state whose size wavers does not warn again and again.
"""
_REMEDY = (
    "To keep queries local, move the state to disk: install dengine-sm-sqlite, and pass "
    'backend="sqlite" to connect in every worker'
)
_ATTEMPTS = 3
"""How often a local query is tried, because the primary worker or its state may be replaced."""
_RETRY_S = 1.0
_POLL_S = 0.005
_UNREADABLE = (NotRunningError, PurgedError, SnapshotError, StorageError)

logger = logging.getLogger("dengine_sm.connect")


class LocalReader:
    """Runs the queries of one connection in the calling process; any thread may use it.

    Args:
        machine: this process's class.
        directory: the data directory. For a read-only connection, it may be a backup.
        worker: this process's state in the election; None for a read-only connection.
        is_forced: whether to keep a read cache of any size if this process cannot read the
            storage's files, instead of leaving the queries to the primary worker.
        may_share: whether this process may open the storage's files with a shared reader.
        timeout_s: how long to wait for a read barrier.
        max_staleness_s: how long before a query its read barrier may have begun.
    """

    def __init__(
        self,
        machine: type[Machine],
        directory: Directory,
        worker: WorkerState | None = None,
        *,
        is_forced: bool = True,
        may_share: bool = False,
        timeout_s: float,
        max_staleness_s: float,
    ) -> None:
        self._machine = machine
        self._directory = directory
        self._worker = worker
        self._is_forced = is_forced
        self._may_share = may_share
        self._timeout_s = timeout_s
        self._max_staleness_s = max_staleness_s

        self._link: PrimaryLink | None = None
        if worker and not directory.has_own_log:
            self._link = PrimaryLink(worker, timeout_s)
        self._follower: LogFollower | None = None
        if not (worker or directory.has_own_log or directory.at):
            self._follower = LogFollower(machine, directory.config, timeout_s)
        self._barriers = self._link or self._follower
        self._stood_down: StoodDownMark | None = None
        if worker and directory.config.backup.auto_restore:
            self._stood_down = StoodDownMark(directory.path)

        self._lock = threading.RLock()
        self._source: tuple[object, Callable[[], ReadableState]] | None = None
        """Where queries get the state, as a pair; None while no state is open.

        The first item holds the rows: the application of this process's node, or `SharedRows`, or
        None for a read cache. The second is a function that returns the present state.
        """
        self.shared: SharedRows | None = None
        self.state: ReadableState | None = None
        """The state on which the last query has run, or None after `release`."""
        self._has_shared = False

        self.running: dict[object, None] = {}
        """The queries that are running now, as the keys of a dict. A blocking query is listed by
        its thread's id, and an async query by a unique object.
        """
        self._retry_s = 0.0
        self._warning = ReadCacheWarning(directory.path)
        self._is_warned = False
        self._commit: Future[None] | None = None
        self.idle_watches = IdleWatches()
        self.is_closed = False
        self._threads = QueryThreads(are_independent=True)

    @property
    def has_outgrown(self) -> bool:
        """Whether the state has outgrown the read cache, so the primary worker runs all queries.

        This is False while this process is itself the primary worker.
        """
        return self._retry_s == math.inf and not (self._worker and self._worker.node)

    def run(self, query: Callable[[ReadableState], T], since_s: float | None = None) -> T:
        """Call a function with the present state, in this thread, and return its result.

        Args:
            query: the function.
            since_s: the query needs a read barrier that began after this monotonic time; by
                default, `max_staleness_s` before now.

        Raises:
            NotLocalError: the primary worker has to answer. A read-only connection never raises
                this.
        """
        run = self._run_nested if threading.get_ident() in self.running else self._run
        # The context is copied, so that a signal handler's exception leaves no variable set.
        return copy_context().run(run, since_s, time.monotonic(), query)

    def _run_nested(
        self, since_s: float | None, began_s: float, query: Callable[[ReadableState], T]
    ) -> T:
        """Run the query of a signal handler that has interrupted another query."""
        NESTED.set(Nested(began_s + self._timeout_s, can_forward=self._worker is not None))
        try:
            return self._run(since_s, began_s, query)
        except BlockedError:
            if self._worker is not None:
                raise NotLocalError from None
            raise ClientError(
                f"no result within {self._timeout_s:g} s: a signal handler's query has waited for "
                "the query that it interrupted; make it in a thread, or after the handler",
                code="DEADLINE_EXCEEDED",
            ) from None
        finally:
            self.running[threading.get_ident()] = None  # the interrupted query still runs

    def _run(self, since_s: float | None, began_s: float, query: Callable[[ReadableState], T]) -> T:
        worker = self._worker
        attempts = _ATTEMPTS
        thread = threading.get_ident()
        since_s = began_s - self._max_staleness_s if since_s is None else since_s
        at = self._directory.at
        now_ms = (at.time_ms or 0) if at else self._directory.clock.wall_ms()
        PRESENT.set((now_ms, 0))
        try:
            self.running[thread] = None
            while True:
                source = self._source
                own_machine = worker and worker.node and machine_of(worker.node)
                try:
                    if worker and worker.own.failure:
                        raise NotLocalError
                    if self._stood_down is not None and self._stood_down.is_set():
                        raise NotLocalError

                    if (barriers := self._barriers) is not None:
                        if not own_machine and time.monotonic() < self._retry_s:
                            # This is raised before the read barrier, which would be wasted: the
                            # primary worker makes its own barrier for a forwarded query.
                            raise NotLocalError
                        barriers.refresh(since_s, began_s)
                        if self._link is not None and self._link.clock_error_ms:
                            PRESENT.set((now_ms - self._link.clock_error_ms, 0))

                        # The barrier may have waited until this process took over.
                        own_machine = own_machine or (
                            worker and worker.node and machine_of(worker.node)
                        )

                    if source is None or (own_machine and own_machine is not source[0]):
                        self._open(own_machine)
                        continue

                    self.state = state = source[1]()
                    state.is_readonly = worker is None
                    return query(state)
                except Exception as exc:
                    raise_interruption(exc)
                    attempts -= 1
                    if worker is not None:
                        add_cause(exc, self._directory)
                        self._recover(exc, source, attempts)
                    elif source and isinstance(source[0], SharedRows):
                        self._recover_readonly(exc, source, attempts)
                    else:
                        raise
        finally:
            self.running.pop(thread, None)

    async def run_async(
        self,
        query: Callable[[ReadableState], T],
        timeout_s: float | None = None,
        since_s: float | None = None,
    ) -> T:
        """Call a function with the present state, as `run` does, but in a worker thread.

        A slow query thus blocks no event loop. The function sees the caller's context variables.
        """
        # The time is taken here, so that the queries that wait for a thread share a barrier.
        run = partial(self._run, since_s, time.monotonic())
        token = object()
        self.running[token] = None
        try:
            async with asyncio.timeout(timeout_s if self._worker else None):
                work: Callable[[], T] = partial(copy_context().run, contained, run, query)
                return await self._threads.run(work)
        except TimeoutError:
            error = too_late(timeout_s, False)
            add_cause(error, self._directory)
            raise error from None
        finally:
            del self.running[token]

    def _recover(self, error: Exception, source: object, attempts: int) -> None:
        """Handle the error of a local query, and return if another local attempt may succeed.

        Otherwise raise the error, or `NotLocalError` if the primary worker should answer instead.
        """
        if isinstance(error, SchemaError | ConversionFailed):
            raise NotLocalError(error)
        if not isinstance(error, (*_UNREADABLE, ConfigError, PluginError, TooLargeError)):
            raise error

        with holding(self._lock):
            is_final = isinstance(error, TooLargeError)
            if self._source is source:
                self.release()
            elif is_final:  # another thread has dropped the read cache, or the node runs here now
                raise NotLocalError

            if attempts and isinstance(error, _UNREADABLE):
                return

            logger.debug("%s: queries go to the primary worker: %s", self._directory.path, error)
            if is_final:
                self._warn("has outgrown", "Its queries now run")

            retry_s = math.inf if is_final else time.monotonic() + _RETRY_S
            self._retry_s = max(self._retry_s, retry_s)

        raise NotLocalError

    def _recover_readonly(self, error: Exception, source: object, attempts: int) -> None:
        """Prepare another attempt after a read-only connection has failed to read the state.

        The next attempt opens the state's files again, or loads a read cache. If `error` does not
        come from the files, it is raised instead.
        """
        if not isinstance(error, _UNREADABLE):
            raise error
        with holding(self._lock):
            if attempts <= 0 or isinstance(error, CorruptionError | RevokedError):
                path = self._directory.path
                logger.info("%s: the read-only connection loads a read cache: %s", path, error)
                self._may_share = False
            if self._source is source:
                self.release()

    def _open(self, own: Any) -> None:
        """Open a source of the state, unless a suitable one is open already.

        `own` is the application of this process's node, if the node runs here.
        """
        with holding(self._lock):
            if (source := self._source) is not None and (not own or own is source[0]):
                return
            if self.is_closed and (self._worker or self._follower):
                raise ClientError("the connection was closed", code="CLOSED")
            if not own and time.monotonic() < self._retry_s:
                raise NotLocalError

            self.release()
            self._retry_s = 0.0  # after running the node, this process tries a read cache again
            self._end_warning()
            current = self._choose(own)
            self.invalidate()  # a new source must not show less than the previous one has
            self._source = own or self.shared, current

    def _choose(self, own: Any) -> Callable[[], ReadableState]:
        """Open the best source of the state, and return a function that returns the present state.

        The module's docstring lists the sources. `own` is the application of this process's node,
        if the node runs here.
        """
        machine = self._machine
        path = self._directory.path
        if own:
            state = TailedState(
                machine, path, own.state.view, lambda: own.state.is_open, self._tail
            )
            return lambda: state

        if self._directory.at or self._directory.read_backup:
            return PastReadCache(machine, self._directory).current
        if self._follower is not None:
            return self._follower.current
        if self._worker is None:
            return self._choose_readonly()
        if not (backend := stored_by(path)):
            raise NotLocalError  # the directory's first node is still starting

        if ON in backend and self._may_share:
            config = self._directory.config if self._directory.is_configured else None
            self._has_shared = True
            if shared := open_shared_rows(path, config):
                state = TailedState(machine, path, shared.view, shared.is_current, self._tail)
                watch = partial(self._release_when_replaced, shared)
                self.shared = shared
                threading.Thread(target=watch, name="dengine_sm reader", daemon=True).start()
                return lambda: state

        if ON in backend and not self._is_forced:
            raise ConfigError(f"this process has no shared reader for {backend!r}")

        max_bytes = math.inf if self._is_forced else READ_CACHE_BYTES
        if self._link is not None:
            cache: ReadCache = FedReadCache(machine, path, max_bytes, self._link)
        else:
            cache = ReadCache(machine, path, max_bytes)

        return cache.current if self._is_forced else partial(self._current_of, cache)

    def _choose_readonly(self) -> Callable[[], ReadableState]:
        if self._may_share and (opened := open_readonly(self._machine, self._directory)):
            self._has_shared = True
            (self.shared, state) = opened
            return lambda: state
        return ReadCache(self._machine, self._directory.path).current

    def _current_of(self, cache: ReadCache) -> ReadableState:
        """Return the state in a read cache, and warn if it is close to the cache's size limit."""
        state = cache.current()
        share = cache.size_bytes / READ_CACHE_BYTES
        if share < _CLEARED_SHARE if self._is_warned else share >= _WARNED_SHARE:
            with holding(self._lock):
                if self._source is None or self._retry_s == math.inf:
                    return state  # another thread has dropped the read cache
                if share < _CLEARED_SHARE:
                    self._end_warning()
                elif not self._is_warned:
                    self._warn(f"fills over {_WARNED_SHARE:.0%} of", "Beyond that, its queries run")
        return state

    def _warn(self, extent: str, effect: str) -> None:
        """Warn that the read cache is nearly full or outgrown, in the log and in the status.

        `extent` and `effect` are phrases of the message. The caller holds the lock.
        """
        text = (
            f"the state {extent} the {READ_CACHE_BYTES / (1 << 20):.3g} MiB of this worker's read "
            f"cache (replica). {effect} in the primary worker: more slowly, and without the "
            f"caller's context variables. {_REMEDY}"
        )
        self._is_warned = True
        if not self.is_closed:
            self._warning.show(text)
        logger.warning("%s: %s", self._directory.path, text)

    def _end_warning(self) -> None:
        self._is_warned = False
        self._warning.clear()

    def _tail(self, last: LogId) -> LogTail:
        if self._link is not None:
            return PrimaryTail(self._link, last.index)
        return Tail(self._directory.path / "log", last, has_node=True)

    def invalidate(self) -> None:
        """Note that the node has answered a call, so later queries must see at least that state."""
        if self._link is not None:
            self._link.invalidate()

    def _release_when_replaced(self, shared: SharedRows) -> None:
        """Wait until the node replaces its storage files, as in a purge, and then close `shared`.

        This runs in a thread, which also ends if `shared` is closed first. The closing cannot wait
        for the next query, because the open files still hold the purged data.
        """
        while not shared.closed.wait(_RETRY_S):
            if not shared.is_current():
                with self._lock:
                    if self.shared is shared:
                        self.release()

    @property
    def has_plugin_open(self) -> bool:
        """Whether this reader may have files of a storage library open.

        Even after `release`, a running query keeps them open.
        """
        return self.shared is not None or (self._has_shared and bool(self.running))

    def release(self) -> None:
        """Let go of the state; the next query opens it again."""
        with self._lock:
            shared, self.shared = self.shared, None
            self._source = None
            self.state = None
            if shared is not None:
                shared.close()

    def stop_waiting(self) -> None:
        """Make the queries that wait for the primary worker fail; this does not block."""
        if self._link is not None:
            self._link.give_up()

    def close(self) -> None:
        """Release the state, and end the watches."""
        self.is_closed = True
        if self._barriers is not None:
            self._barriers.close()
        self._threads.close()
        with self._lock:
            state = self.state
            self.release()
            self._end_warning()

            # A query enters `running` before it looks for the state. So if `running` is empty after
            # the release, no query can find these rows any more. Only a read-only connection drops
            # them, because a worker's rows may still be part of a deploy's dry run.
            if self._worker is None and not self.running:
                drop_rows(state)

    def next_commit(self) -> Future[None]:
        """Return a future that is done soon after the next commit, or when the reader closes.

        The future may also be done without a commit, at the latest after about a second.
        """
        with self._lock:
            if self._commit is None or self._commit.done():
                commit: Future[None] = Future()
                commit.set_running_or_notify_cancel()  # all watches share it, so none may cancel it
                threading.Thread(
                    target=_settle_after,
                    args=(self._waiter(), commit),
                    name="dengine_sm watch",
                    daemon=True,
                ).start()
                self._commit = commit

            return self._commit

    def _waiter(self) -> Callable[[], None]:
        """Return a function that blocks until the next commit, but for at most about a second.

        A commit between this call and the call of that function counts too.
        """
        if self._barriers is not None:
            return self._barriers.wait_for_change
        read = self._synced_reader()
        return partial(self._poll, read, read())

    def _synced_reader(self) -> Callable[[], bytes]:
        try:
            return SyncedEnd(self._directory.path / "log").read
        except DEngineError as exc:  # a backup, or a directory that is being replaced
            raise_interruption(exc)
            return bytes

    def _poll(self, read: Callable[[], bytes], seen: bytes) -> None:
        end_s = unfrozen_s() + _RETRY_S
        with suppress(OSError):
            while not self.is_closed and unfrozen_s() < end_s:
                time.sleep(_POLL_S)
                if read() != seen:
                    break


def _settle_after(wait: Callable[[], None], commit: Future[None]) -> None:
    try:
        wait()
    finally:
        commit.set_result(None)

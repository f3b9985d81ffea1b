"""The connections to a `Machine`, whose calls are typed."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncGenerator, AsyncIterable, Callable, Generator, Iterable, Iterator
from concurrent.futures import Future
from contextlib import closing, contextmanager
from functools import partial
from operator import methodcaller
from typing import (
    TYPE_CHECKING,
    Any,
    Generic,
    Literal,
    NoReturn,
    ParamSpec,
    Self,
    TypeVar,
    cast,
    overload,
)

from dengine_sm._adapters.rejected import awaits_migration
from dengine_sm._base.concurrency.overload.shed import LIMIT, is_spared
from dengine_sm._base.concurrency.threads import in_daemon
from dengine_sm._base.concurrency.unawaited import watched_call, watched_command
from dengine_sm._base.concurrency.unfrozen_time import unfrozen_s
from dengine_sm._base.watched_rows import ReadSet
from dengine_sm._connect.application.batch_rows import Row, arguments_in
from dengine_sm._connect.application.call import MachineCall
from dengine_sm._connect.application.errors import NotLocalError
from dengine_sm._connect.base_connection import AsyncBase, BaseConnection, BlockingBase
from dengine_sm._connect.opener import Opener
from dengine_sm._connect.serving import AsyncServing
from dengine_sm.application import Command, Machine, Operation, Query, result_of
from dengine_sm.application._model import spans
from dengine_sm.application._model.operations import own_method
from dengine_sm.application._runtime.call_metrics import CallMetrics
from dengine_sm.application._runtime.calls import check_key
from dengine_sm.application._runtime.queries import ReadableState
from dengine_sm.application.failures import InvalidCallError, _MigrationPending
from dengine_sm.contract import ApplyResult
from dengine_sm.errors import ClientError, DEngineError, UnsupportedError

if TYPE_CHECKING:
    from dengine_sm._connect.application.dispatcher import MachineDispatcher
    from dengine_sm._connect.application.local_reads import LocalReader
    from dengine_sm._connect.calls.series_caller import SeriesCaller

P = ParamSpec("P")
R = TypeVar("R")
M = TypeVar("M", bound=Machine)

_DEPLOY_PAUSE_S = 0.1


class _Base(BaseConnection, Generic[M]):
    """Encodes, routes and decodes calls in the caller's thread; the subclasses add the waiting."""

    def __init__(self, machine: type[M], opener: Opener, timeout_s: float) -> None:
        super().__init__(opener, timeout_s, opener.settings.probe_s)
        self._machine = machine
        self._metrics = CallMetrics()
        """The metrics of the queries that run in this process. Unless the connection is read-only,
        the router's `CallMetrics` later replaces this one, and its counts are sent to the node.
        """

    if TYPE_CHECKING:  # this only narrows the return type; a `cast` would slow every call

        def _dispatcher(self) -> MachineDispatcher: ...

    def _reader(self) -> LocalReader:
        return self._opener.reader()  # type: ignore[return-value]  # `TypedMachine` has made it

    def _command(
        self, call: Command[Any, Any, Any], args: Any, kwargs: Any, key: str
    ) -> MachineCall:
        """Check and encode a command."""
        if self._opener.is_readonly:
            raise _cannot_execute(call)
        fields, suffix = own_method(Command, call, self._machine).parts(args, kwargs)
        return MachineCall(fields, suffix, key)

    def _series_caller(self, call: Command[Any, Any, Any]) -> SeriesCaller:
        """Check the command of `execute_many`, and return the caller that runs it for each row."""
        if self._opener.is_readonly:
            raise _cannot_execute(call)
        method = own_method(Command, call, self._machine)
        from dengine_sm._connect.calls.series_caller import SeriesCaller  # it imports the node

        def encode(row: object) -> MachineCall:
            return self._command(call, arguments_in(row, method), {}, "")

        dispatcher = self._dispatcher()
        return SeriesCaller(dispatcher, encode, partial(self._answered, dispatcher, call))

    def _local_at_once(self) -> LocalReader | None:
        """Return the reader that runs queries in this process, without waiting.

        Return None if the connection has not yet looked for a primary worker; the caller then has
        to wait. Raise `NotLocalError` if the connection cannot run queries locally.
        """
        if self._opener.is_readonly:
            return self._reader()
        dispatcher = self._dispatcher()
        if (worker := dispatcher.worker) is None or dispatcher.local is None:
            raise NotLocalError
        if not worker.has_looked.is_set():
            return None
        self._metrics = dispatcher.router.local_queries.metrics
        return dispatcher.local

    async def _local_later(self, dispatcher: MachineDispatcher) -> LocalReader:
        """Wait until the connection has looked for a primary worker; return the local reader."""
        assert dispatcher.worker is not None and dispatcher.local is not None
        await dispatcher.worker.has_looked.wait()
        self._metrics = dispatcher.router.local_queries.metrics
        return dispatcher.local

    def _local_query(
        self, call: Query[Any, Any, R], args: Any, kwargs: Any
    ) -> Callable[[ReadableState], R]:
        call = own_method(Query, call, self._machine)
        if call.versions.get(call.version) is self._machine.versions.get(call.version):
            run = methodcaller("call", call, args, kwargs)
            return partial(self._metrics.run_query, call.name, run)

        # The query belongs to another definition of the class, as when a notebook has run a cell
        # again. Its arguments and result may have other classes too, so they are encoded. The empty
        # `ReadSet` keeps the query from getting a second tracing span.
        query = call.to_bytes(args, kwargs)
        return partial(
            self._metrics.run_query,
            call.name,
            lambda state: self._result(call, _answer(state, query, ReadSet())),
        )

    def _forwarded_query(
        self, call: Query[M, P, R], args: Any, kwargs: Any, schema_error: Exception | None
    ) -> tuple[Query[M, P, R], tuple[bytes, Exception | None]]:
        """Encode a query that the node has to answer.

        Return the query's method in this connection's class, and the arguments for
        `MachineRouter.query`.
        """
        call = own_method(Query, call, self._machine)
        return call, (call.to_bytes(args, kwargs), schema_error)

    def _deploy_pauses(self) -> Iterator[float]:
        """Yield the pause before each retry of a query that has to wait for a deploy's migration.

        The pauses end shortly before the timeout. A read-only connection gets none.
        """
        end_s = unfrozen_s() + self._timeout_s - _DEPLOY_PAUSE_S
        while unfrozen_s() < end_s and not self._opener.is_readonly:
            yield _DEPLOY_PAUSE_S

    def _result(self, call: Operation[Any, Any, R], result: ApplyResult) -> R:
        value: R = result_of(call, result, self._machine.versions)
        return value

    def _answered(
        self, by: MachineDispatcher, call: Operation[Any, Any, R], result: ApplyResult
    ) -> R:
        """Decode a result from the node; later local queries then see a state at least as new."""
        if by.local is not None:
            by.local.invalidate()
        value: R = result_of(call, result, self._machine.versions)
        return value


class Connection(_Base[M], BlockingBase):
    """A `Machine` whose calls block; made by `connect`, for any thread and forked process.

    Calls raise `Rejected` or `CommandFailed` for what the method raised, `TypeError` for wrong
    arguments, and `ClientError` if there is no result. If this process cannot start the node, they
    raise the cause, such as `SchemaError`.
    """

    def open(self) -> None:
        """Wait until there is a node to call; a client on a directory waits for the service."""
        if self._opener.is_readonly:
            self._reader().run(id)
            return
        dispatcher = cast("MachineDispatcher", self._wait_for_node())
        _check_newer_code(dispatcher)

    def _local(self) -> LocalReader:
        if local := self._local_at_once():
            return local
        dispatcher = self._dispatcher()
        return dispatcher.run(self._local_later(dispatcher), self._timeout_s)

    def execute(self, call: Command[M, P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run a command at most once, also across a restart or takeover."""
        return self._execute(call, args, kwargs)

    def _execute(self, call: Command[M, Any, R], args: Any, kwargs: Any, key: str = "") -> R:
        with spans.of_call(call, "caller"):
            command = self._command(call, args, kwargs, key)
            dispatcher = self._dispatcher()
            return self._answered(dispatcher, call, dispatcher.execute(command))

    @overload
    def execute_many(
        self,
        call: Command[M, P, R],
        rows: Iterable[Row],
        /,
        *,
        return_exceptions: Literal[False] = False,
    ) -> list[R]: ...
    @overload
    def execute_many(
        self, call: Command[M, P, R], rows: Iterable[Row], /, *, return_exceptions: bool
    ) -> list[R | Exception]: ...
    def execute_many(
        self, call: Command[M, P, R], rows: Iterable[Row], /, *, return_exceptions: bool = False
    ) -> list[Any]:
        """Run a command for each row, in order and at most once; return the results.

        The commands share syncs, and are no transaction: other callers' commands may run between
        them, and a rejection or a wrong row does not stop the later ones. Any iterable will do, and
        it is read at most 2,048 rows ahead. `timeout_s` limits the wait for the next result. A
        server at an address answers up to 1,024 commands at once, fewer if the previous were slow.
        So if slow commands follow quick ones there, give `timeout_s` room for that many.

        After a command that the machine could not answer, such as one with an unknown outcome, no
        more are sent or read. `CodeNotDeployed` also stops the batch. A `close` or `serve` lets the
        call go on for a few seconds, and then stops it likewise.

        Args:
            call: the command.
            rows: the arguments of each run. A sequence, such as a tuple, a list or a database's
                row, gives them by position, and so does a named tuple. A mapping gives them by the
                names of the parameters. The outcome is a `TypeError` for text, bytes, an unknown
                key, and an empty row other than `()`.
            return_exceptions: put the exception of a failed command in its place in the list,
                instead of raising. The call still raises if it has not read all its input.

        Raises:
            BatchError: once all commands that were read have ended; it has all their outcomes.
        """
        with spans.of_call(call, "caller"):
            return self._series_caller(call).run(rows, return_exceptions)

    def once(self, key: str) -> Keyed[M]:
        """Bind an idempotency key for a command: `once(key).execute(...)`."""
        return Keyed(self, check_key(key))

    def query(self, call: Query[M, P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run a query; it sees every command that has returned, in any process.

        A local query runs in the caller's thread, without a time limit. An exception from a signal
        handler, such as a framework's timeout, interrupts it and reaches the caller unchanged. A
        handler may also make a query, which waits at most `timeout_s` for the interrupted one.

        The process that runs the node answers if the query cannot run locally, if this code is too
        old for the data, or if the state is damaged. The query then does not see the caller's
        context variables, and the caller logs a warning if that process has other code.
        """
        with spans.of_call(call, "caller"):
            pauses: Iterator[float] | None = None
            while True:
                try:
                    schema_error = None
                    try:
                        local = self._local_at_once() or self._local()
                        if not local.has_outgrown:
                            return local.run(self._local_query(call, args, kwargs))
                    except NotLocalError as exc:
                        schema_error = exc.schema_error
                    call, query_arguments = self._forwarded_query(call, args, kwargs, schema_error)
                    dispatcher = self._dispatcher()
                    return self._answered(dispatcher, call, dispatcher.query(*query_arguments))
                except _MigrationPending:
                    pauses = pauses or self._deploy_pauses()
                    pause_s = next(pauses, 0)
                    if not pause_s:
                        raise

                time.sleep(pause_s)

    def watch(
        self, call: Query[M, P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> Generator[R, None, None]:
        """Yield what a query returns, and again whenever that has changed; outlasts a takeover.

        The query runs again only when rows that it read have changed, or if it reads `self.now`.
        While the node is cut off from a shared log, or the query waits for a migration, the watch
        yields nothing.
        """
        watch = _Watch(self, call, args, kwargs)
        try:
            local = self._local()
            for commit in _commits(local):
                result = None
                with watch.outlasting_outage():
                    result = local.run(watch.rerun, watch.since_s)
                if result is not None and watch.is_new(result):
                    yield self._result(watch.call, result)
                with watch.waiting(local, commit) as changed:
                    changed.result()
        except NotLocalError as exc:
            watch.schema_error = exc.schema_error

        dispatcher = self._dispatcher()
        with closing(_ForwardedWatch(dispatcher, watch)) as primary:
            while True:
                result = dispatcher.run(primary.next_change(), None)
                yield self._answered(dispatcher, watch.call, result)


class AsyncConnection(_Base[M], AsyncBase):
    """A `Connection` whose calls are awaited; made by `connect_async`, for any event loop.

    Cancelling a call takes its command back only if that has not been sent yet. A local query runs
    in a worker thread, so that the event loop stays responsive.

    If a task drops a call without awaiting it, the node logs an error. If that call is a command,
    the task also fails as by `PermanentError`: a retry would repeat its work.
    A task that raises is retried as usual, unless its error is about that coroutine.
    """

    def serve(self, *, share_loop: bool = False) -> AsyncServing[Self]:
        """Make this process the service; see `Connection.serve`.

        Use `async with connection.serve():`, or await it. Outside an event loop, it blocks.

        Args:
            share_loop: run async tasks on the caller's event loop, so that they can use its clients
                and pools. A task that blocks then blocks everything on that loop. Pass it in every
                worker, and stop serving before you end the loop or cancel all its tasks. Of nested
                calls, the first decides.
        """
        if not isinstance(share_loop, bool):
            raise TypeError(
                f"serve: share_loop: expected True or False, observed {share_loop!r:.80}"
            )
        self._opener.refuse_self_call("serve")
        return AsyncServing(self, self._opener, share_loop=share_loop)

    @watched_call
    async def open(self) -> None:
        """Wait until there is a node to call; see `Connection.open`."""
        if self._opener.is_readonly:
            await self._reader().run_async(id)
            return
        dispatcher = cast("MachineDispatcher", await self._wait_for_node())
        if dispatcher.worker and dispatcher.worker.own.has_newer_code:
            await in_daemon(partial(_check_newer_code, dispatcher), "dengine_sm check")

    async def _local(self) -> LocalReader:
        if local := self._local_at_once():
            return local
        dispatcher = self._dispatcher()
        return await dispatcher.run_async(self._local_later(dispatcher), self._timeout_s)

    @watched_command
    async def execute(self, call: Command[M, P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run a command at most once, also across a restart or takeover."""
        return await self._execute(call, args, kwargs)

    async def _execute(self, call: Command[M, Any, R], args: Any, kwargs: Any, key: str = "") -> R:
        with spans.of_call(call, "caller"):
            command = self._command(call, args, kwargs, key)
            dispatcher = self._dispatcher()
            return self._answered(dispatcher, call, await dispatcher.execute_async(command))

    @overload
    async def execute_many(
        self,
        call: Command[M, P, R],
        rows: Iterable[Row] | AsyncIterable[Row],
        /,
        *,
        return_exceptions: Literal[False] = False,
    ) -> list[R]: ...
    @overload
    async def execute_many(
        self,
        call: Command[M, P, R],
        rows: Iterable[Row] | AsyncIterable[Row],
        /,
        *,
        return_exceptions: bool,
    ) -> list[R | Exception]: ...
    @watched_command
    async def execute_many(
        self,
        call: Command[M, P, R],
        rows: Iterable[Row] | AsyncIterable[Row],
        /,
        *,
        return_exceptions: bool = False,
    ) -> list[Any]:
        """Run a command for each row, in order; see `Connection.execute_many`."""
        with spans.of_call(call, "caller"):
            return await self._series_caller(call).run_async(rows, return_exceptions)

    def once(self, key: str) -> AsyncKeyed[M]:
        """Bind an idempotency key for a command: `once(key).execute(...)`."""
        return AsyncKeyed(self, check_key(key))

    @watched_call
    async def query(self, call: Query[M, P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run a query; it sees every command that has returned, in any process."""
        with spans.of_call(call, "caller"):
            ask = partial(self._query, call, args, kwargs)
            if self._opener.is_readonly:  # its queries have no time limit
                return await ask()

            pauses: Iterator[float] | None = None
            while True:
                try:
                    return await self._dispatcher().gate.run_async(ask, self._timeout_s)
                except _MigrationPending:
                    pauses = pauses or self._deploy_pauses()
                    pause_s = next(pauses, 0)
                    if not pause_s:
                        raise
                await asyncio.sleep(pause_s)

    async def _query(self, call: Query[M, Any, R], args: Any, kwargs: Any) -> R:
        try:
            local = self._local_at_once() or await self._local()
            return await local.run_async(self._local_query(call, args, kwargs), self._timeout_s)
        except NotLocalError as exc:
            schema_error = exc.schema_error

        call, query_arguments = self._forwarded_query(call, args, kwargs, schema_error)
        dispatcher = self._dispatcher()
        if limit := LIMIT.get():
            limit.judge = dispatcher.load.parallel
        work = dispatcher.router.query(*query_arguments, is_spared())
        return self._answered(dispatcher, call, await dispatcher.run_async(work, self._timeout_s))

    async def watch(
        self, call: Query[M, P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> AsyncGenerator[R]:
        """Yield what a query returns, and again whenever that has changed; outlasts a takeover."""
        watch = _Watch(self, call, args, kwargs)
        try:
            local = await self._local()
            for commit in _commits(local):
                result = None
                with watch.outlasting_outage():
                    result = await local.run_async(watch.rerun, None, watch.since_s)
                if result is not None and watch.is_new(result):
                    yield self._result(watch.call, result)
                with watch.waiting(local, commit) as changed:
                    await asyncio.wrap_future(changed)
        except NotLocalError as exc:
            watch.schema_error = exc.schema_error

        dispatcher = self._dispatcher()
        with closing(_ForwardedWatch(dispatcher, watch)) as primary:
            while True:
                result = await dispatcher.run_async(primary.next_change(), None)
                yield self._answered(dispatcher, watch.call, result)


class _OneCommand:
    def execute_many(self, *args: object, **kwargs: object) -> NoReturn:
        """Raise `UnsupportedError`: an idempotency key stands for one command."""
        raise UnsupportedError(
            "execute_many: an idempotency key stands for one command. Call once(key).execute for "
            "each row, or pass all rows to one command; nothing was sent"
        )


class Keyed(_OneCommand, Generic[M]):
    """A `Connection` with an idempotency key; made by its `once`."""

    def __init__(self, connection: Connection[M], key: str) -> None:
        self._connection = connection
        self._key = key

    def execute(self, call: Command[M, P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run a command unless the key was used; a repetition gets the first result or rejection.

        Raises:
            IdempotencyKeyReused: the key was used for another command, or other arguments.
            ClientError: no result in time; repeat the call with the same key.
        """
        return self._connection._execute(call, args, kwargs, self._key)


class AsyncKeyed(_OneCommand, Generic[M]):
    """An `AsyncConnection` with an idempotency key; made by its `once`."""

    def __init__(self, connection: AsyncConnection[M], key: str) -> None:
        self._connection = connection
        self._key = key

    @watched_command
    async def execute(self, call: Command[M, P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run a command unless the key was used; see `Keyed.execute`."""
        return await self._connection._execute(call, args, kwargs, self._key)


class _Watch(Generic[R]):
    """The state of one `watch`: its encoded query, the last result, and the rows that were read."""

    def __init__(
        self, connection: _Base[Any], call: Query[Any, Any, R], args: Any, kwargs: Any
    ) -> None:
        self.call: Query[Any, Any, R] = own_method(Query, call, connection._machine)
        self.query = self.call.to_bytes(args, kwargs)
        self._read = ReadSet()
        self._last: ApplyResult | None = None
        self._is_readonly = connection._opener.is_readonly
        self.since_s: float | None = None
        """The time after which the query's read barrier must have begun; see `LocalReader.run`.

        For the first result it is None, so that the connection's `max_staleness_s` applies. Then it
        is minus infinity, because later results follow the log, and need no new read barrier.
        """
        self.schema_error: Exception | None = None
        """The error that keeps this process's code from reading the stored state, or None. After
        such an error, the primary worker runs the query instead.
        """

    @contextmanager
    def outlasting_outage(self) -> Iterator[None]:
        """Suppress the errors of an unreachable node or log, so that the watch survives an outage.

        The errors are still raised before the watch's first result, and on a read-only connection.
        """
        try:
            yield
        except DEngineError as exc:
            from dengine_sm._connect.calls.router import Router  # it imports the node

            if self._last is None or self._is_readonly or not Router.is_outage(exc):
                raise

    @contextmanager
    def waiting(self, local: LocalReader, commit: Future[None]) -> Iterator[Future[None]]:
        """Yield a future that is done when the result may have changed; cancel it on exit."""
        changed = local.idle_watches.next_change(local, self._read, commit)
        try:
            yield changed
        finally:
            changed.cancel()

    def rerun(self, state: ReadableState) -> ApplyResult:
        if self._last is None or state.has_changed(self._read):
            return _answer(state, self.query, self._read)
        return self._last

    def is_new(self, result: ApplyResult) -> bool:
        last = self._last
        self._last = result
        self.since_s = -math.inf
        return result != last and not awaits_migration(result)


class _ForwardedWatch:
    """Continues a watch in the process that runs the node."""

    def __init__(self, by: MachineDispatcher, watch: _Watch[Any]) -> None:
        self._dispatcher = by
        self._watch = watch
        self._begin = partial(by.router.watch, watch.query, watch.schema_error)
        self._results = self._begin()

    async def next_change(self) -> ApplyResult:
        while True:
            with self._watch.outlasting_outage():
                result = await anext(self._results)
                if self._watch.is_new(result):
                    return result
                continue
            await self._dispatcher.router.pause_watch()
            self._results = self._begin()

    def close(self) -> None:
        self._dispatcher.forget(self._results.aclose())


def _cannot_execute(call: object) -> ClientError:
    text = f"a connection with readonly=True cannot execute {call!r:.80}; nothing was changed"
    return ClientError(text, code="FAILED_PRECONDITION")


def _commits(local: LocalReader) -> Iterator[Future[None]]:
    """Yield futures, each of which is done at the next commit; raise once `local` is closed.

    A watch takes one future before each run of its query, so that it misses no commit that happens
    during the run.
    """
    while not local.is_closed:
        yield local.next_commit()
    raise ClientError("the connection was closed", code="CLOSED")


def _answer(state: ReadableState, query: bytes, read: ReadSet | None) -> ApplyResult:
    try:
        return state.answer(query, read)
    except TypeError as exc:
        raise InvalidCallError(str(exc), code="INVALID_ARGUMENT") from exc


def _check_newer_code(dispatcher: MachineDispatcher) -> None:
    """If this process has newer code than the primary worker, check that it can read the state.

    `open` thus raises a schema error at once, rather than at the first query.
    """
    if dispatcher.local is not None and dispatcher.worker and dispatcher.worker.own.has_newer_code:
        try:
            dispatcher.local.run(lambda state: state.query(id, math.inf))
        except NotLocalError as exc:
            if exc.schema_error is not None:
                raise exc.schema_error from exc.schema_error.__cause__

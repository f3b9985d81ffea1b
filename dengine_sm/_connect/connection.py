"""The connections that programs use."""

from __future__ import annotations

import asyncio
import logging
import math
import os
import ssl
import threading
from collections.abc import AsyncGenerator, Callable, Generator
from datetime import datetime
from functools import partial
from operator import methodcaller
from typing import TYPE_CHECKING, Any, Generic, Literal, ParamSpec, Self, TypeVar, cast

import attrs

from dengine_sm._base.loop_thread import is_own_thread
from dengine_sm._base.points_in_time import At, moment
from dengine_sm._base.threads import in_daemon
from dengine_sm._connect.errors import NotLocalError
from dengine_sm._connect.opener import Opener
from dengine_sm._connect.target import Directory, Where, resolve
from dengine_sm.application import Command, Machine, Operation, Query, result_of
from dengine_sm.application._internal import (
    CURRENT,
    CallMetrics,
    ReadableState,
    ReadSet,
    check_key,
    decimals,
    own_method,
    spans,
)
from dengine_sm.application.failures import InvalidCallError
from dengine_sm.config import HistorySection
from dengine_sm.contract import ApplyResult
from dengine_sm.errors import ClientError, ConfigError

if TYPE_CHECKING:
    from prometheus_client.registry import Collector

    from dengine_sm._connect.dispatcher import Dispatcher
    from dengine_sm._connect.local_reads import LocalReader
    from dengine_sm.client import Client

P = ParamSpec("P")
R = TypeVar("R")
M = TypeVar("M", bound=Machine)

_OWN_THREAD = (
    "a blocking connection cannot be used in a command or an async task: the node would wait for "
    "itself. In an async task, use connect_async"
)
_PROBE_S = 2.0
"""How long a scrape or a health check waits for the node; Prometheus waits 10 s by default."""
_DOWN = """\
# HELP dengine_sm_up Whether the node answers.
# TYPE dengine_sm_up gauge
dengine_sm_up 0.0
"""

logger = logging.getLogger("dengine_sm.connect")


def connect(
    machine: type[M],
    where: Where,
    *,
    timeout_s: float = 30.0,
    token: str | None = None,
    user: tuple[str, str] | None = None,
    ssl_context: ssl.SSLContext | None = None,
    readonly: bool = False,
    local_queries: bool | None = None,
    at: int | str | datetime | None = None,
    history: HistorySection | None = None,
    host: bool | None = None,
    create: bool = True,
    max_staleness_s: float = 0.0,
    backup: str | os.PathLike[str] | Literal[False] | None = None,
) -> Connection[M]:
    """Return a blocking connection to a `Machine`; it opens at its first use.

    Args:
        machine: the class.
        where: a data directory, which several processes may share; the URL of a shared log, such
            as `postgresql://...`, which several hosts may share; a `NodeConfig` or a `.toml` file,
            which names either; or the addresses of servers. Any other string is an address if it
            has a colon, and a path if it has a slash.
        timeout_s: for each call, including the wait for a restart or takeover.
        token: for servers, as for `Client`.
        user: for servers, as for `Client`.
        ssl_context: for servers, as for `Client`.
        readonly: run queries with this process's code, on a copy of the state in its memory. It
            never hosts, and changes no file. `where` is a directory, a backup or a shared log.
        local_queries: whether queries run in the caller's process. By default they do where that
            takes little memory; True keeps a copy of the state if need be, False asks the host.
        at: with `readonly`, show the state at a position or a time in the retained history, such
            as `1234`, `"2030-01-31 14:05"` or `"10m ago"`. A time without a zone is local.
        history: the retention of a directory. It takes effect with this process's deploy, and the
            directory remembers it for all its processes.
        host: False sends commands to the running service, and never hosts the node or deploys.
            True marks the service itself: it counts as having sent a command from the start.
        create: False refuses to begin with no data, in an empty directory or a new log.
        max_staleness_s: a query on a shared log may miss other connections' commands of the last
            so many seconds, which saves its round trip. Elsewhere, queries are never stale.
        backup: a directory or a URL such as `s3://bucket/shop`, to which the data directory is
            backed up continuously. It remembers that for all its processes, until this is False.

    Raises:
        ConfigError: `where` is ambiguous or malformed, or a setting does not apply to it.
    """
    login = {"token": token, "user": user, "ssl_context": ssl_context}
    opener = _opener(
        machine,
        where,
        timeout_s=timeout_s,
        login=login,
        readonly=readonly,
        local_queries=local_queries,
        at=at,
        history=history,
        host=host,
        create=create,
        max_staleness_s=max_staleness_s,
        backup=backup,
    )
    return Connection(machine, opener, timeout_s)


def connect_async(
    machine: type[M],
    where: Where,
    *,
    timeout_s: float = 30.0,
    token: str | None = None,
    user: tuple[str, str] | None = None,
    ssl_context: ssl.SSLContext | None = None,
    readonly: bool = False,
    local_queries: bool | None = None,
    at: int | str | datetime | None = None,
    history: HistorySection | None = None,
    host: bool | None = None,
    create: bool = True,
    max_staleness_s: float = 0.0,
    backup: str | os.PathLike[str] | Literal[False] | None = None,
) -> AsyncConnection[M]:
    """Return a connection whose calls are awaited, in any event loop; see `connect`."""
    login = {"token": token, "user": user, "ssl_context": ssl_context}
    opener = _opener(
        machine,
        where,
        timeout_s=timeout_s,
        login=login,
        readonly=readonly,
        local_queries=local_queries,
        at=at,
        history=history,
        host=host,
        create=create,
        max_staleness_s=max_staleness_s,
        backup=backup,
    )
    return AsyncConnection(machine, opener, timeout_s)


def _opener(
    machine: type[Machine],
    where: Where,
    *,
    timeout_s: float,
    login: dict[str, Any],
    readonly: bool,
    local_queries: bool | None,
    at: At | None,
    history: HistorySection | None,
    host: bool | None,
    create: bool,
    max_staleness_s: float,
    backup: object,
) -> Opener:
    """Check the arguments of `connect`."""
    if not (isinstance(machine, type) and issubclass(machine, Machine) and machine.data_name):
        raise TypeError(f"expected a subclass of Machine, observed {machine!r:.80}")
    if not 0 < timeout_s < threading.TIMEOUT_MAX:
        raise ConfigError(f"timeout_s: expected a finite, positive number, observed {timeout_s!r}")
    place = _with_past(resolve(where, may_be_file=readonly), readonly, at, history)
    if not isinstance(local_queries, bool | None) or (readonly and local_queries is False):
        expected = "True or None with readonly=True" if readonly else "True, False or None"
        raise ConfigError(f"local_queries: expected {expected}, observed {local_queries!r:.80}")
    if local_queries and not isinstance(place, Directory):
        raise ConfigError("local_queries: expected a directory or a URL, observed addresses")
    if type(max_staleness_s) is bool or not (
        isinstance(max_staleness_s, int | float) and 0 <= max_staleness_s < threading.TIMEOUT_MAX
    ):
        expected = "a finite number of seconds, at least 0"
        raise ConfigError(f"max_staleness_s: expected {expected}, observed {max_staleness_s!r:.80}")
    if not isinstance(host, bool | None):
        raise ConfigError(f"host: expected True, False or None, observed {host!r:.80}")
    if host and (readonly or not isinstance(place, Directory)):
        raise ConfigError("host: True is only for a directory, without readonly")
    if host is False and history:
        raise ConfigError("history: a connection with host=False changes no retention")
    if not isinstance(create, bool):
        raise ConfigError(f"create: expected True or False, observed {create!r:.80}")
    if backup is not None:
        if readonly or host is False or not isinstance(place, Directory):
            raise ConfigError("backup: only for a directory, without readonly or host=False")
        place = place.with_backup(backup)
    if isinstance(place, Directory):
        place = place.with_roles(host, create)
    targets = (f"unix:{place.socket}",) if isinstance(place, Directory) else place

    def new_client() -> Client:
        from dengine_sm.client import Client

        return Client(*targets, timeout_s=timeout_s, **login)

    if not isinstance(place, Directory):
        if readonly:
            raise ConfigError(
                "readonly: expected a directory or a backup, or a URL, observed addresses"
            )
        new_client()  # refuses a malformed address now
        return Opener(machine, None, new_client)
    if given := [name for name, value in login.items() if value is not None]:
        raise ConfigError(
            f"{', '.join(given)}: only for addresses; file permissions protect {str(place.path)!r}"
        )
    return Opener(
        machine,
        place,
        new_client,
        local_queries,
        readonly,
        timeout_s=timeout_s,
        max_staleness_s=max_staleness_s,
    )


def _with_past(
    place: Directory | tuple[str, ...], readonly: bool, at: At | None, history: object
) -> Directory | tuple[str, ...]:
    if at is not None and not readonly:
        raise ConfigError("at: expected readonly=True as well")
    if not isinstance(history, HistorySection | None):
        raise ConfigError(f"history: expected a HistorySection, observed {history!r:.80}")
    if history and (readonly or not isinstance(place, Directory) or place.history):
        raise ConfigError(
            "history: only for a directory, without readonly or [history] in its configuration"
        )
    if not isinstance(place, Directory):
        return place
    try:
        return attrs.evolve(
            place, at=None if at is None else moment(at), history=history or place.history
        )
    except ValueError as exc:
        raise ConfigError(f"at: {exc}") from None


class _Base(Generic[M]):
    """Encodes calls and decodes results, in the caller's thread."""

    def __init__(self, machine: type[M], opener: Opener, timeout_s: float) -> None:
        self._machine, self._opener, self._timeout_s = machine, opener, timeout_s
        self._metrics = CallMetrics()
        """Counts local queries; `_local` replaces it with that of the present dispatcher."""

    def collector(self) -> Collector:
        """Return a collector of `metrics`, for a registry of `prometheus_client`."""
        from dengine_sm._connect import metrics

        self._require_node("metrics")
        return cast("Collector", metrics.Collector(self._scrape))

    def _require_node(self, what: str) -> None:
        if self._opener.is_readonly:
            text = f"a connection with readonly=True has no node, and so no {what}"
            raise ClientError(text, code="FAILED_PRECONDITION")

    def _scrape(self) -> str:
        self._require_node("metrics")
        dispatcher = self._dispatcher()
        router, limit_s = dispatcher.router, min(_PROBE_S, self._timeout_s)
        try:
            return dispatcher.run(router.probe(router.local_queries.scrape, limit_s), limit_s)
        except Exception as exc:  # also the reason why this process cannot start the node
            logger.warning("the node's metrics are not available: %s", exc)
            return _DOWN

    def _status(self) -> dict[str, Any]:
        self._require_node("status")
        dispatcher = self._dispatcher()
        router, limit_s = dispatcher.router, min(_PROBE_S, self._timeout_s)
        return dispatcher.run(router.probe(router.client.status, limit_s), limit_s)

    def _dispatcher(self) -> Dispatcher:
        return self._opener.dispatcher()

    def _command(
        self, call: Command[Any, Any, Any], args: Any, kwargs: Any, key: str
    ) -> tuple[list[Any], str, bytes, bool]:
        """Return the arguments of `Router.execute`."""
        if self._opener.is_readonly:
            text = f"a connection with readonly=True cannot execute {call!r:.80}"
            raise ClientError(f"{text}; nothing was changed", code="FAILED_PRECONDITION")
        fields = own_method(Command, call, self._machine).fields(args, kwargs)
        return fields, key, decimals.suffix() + spans.suffix(), CURRENT.get(None) is not None

    def _local_query(
        self, call: Query[Any, Any, R], args: Any, kwargs: Any
    ) -> Callable[[ReadableState], R]:
        call = own_method(Query, call, self._machine)
        if call.versions.get(call.version) is self._machine.versions.get(call.version):
            run = methodcaller("call", call, args, kwargs)
            return partial(self._metrics.run_query, call.name, run)
        # A notebook has defined the class again, and with it those of arguments and results.
        query = call.to_bytes(args, kwargs)  # with a read set, it gets no second span
        return partial(
            self._metrics.run_query,
            call.name,
            lambda state: self._result(call, _answer(state, query, ReadSet())),
        )

    def _result(self, call: Operation[Any, Any, R], result: ApplyResult) -> R:
        value: R = result_of(call, result, self._machine.versions)
        return value

    def _answered(self, by: Dispatcher, call: Operation[Any, Any, R], result: ApplyResult) -> R:
        """Decode a result from the node; later local queries see at least the state behind it."""
        if by.local is not None:
            by.local.invalidate()
        return self._result(call, result)


class Connection(_Base[M]):
    """A `Machine` whose calls block; made by `connect`, for any thread and forked process.

    Calls raise `Rejected` or `CommandFailed` for what the method raised, `TypeError` for wrong
    arguments, and `ClientError` if there is no result. If this process cannot start the node, they
    raise the cause, such as `SchemaError`.
    """

    def __enter__(self) -> Self:
        self._opener.enter()
        try:
            self.open()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *exc_info: object) -> None:
        if self._opener.leave():
            self.close()

    def _dispatcher(self) -> Dispatcher:
        if is_own_thread():
            raise RuntimeError(_OWN_THREAD)
        return self._opener.dispatcher()

    def _local(self) -> LocalReader:
        if self._opener.is_readonly:
            return self._opener.reader()
        dispatcher = self._dispatcher()
        if (hosting := dispatcher.hosting) is None or dispatcher.local is None:
            raise NotLocalError
        if not hosting.has_looked.is_set():
            dispatcher.run(hosting.has_looked.wait(), self._timeout_s)
        self._metrics = dispatcher.router.local_queries.metrics
        return dispatcher.local

    def open(self) -> None:
        """Wait until there is a node to call. From now on, this process may host it."""
        if self._opener.is_readonly:
            self._opener.reader().run(id)
            return
        dispatcher = self._dispatcher()
        dispatcher.run(dispatcher.router.wait_ready(), None)
        _check_newer_code(dispatcher)

    def close(self) -> None:
        """Finish the calls under way, and hand the node over. A later call opens it again."""
        if is_own_thread():
            raise RuntimeError(_OWN_THREAD)
        self._opener.close()

    def metrics(self) -> str:
        """Return the node's metrics in Prometheus's text format, for the service's `/metrics`.

        If the node does not answer within 2 s, the text has only `dengine_sm_up 0`.
        """
        return self._scrape()

    def status(self) -> dict[str, Any]:
        """Return the node's status, as `Client.status` does; raise `ClientError` after 2 s."""
        return self._status()

    def execute(self, call: Command[M, P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run a command at most once, also across a restart or takeover."""
        return self._execute(call, args, kwargs)

    def _execute(self, call: Command[M, Any, R], args: Any, kwargs: Any, key: str = "") -> R:
        with spans.of_call(call, "caller"):
            command, dispatcher = self._command(call, args, kwargs, key), self._dispatcher()
            return self._answered(dispatcher, call, dispatcher.execute(*command))

    def once(self, key: str) -> Keyed[M]:
        """Bind an idempotency key for a command: `once(key).execute(...)`."""
        return Keyed(self, check_key(key))

    def query(self, call: Query[M, P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run a query; it sees every command that has returned, in any process."""
        with spans.of_call(call, "caller"):
            try:
                return self._local().run(self._local_query(call, args, kwargs))
            except NotLocalError as exc:
                schema_error = exc.schema_error
            call = own_method(Query, call, self._machine)
            query, dispatcher = call.to_bytes(args, kwargs), self._dispatcher()
            work = dispatcher.router.query(query, partial(self._result, call), schema_error)
            return self._answered(dispatcher, call, dispatcher.run(work, self._timeout_s))

    def watch(
        self, call: Query[M, P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> Generator[R, None, None]:
        """Yield what a query returns, and again whenever that has changed; outlasts a takeover."""
        call = own_method(Query, call, self._machine)
        watch = _Watch(call.to_bytes(args, kwargs))
        try:
            local = self._local()
            while not local.is_closed:
                commit = local.next_commit()
                if watch.is_new(result := local.run(watch.rerun, watch.since_s)):
                    yield self._result(call, result)
                commit.result()
        except NotLocalError as exc:
            schema_error = exc.schema_error
        else:
            raise ClientError("the connection was closed", code="CLOSED")
        dispatcher = self._dispatcher()
        results = dispatcher.router.watch(watch.query, partial(self._result, call), schema_error)
        try:
            while True:
                if watch.is_new(result := dispatcher.run(_next(results), None)):
                    yield self._answered(dispatcher, call, result)
        finally:
            dispatcher.forget(results.aclose())


class AsyncConnection(_Base[M]):
    """A `Connection` whose calls are awaited; made by `connect_async`, for any event loop.

    Cancelling a call does not take its command back.
    """

    async def __aenter__(self) -> Self:
        self._opener.enter()
        try:
            await self.open()
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        if self._opener.leave():
            await self.close()

    async def open(self) -> None:
        """Wait until there is a node to call. From now on, this process may host it."""
        if self._opener.is_readonly:
            await self._opener.reader().run_async(id)
            return
        dispatcher = self._dispatcher()
        await dispatcher.run_async(dispatcher.router.wait_ready(), None)
        if dispatcher.hosting and dispatcher.hosting.own.has_newer_code:
            await in_daemon(partial(_check_newer_code, dispatcher), "dengine_sm check")

    async def _local(self) -> LocalReader:
        if self._opener.is_readonly:
            return self._opener.reader()
        dispatcher = self._dispatcher()
        if (hosting := dispatcher.hosting) is None or dispatcher.local is None:
            raise NotLocalError
        if not hosting.has_looked.is_set():
            await dispatcher.run_async(hosting.has_looked.wait(), self._timeout_s)
        self._metrics = dispatcher.router.local_queries.metrics
        return dispatcher.local

    async def close(self) -> None:
        """Finish the calls under way, and hand the node over. A later call opens it again."""
        await asyncio.shield(in_daemon(self._opener.close, "dengine_sm close"))

    async def metrics(self) -> str:
        """Return the node's metrics; see `Connection.metrics`."""
        return await in_daemon(self._scrape, "dengine_sm metrics")

    async def status(self) -> dict[str, Any]:
        """Return the node's status; see `Connection.status`."""
        return await in_daemon(self._status, "dengine_sm status")

    async def execute(self, call: Command[M, P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run a command at most once, also across a restart or takeover."""
        return await self._execute(call, args, kwargs)

    async def _execute(self, call: Command[M, Any, R], args: Any, kwargs: Any, key: str = "") -> R:
        with spans.of_call(call, "caller"):
            command, dispatcher = self._command(call, args, kwargs, key), self._dispatcher()
            work = dispatcher.router.execute(*command)
            result = await dispatcher.run_async(work, self._timeout_s, writes=True)
            return self._answered(dispatcher, call, result)

    def once(self, key: str) -> AsyncKeyed[M]:
        """Bind an idempotency key for a command: `once(key).execute(...)`."""
        return AsyncKeyed(self, check_key(key))

    async def query(self, call: Query[M, P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run a query; it sees every command that has returned, in any process."""
        with spans.of_call(call, "caller"):
            try:
                local = await self._local()
                return await local.run_async(self._local_query(call, args, kwargs), self._timeout_s)
            except NotLocalError as exc:
                schema_error = exc.schema_error
            call = own_method(Query, call, self._machine)
            query, dispatcher = call.to_bytes(args, kwargs), self._dispatcher()
            work = dispatcher.router.query(query, partial(self._result, call), schema_error)
            return self._answered(
                dispatcher, call, await dispatcher.run_async(work, self._timeout_s)
            )

    async def watch(
        self, call: Query[M, P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> AsyncGenerator[R]:
        """Yield what a query returns, and again whenever that has changed; outlasts a takeover."""
        call = own_method(Query, call, self._machine)
        watch = _Watch(call.to_bytes(args, kwargs))
        try:
            local = await self._local()
            while not local.is_closed:
                commit = local.next_commit()
                if watch.is_new(result := await local.run_async(watch.rerun, None, watch.since_s)):
                    yield self._result(call, result)
                await asyncio.wrap_future(commit)
        except NotLocalError as exc:
            schema_error = exc.schema_error
        else:
            raise ClientError("the connection was closed", code="CLOSED")
        dispatcher = self._dispatcher()
        results = dispatcher.router.watch(watch.query, partial(self._result, call), schema_error)
        try:
            while True:
                if watch.is_new(result := await dispatcher.run_async(_next(results), None)):
                    yield self._answered(dispatcher, call, result)
        finally:
            dispatcher.forget(results.aclose())


class Keyed(Generic[M]):
    """A `Connection` with an idempotency key; made by its `once`."""

    def __init__(self, connection: Connection[M], key: str) -> None:
        self._connection, self._key = connection, key

    def execute(self, call: Command[M, P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run a command unless the key was used; a repetition gets the first result or rejection.

        Raises:
            IdempotencyKeyReused: the key was used for another command, or other arguments.
            ClientError: no result in time; repeat the call with the same key.
        """
        return self._connection._execute(call, args, kwargs, self._key)


class AsyncKeyed(Generic[M]):
    """An `AsyncConnection` with an idempotency key; made by its `once`."""

    def __init__(self, connection: AsyncConnection[M], key: str) -> None:
        self._connection, self._key = connection, key

    async def execute(self, call: Command[M, P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run a command unless the key was used; see `Keyed.execute`."""
        return await self._connection._execute(call, args, kwargs, self._key)


class _Watch:
    """An encoded query, with its last result and the rows that it has read."""

    def __init__(self, query: bytes) -> None:
        self.query, self._read = query, ReadSet()
        self._last: ApplyResult | None = None

    @property
    def since_s(self) -> float | None:
        """Only the first result needs a read barrier; the later ones follow the log."""
        return None if self._last is None else -math.inf

    def rerun(self, state: ReadableState) -> ApplyResult:
        if self._last is None or state.has_changed(self._read):
            return _answer(state, self.query, self._read)
        return self._last

    def is_new(self, result: ApplyResult) -> bool:
        last, self._last = self._last, result
        return result != last


def _answer(state: ReadableState, query: bytes, read: ReadSet | None) -> ApplyResult:
    try:
        return state.answer(query, read)
    except TypeError as exc:
        raise InvalidCallError(str(exc), code="INVALID_ARGUMENT") from exc


def _check_newer_code(dispatcher: Dispatcher) -> None:
    """Raise now if this code cannot read the state, rather than at its first command."""
    if (
        dispatcher.local is not None
        and dispatcher.hosting
        and dispatcher.hosting.own.has_newer_code
    ):
        try:
            dispatcher.local.run(lambda state: state.query(id, math.inf))
        except NotLocalError as exc:
            if exc.schema_error is not None:
                raise exc.schema_error from exc.schema_error.__cause__


async def _next(results: AsyncGenerator[ApplyResult]) -> ApplyResult:
    return await anext(results)

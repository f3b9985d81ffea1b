"""The client for programs without an event loop."""

from __future__ import annotations

import asyncio
import decimal
import functools
import ssl
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, Self, TypeVar

from dengine_sm._base.concurrency.loop_thread import LoopThread
from dengine_sm._base.reporting import tracing
from dengine_sm.client._client import Client
from dengine_sm.client.coordination import Election, Leadership, Lease, Lock
from dengine_sm.client.watch import Changes
from dengine_sm.errors import ClientError
from dengine_sm.kv import Compare
from dengine_sm.node._session import Once, Session

if TYPE_CHECKING:
    from dengine_sm import application

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")
M = TypeVar("M", bound="application.Part")
T_co = TypeVar("T_co", covariant=True)
LeaseT = TypeVar("LeaseT", bound=Lease, covariant=True)
LockT = TypeVar("LockT", bound=Lock, covariant=True)


class _Blocking(Generic[T_co]):
    """The base of the blocking wrappers, which run an async object's methods in a loop thread."""

    def __init__(self, inner: T_co, loop: LoopThread) -> None:
        self._inner = inner
        self._loop = loop

    def _each(self, items: AsyncGenerator[R] | Changes[R]) -> Iterator[R]:
        """Yield the items of an async iterator, and block while the loop thread fetches each."""

        async def turn() -> tuple[R] | None:
            async for item in items:
                return (item,)
            return None

        try:
            while boxed_item := self._loop.run(turn()):
                yield boxed_item[0]
        except GeneratorExit:
            # Do not wait for `aclose`: the garbage collector may close this generator in the loop's
            # own thread, where waiting would deadlock.
            self._loop.forget(items.aclose())
            raise


def _blocking(
    method: Callable[Concatenate[T, P], Coroutine[Any, Any, R]],
) -> Callable[Concatenate[_Blocking[T], P], R]:
    """Wrap an async method as a blocking method, which runs it in the loop thread."""

    @functools.wraps(method)
    def call(self: _Blocking[T], /, *args: P.args, **kwargs: P.kwargs) -> R:
        context = decimal.getcontext()
        trace = tracing.current()

        async def in_callers_context() -> R:
            with decimal.localcontext(context), tracing.under(trace):
                return await method(self._inner, *args, **kwargs)

        return self._loop.run(in_callers_context())

    return call


def _iterating(
    method: Callable[Concatenate[T, P], AsyncGenerator[R] | Changes[R]],
) -> Callable[Concatenate[_Blocking[T], P], Iterator[R]]:
    """Wrap a method that returns an async iterator as a method that returns a blocking iterator."""

    @functools.wraps(method)
    def call(self: _Blocking[T], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[R]:
        return self._each(method(self._inner, *args, **kwargs))

    return call


class BlockingSession(_Blocking[Session]):
    """A `Session` whose methods wait."""

    propose = _blocking(Session.propose)
    execute = _blocking(Session.execute)
    settle = _blocking(Session.settle)

    @property
    def session_id(self) -> int:
        """The number of the session; for a custom machine it is 0 until the first command."""
        return self._inner.session_id


class BlockingOnce(_Blocking[Once]):
    """A `Once` whose method waits."""

    execute = _blocking(Once.execute)


class BlockingLease(_Blocking[LeaseT]):
    """A `Lease` for `with`; other threads may use it meanwhile."""

    def __enter__(self) -> Self:
        self._loop.run(self._inner.__aenter__())
        return self

    def __exit__(self, *exc_info: Any) -> None:
        # If the client was closed first, the lease cannot be revoked, but it expires by itself.
        with suppress(ClientError):
            self._loop.run(self._inner.__aexit__(*exc_info))

    @property
    def id(self) -> int:
        """The lease's id. A key that is put with this id is deleted when the lease ends."""
        return self._inner.id

    @property
    def is_held(self) -> bool:
        """Whether the lease has certainly not expired; see `Lease.is_held`."""
        return self._inner.is_held

    def wait_lost(self, timeout_s: float | None = None) -> bool:
        """Wait until the lease is lost, or the time is over; return whether it is lost."""
        with suppress(TimeoutError):
            self._loop.run(asyncio.wait_for(self._inner.wait_lost(), timeout_s))
        return not self.is_held


class BlockingLock(BlockingLease[LockT]):
    """A `Lock` for `with`."""

    @property
    def key(self) -> bytes:
        """The holder's key, which exists as long as the lock is held."""
        return self._inner.key

    @property
    def token(self) -> int:
        """The fencing token, which is higher than the token of every earlier holder."""
        return self._inner.token

    @property
    def guard(self) -> Compare:
        """A comparison for a transaction that fails when the lock is lost."""
        return self._inner.guard


class BlockingLeadership(BlockingLock[Leadership]):
    """A `Leadership` for `with`."""

    proclaim = _blocking(Leadership.proclaim)


class BlockingElection(_Blocking[Election]):
    """An `Election` whose methods wait."""

    leader = _blocking(Election.leader)
    observe = _iterating(Election.observe)

    def campaign(self, value: bytes) -> BlockingLeadership:
        """Lead in a `with` block; see `Election.campaign`."""
        return BlockingLeadership(self._inner.campaign(value), self._loop)


class BlockingClient(_Blocking[Client]):
    """A `Client` whose methods wait; a context manager, usable by many threads at once."""

    def __init__(
        self,
        *targets: str,
        timeout_s: float = 10.0,
        token: str | None = None,
        user: tuple[str, str] | list[str] | None = None,
        ssl_context: ssl.SSLContext | None = None,
    ) -> None:
        client = Client(
            *targets, timeout_s=timeout_s, token=token, user=user, ssl_context=ssl_context
        )
        closed = "the client is closed, use it inside 'with', in the process that opened it"
        super().__init__(client, LoopThread(closed))

    def __enter__(self) -> Self:
        self._loop.start()
        self._loop.run(self._inner.__aenter__())
        return self

    def __exit__(self, *exc_info: object) -> None:
        if self._loop.is_alive():
            self._loop.stop(self._inner.__aexit__(*exc_info))

    put = _blocking(Client.put)
    delete = _blocking(Client.delete)
    compare_and_swap = _blocking(Client.compare_and_swap)
    get = _blocking(Client.get)
    get_many = _blocking(Client.get_many)
    scan = _blocking(Client.scan)
    transaction = _blocking(Client.transaction)
    apply = _blocking(Client.apply)
    execute = _blocking(Client.execute)
    query = _blocking(Client.query)
    query_bytes = _blocking(Client.query_bytes)
    call = _blocking(Client.call)
    status = _blocking(Client.status)
    take_snapshot = _blocking(Client.take_snapshot)
    switch_version = _blocking(Client.switch_version)
    defragment = _blocking(Client.defragment)
    scan_pages = _iterating(Client.scan_pages)
    backup = _iterating(Client.backup)
    watch = _iterating(Client.watch)

    def once(self, key: str) -> BlockingOnce:
        """Return an object that runs a command under an idempotency key; see `Client.once`."""
        return BlockingOnce(self._inner.once(key), self._loop)

    def watch_query(
        self, call: application.Query[M, P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> Iterator[R]:
        """Yield what a query returns whenever that has changed; see `Client.watch_query`."""
        return self._each(self._inner.watch_query(call, *args, **kwargs))

    def lease(self, *, ttl: int = 10) -> BlockingLease[Lease]:
        """Return a lease, to use in `with`; see `Client.lease`."""
        return BlockingLease(self._inner.lease(ttl=ttl), self._loop)

    def lock(self, name: str, *, ttl: int = 10, wait_s: float | None = None) -> BlockingLock[Lock]:
        """Return a lock, to use in `with`; see `Client.lock`."""
        return BlockingLock(self._inner.lock(name, ttl=ttl, wait_s=wait_s), self._loop)

    def election(self, name: str, *, ttl: int = 10) -> BlockingElection:
        """Return an election, to campaign in or to observe; see `Client.election`."""
        return BlockingElection(self._inner.election(name, ttl=ttl), self._loop)

    def open_session(self, *, timeout_s: float | None = None) -> BlockingSession:
        """Open a session, in which no command is executed twice; see `open_session`."""
        session = self._loop.run(self._inner.open_session(timeout_s=timeout_s))
        return BlockingSession(session, self._loop)

"""Leases, locks and elections, with the keys that etcd's own clients use for them.

Clients that want a lock, or want to lead, queue up under a prefix, each with a key that has a
lease. The key that was created first has the lock. Every other client waits until the key before
its own is deleted.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from functools import partial
from typing import Any, Self

from dengine_sm._base.system.clock import SystemClock
from dengine_sm._rpc.etcd import pb
from dengine_sm.client._servers import Servers, until_answered
from dengine_sm.client.watch import Changes, key_value, range_of, watch
from dengine_sm.errors import ClientError, RevisionError
from dengine_sm.kv import Compare, KeyValue

_PAUSE_S = 0.1
"""The pause after a failed attempt to renew a lease, and before each check of a lock's key."""
_FAREWELL_S = 1.0
"""The time limit for revoking a lease after its block was cancelled or the lease was lost."""
_CLOCKS_DIFFER_MS = 100
"""The assumed difference between the nodes' clocks. A lease may end this much too early."""


class Lease:
    """Keys that are put with `lease=lease.id` are deleted when the `async with` block ends.

    If the process dies or is paused, the keys are deleted after the time to live. Tasks that share
    one `Lease` take turns.
    """

    id: int
    """The lease's id, to pass to `Put` inside the block."""

    def __init__(self, servers: Servers, ttl: int) -> None:
        self._servers = servers
        self._ttl_s = ttl
        self._clock = SystemClock()
        self._ends_ms = 0
        """The time at which the client considers the lease ended, unless it is renewed.

        The server's deadline is later, because it counts from the arrival of the request.
        """
        self._in_use = asyncio.Lock()

    async def __aenter__(self) -> Self:
        await self._wait_for_others()
        try:
            self.id = secrets.randbits(62) + 1
            await self._extend("LeaseGrant", TTL=self._ttl_s)
        except BaseException:
            self._in_use.release()
            raise
        self._renewing = asyncio.create_task(self._renew())
        return self

    async def _wait_for_others(self) -> None:
        """Wait until no other task is inside this object's `async with` block."""
        await self._in_use.acquire()

    async def __aexit__(
        self, exc_type: type[BaseException] | None = None, *exc_info: object
    ) -> None:
        is_cancelled = exc_type is not None and not issubclass(exc_type, Exception)
        timeout_s = _FAREWELL_S if is_cancelled or not self.is_held else None
        self._renewing.cancel()
        self._ends_ms = 0
        try:
            with suppress(ClientError):  # if this fails, the lease expires by itself
                await call_lease(
                    self._servers, "LeaseRevoke", writes=False, timeout_s=timeout_s, ID=self.id
                )
        finally:
            self._in_use.release()

    @property
    def is_held(self) -> bool:
        """Whether the lease has not expired; a revocation is noticed with a delay.

        This relies on the log's clock, whose limits are on the page "Guarantees".
        """
        return self._left_s() > 0

    async def wait_lost(self) -> None:
        """Return when the lease is not held any more.

        The client counts the TTL from before it sent its last renewal, so it considers the lease
        lost before the server does. The server rejects a put with an expired lease.
        """
        await asyncio.wait([self._renewing])

    def _left_s(self) -> float:
        return (self._ends_ms - self._clock.boot_ms()) / 1000

    async def _extend(self, method: str, **options: Any) -> None:
        began_ms = self._clock.boot_ms()
        is_new = method == "LeaseGrant"
        answer = await call_lease(self._servers, method, writes=is_new, ID=self.id, **options)
        self._ttl_s = answer.TTL or self._ttl_s
        # `TTL` is 0 if the server does not know the lease any more.
        self._ends_ms = began_ms + answer.TTL * 1000 - _CLOCKS_DIFFER_MS

    async def _renew(self) -> None:
        """Keep renewing the lease, until it has expired or may have expired."""
        pause_s = self._ttl_s / 3
        while self.is_held:
            await asyncio.sleep(min(pause_s, self._left_s()))
            if not self.is_held:  # the process was paused
                break
            try:
                await self._extend("LeaseKeepAlive", timeout_s=self._left_s())
                pause_s = self._ttl_s / 3
            except ClientError:
                pause_s = _PAUSE_S
        self._ends_ms = 0


class Lock(Lease):
    """A lock that one holder has at a time, in the order in which they asked.

    A process that was paused may go on after it has lost the lock, so the storage has to refuse its
    writes. Either put `guard` into each transaction, or pass `token` to an external storage that
    refuses a token lower than one it has seen.

    `etcdctl lock NAME` and Go's `concurrency.Mutex` also wait for any other key under `NAME/`, so
    keep that prefix free if you use them.
    """

    key: bytes
    """The holder's key, which exists as long as the lock is held."""
    token: int
    """The fencing token, which is higher than the token of every earlier holder."""

    def __init__(
        self,
        servers: Servers,
        name: str,
        ttl: int,
        value: bytes = b"",
        wait_s: float | None = None,
    ) -> None:
        super().__init__(servers, ttl)
        self._name = name
        self._value = value
        self._wait_s = wait_s

    async def __aenter__(self) -> Self:
        """Wait for the lock.

        Raises:
            ClientError: the lease ended while waiting, because no server answered; with the code
                `TAKEN`, the lock was not free in time.
        """
        await super().__aenter__()
        turn = self._turn = asyncio.create_task(self._wait_for_turn())
        try:
            await asyncio.wait([turn, self._renewing], return_when=asyncio.FIRST_COMPLETED)
            if not turn.done():
                raise self._lost()
            await turn
        except BaseException as exc:
            turn.cancel()
            await self.__aexit__(type(exc))
            raise

        return self

    @property
    def guard(self) -> Compare:
        """A comparison for `Client.transaction` that fails when the lock is lost."""
        return Compare(self.key, "create", "=", self.token)

    def _lost(self) -> ClientError:
        text = f"{type(self).__name__} {self._name!r}: its lease has ended, another one may have it"
        return ClientError(text, code="LEASE_ENDED")

    @asynccontextmanager
    async def _limited(self) -> AsyncIterator[None]:
        """Limit a block to `wait_s`, and then raise a `ClientError` with the code `TAKEN`."""
        try:
            async with asyncio.timeout(self._wait_s):
                yield
        except TimeoutError:
            text = f"lock {self._name!r} was not free within {self._wait_s:g} s"
            raise ClientError(text, code="TAKEN") from None

    async def _wait_for_others(self) -> None:
        async with self._limited():
            await super()._wait_for_others()

    async def _wait_for_turn(self) -> None:
        prefix = _prefix(self._name)
        self.key = prefix + b"%x" % self.id
        put = pb.PutRequest(key=self.key, value=self._value, lease=self.id)
        get = pb.RequestOp(request_range=pb.RangeRequest(key=self.key))
        answer = await self._transact(0, [pb.RequestOp(request_put=put), get], [get], writes=False)
        self.token = answer.responses[-1].response_range.kvs[0].create_revision

        up_to_own_key = {"sort_order": "DESCEND", "max_create_revision": self.token}
        read_queue = partial(_queue, self._servers, prefix, 2, **up_to_own_key)
        queue, revision = await until_answered(read_queue)
        async with self._limited():
            while previous_key := self._older(queue):
                await _wait_changed(self._servers, previous_key, None, revision + 1)
                queue, revision = await until_answered(read_queue)

    def _older(self, queue: list[Any]) -> bytes | None:
        """Return the key before ours in the lock's queue, or None if ours is the first.

        Raise if our key is gone, which means that its lease has ended.
        """
        match [entry.key for entry in queue]:
            case [self.key]:
                return None
            case [self.key, older]:
                return bytes(older)
        raise self._lost()

    async def _renew(self) -> None:
        watching = asyncio.create_task(self._end_with_key())
        try:
            await super()._renew()
        finally:
            watching.cancel()

    async def _end_with_key(self) -> None:
        """Give up the lock when another client deletes its key, or revokes its lease."""
        await asyncio.wait([self._turn])
        while True:
            # Pause first, so that a lock that is held only briefly never starts a watch.
            await asyncio.sleep(_PAUSE_S)
            with suppress(ClientError):
                response = await _range(self._servers, key=self.key, keys_only=True)
                if not response.kvs:
                    break
                await _wait_changed(self._servers, self.key, None, response.header.revision + 1)
        self._ends_ms = 0
        self._renewing.cancel()

    async def _transact(
        self, create: int, success: list[Any], failure: Sequence[Any] = (), *, writes: bool = True
    ) -> Any:
        """Execute `success` if our key was created at revision `create`, and else `failure`.

        A `create` of 0 means that the key does not exist.
        """
        compare = pb.Compare(key=self.key, target="CREATE", create_revision=create)
        request = pb.TxnRequest(compare=[compare], success=success, failure=failure)
        return await self._servers.call(
            "/etcdserverpb.KV/Txn", request, pb.TxnResponse, writes=writes
        )


class Leadership(Lock):
    """The lock that makes its holder the leader of an `Election`; every client sees its value."""

    async def proclaim(self, value: bytes) -> None:
        """Change the value that others see.

        Raises:
            ClientError: this is not the leader any more.
        """
        put = pb.PutRequest(key=self.key, value=value, lease=self.id)
        answer = await self._transact(self.token, [pb.RequestOp(request_put=put)])
        if not answer.succeeded:
            raise self._lost()


class Election:
    """Chooses one of many processes as the leader.

    Args:
        servers: the servers that store the election's keys.
        name: of the election.
        ttl: seconds, after which a leader that is gone is replaced.
    """

    def __init__(self, servers: Servers, name: str, ttl: int) -> None:
        self._servers = servers
        self._name = name
        self._ttl = ttl

    def campaign(self, value: bytes) -> Leadership:
        """Lead in an `async with` block, which begins when it is our turn; its end resigns.

        Args:
            value: for others to see, such as the leader's address.
        """
        return Leadership(self._servers, self._name, self._ttl, value)

    async def leader(self) -> KeyValue | None:
        """Return the leader's key, with its value, or None."""
        queue, _ = await _queue(self._servers, _prefix(self._name), 1)
        return key_value(queue[0]) if queue else None

    def observe(self) -> Changes[KeyValue]:
        """Yield the leader's key, and again when there is a new leader or value.

        Of several changes in quick succession, only the newest may be yielded.
        """
        prefix = _prefix(self._name)
        seen_revision = 0
        read_queue = partial(_queue, self._servers, prefix, 1)

        async def follow() -> AsyncGenerator[KeyValue]:
            nonlocal seen_revision
            queue, revision = await read_queue()
            while True:
                for leader in queue:
                    if leader.mod_revision != seen_revision:
                        seen_revision = leader.mod_revision
                        yield key_value(leader)
                await _wait_changed(self._servers, None, prefix, revision + 1)
                queue, revision = await until_answered(read_queue)

        return Changes(follow)


async def call_lease(
    servers: Servers,
    method: str,
    *,
    writes: bool = True,
    timeout_s: float | None = None,
    **fields: Any,
) -> Any:
    """Call a method of etcd's `Lease` service, such as `LeaseGrant`, and return its response.

    `fields` are the fields of the request. `writes` and `timeout_s` are as for `Servers.call`.
    """
    request = getattr(pb, f"{method}Request")(**fields)
    response_type = getattr(pb, f"{method}Response")
    path = f"/etcdserverpb.Lease/{method}"
    return await servers.call(path, request, response_type, writes=writes, timeout_s=timeout_s)


async def _range(servers: Servers, **fields: Any) -> Any:
    request = pb.RangeRequest(**fields)
    return await servers.call("/etcdserverpb.KV/Range", request, pb.RangeResponse, writes=False)


def _prefix(name: str) -> bytes:
    return name.encode("utf-8", "surrogateescape") + b"/"


async def _queue(
    servers: Servers, prefix: bytes, length: int, **options: Any
) -> tuple[list[Any], int]:
    """Return the first `length` keys in a lock's queue, and the store's revision.

    Unrelated keys may have the prefix, too. A key belongs to the queue only if the rest of its name
    is the id of its own lease, in hexadecimal.
    """
    key, end = range_of(prefix)
    limit = length
    while True:
        response = await _range(
            servers, key=key, range_end=end, limit=limit, sort_target="CREATE", **options
        )
        queue = [
            entry
            for entry in response.kvs
            if entry.lease and entry.key == prefix + b"%x" % entry.lease
        ]
        if len(queue) >= length or not response.more:
            return queue[:length], response.header.revision
        limit *= 10


async def _wait_changed(
    servers: Servers, key: bytes | None, prefix: bytes | None, revision: int
) -> None:
    """Wait until the key, or a key with the prefix, has changed at `revision` or later.

    Return also if that revision is compacted, since a change may then have been missed.
    """
    async with aclosing(watch(servers, key, prefix, revision, has_begun=True)) as events:
        with suppress(RevisionError):
            await anext(events)

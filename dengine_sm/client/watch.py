"""Watches keys and the results of queries, and resumes a watch after a lost connection."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import AsyncExitStack
from typing import Any, Generic, Self, TypeVar

from dengine_sm._base.concurrency.call_errors import as_wrong_call
from dengine_sm._base.concurrency.retries import Backoff
from dengine_sm._rpc import ClientCall
from dengine_sm._rpc.api import node_pb2 as node_pb
from dengine_sm.client._servers import NodeCutOffError, Servers, new_backoff, pause_after
from dengine_sm.errors import ClientError, RevisionError
from dengine_sm.kv import Event, KeyValue
from dengine_sm.kv._state import end_of_prefix

T = TypeVar("T")

_WATCH_QUERY = "/dengine_sm.v1.NodeService/WatchQuery"


class Changes(Generic[T]):
    """An async iterator that stays usable after an `anext` was cancelled, such as by a timeout.

    Args:
        follow: returns a generator of the items. A cancellation ends that generator, so `follow` is
            called again, and its new generator must resume where the old one stopped. A generator
            may instead catch the `CancelledError` and yield it. It then keeps its connection, and
            this iterator raises the error.
    """

    def __init__(self, follow: Callable[[], AsyncGenerator[T | asyncio.CancelledError]]) -> None:
        self._follow = follow
        self._items = follow()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        try:
            item = await anext(self._items)
        except asyncio.CancelledError:  # a cancellation ends the generator, so start a new one
            self._items = self._follow()
            raise
        if isinstance(item, asyncio.CancelledError):
            raise item
        return item

    async def aclose(self) -> None:
        """End the iteration, and close its stream."""
        await self._items.aclose()


def watch_query(
    servers: Servers, query: bytes, decode: Callable[[node_pb.CommandResult], T]
) -> Changes[T]:
    """Yield the results of an encoded query; see `Client.watch_query`."""
    last: node_pb.CommandResult | None = None

    async def follow() -> AsyncGenerator[T]:
        nonlocal last
        backoff = Backoff(1.0, timeout_s=servers.timeout_s, jitter=True)
        while True:
            try:
                async with AsyncExitStack() as stack:
                    async for message in await _begin_query(servers, query, stack):
                        result = node_pb.CommandResult.FromString(message)
                        if result != last:  # a new stream repeats the current result
                            last = result
                            yield decode(result)
            except ClientError as exc:
                if exc.code == "INVALID_ARGUMENT":
                    raise as_wrong_call(exc) from exc.__cause__
                has_asked_all = backoff.failures + 1 >= len(servers.targets)
                may_recover = isinstance(exc, NodeCutOffError) and backoff.left_s() > 0
                if last is None and has_asked_all and not may_recover:
                    raise
                await pause_after(exc, backoff)

    return Changes(follow)


async def wait_for_other(servers: Servers, query: bytes, answer: bytes) -> None:
    """Wait until a custom machine's answer to a query differs from `answer`.

    This also returns if the machine refuses the query, or the server ends the stream normally. It
    raises `ClientError` if the stream breaks.
    """
    async with AsyncExitStack() as stack:
        async for message in await _begin_query(servers, query, stack):
            result = node_pb.CommandResult.FromString(message)
            if result.outcome != node_pb.OUTCOME_APPLIED or result.value != answer:
                return


async def _begin_query(servers: Servers, query: bytes, stack: AsyncExitStack) -> ClientCall:
    call = await servers.stream(_WATCH_QUERY, stack)
    await call.send(node_pb.WatchQueryRequest(query=query).SerializeToString())
    call.end()
    return call


def watch(
    servers: Servers,
    key: bytes | None,
    prefix: bytes | None,
    revision: int,
    *,
    has_begun: bool = False,
) -> Changes[Event]:
    """Yield the changes of a key or a prefix; see `Client.watch`.

    With `has_begun`, the watch waits for a server from the start, and does not fail if none
    answers.
    """
    from dengine_sm._rpc.etcd import pb  # watches of queries do without etcd's API

    start, end = (key or b"", b"") if prefix is None else range_of(prefix)
    newest = 0  # the newest revision of the store that a server has reported
    yielded = 0  # the number of changes of `revision` that the caller already has

    async def follow() -> AsyncGenerator[Event | asyncio.CancelledError]:
        nonlocal revision, yielded, newest, has_begun
        if not has_begun:
            # Ask all servers at once for the current revision. Asking them in turn could wait for a
            # server that hangs, and the watch would miss the changes during that wait.
            request = pb.RangeRequest(key=start or b"\0", keys_only=True, serializable=revision > 0)
            answer = await servers.call_fastest("/etcdserverpb.KV/Range", request, pb.RangeResponse)
            revision = revision or answer.header.revision + 1
            has_begun = True

        backoff = new_backoff()
        # Progress notifications advance `revision` while the keys do not change. Otherwise an idle
        # watch could have to resume from a revision that was compacted meanwhile.
        # Fragments split a large revision into several messages, so that neither side holds all
        # previous values of a large delete at once.
        create = pb.WatchCreateRequest(
            key=start, range_end=end, prev_kv=True, progress_notify=True, fragment=True
        )
        while True:
            try:
                async with AsyncExitStack() as stack:
                    call = await servers.stream(
                        "/etcdserverpb.Watch/Watch", stack, needs_leader=True
                    )
                    create.start_revision = revision
                    # If a stream broke within a revision, the new stream repeats that revision's
                    # first changes. The caller has those already, so they are skipped.
                    repeats = yielded
                    await call.send(pb.WatchRequest(create_request=create).SerializeToString())
                    while True:
                        try:
                            message = await anext(call, None)
                        except asyncio.CancelledError as exc:
                            yield exc
                            continue
                        response = _response(pb.WatchResponse, message, revision, newest)
                        backoff.failures = 0
                        newest = response.header.revision
                        for event in map(_event, response.events):
                            if repeats and event.revision == revision:
                                repeats -= 1
                                continue
                            yielded = yielded + 1 if event.revision == revision else 1
                            revision = event.revision
                            yield event

                        if (next_revision := _next_revision(response, revision)) > revision:
                            revision = next_revision
                            yielded = 0
            except ClientError as exc:
                await pause_after(exc, backoff)

    return Changes(follow)


def range_of(prefix: bytes) -> tuple[bytes, bytes]:
    """Return the `key` and `range_end` by which etcd's requests select all keys with a prefix."""
    return prefix or b"\0", end_of_prefix(prefix)


def key_value(one: Any) -> KeyValue:
    """Convert etcd's `KeyValue` message to this package's `KeyValue`."""
    return KeyValue(
        one.key, one.value, one.create_revision, one.mod_revision, one.version, one.lease
    )


def _response(kind: Any, message: bytes | None, revision: int, newest: int) -> Any:
    """Decode a message as `kind`, which is etcd's `WatchResponse`; raise if the watch has ended."""
    if message is None:
        raise ClientError("the server has ended the watch", code="UNAVAILABLE")

    response = kind.FromString(message)
    if response.compact_revision:
        raise RevisionError(
            f"compacted: revision {revision} is gone, the history begins with revision "
            f"{response.compact_revision}; read the keys, and watch from the revision of that",
            revision=response.header.revision,
            compacted=response.compact_revision,
        )

    if response.canceled:
        raise ClientError(f"the watch was refused: {response.cancel_reason}", code="REFUSED")

    if response.created and response.header.revision < newest:
        raise RevisionError(
            f"the store went back from revision {newest} to {response.header.revision}, as after "
            "a restore; read the keys, and watch from the revision of that",
            revision=response.header.revision,
            compacted=0,
        )

    return response


def _event(event: Any) -> Event:
    entry = key_value(event.kv)
    previous = key_value(event.prev_kv) if event.HasField("prev_kv") else None
    return Event(entry.mod_revision, entry.key, None if event.type else entry, previous)


def _next_revision(response: Any, revision: int) -> int:
    """Return the revision from which a watch resumes after this response."""
    if response.fragment:  # the next response has more changes of the same revision
        return revision
    if response.events:
        return int(response.events[-1].kv.mod_revision) + 1
    if response.created:  # the changes since `revision` are still to come
        return revision
    return max(revision, int(response.header.revision) + 1)

"""etcd's service Watch: many watches on one stream.

The *feed* of `server/_key_value/feed.py` queues new changes for each watch. A *fragment* is one of
several responses into which etcd's protocol splits a response that is too long.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any

from dengine_sm._rpc import RpcError, Status
from dengine_sm._rpc.etcd import pb
from dengine_sm.errors import RevisionError
from dengine_sm.kv import Event
from dengine_sm.kv._results import COMPACTED
from dengine_sm.node._internal import core_of
from dengine_sm.server._etcd._errors import refusal, rejection
from dengine_sm.server._etcd._kv import key_value
from dengine_sm.server._etcd._store import Store
from dengine_sm.server._key_value.feed import Watcher

MOST_WATCHES = 20_000
"""The most watches that one stream may have at a time."""
_WAITING_ANSWERS = 64
_RESPONSE_BYTES = 1 << 20
"""The size at which a watch's response ends.

The changes of one revision may exceed it. They are split only if the client accepts fragments.
"""
_FRAGMENT = pb.WatchResponse(fragment=True).SerializeToString()
_NOTICE_S = 1.0
"""The time between the progress notifications to a watch that has no changes."""


class _Watch(Watcher):
    """One watch of an etcd client, with the options of its create request."""

    encoded_id = b""
    """The watch's id, encoded as a field of a `WatchResponse`."""
    takes_fragments = False
    first_revision = 0
    """The start revision that the client asked for.

    The watch gets no progress notification while the store is still short of this revision.
    Otherwise a client that reconnects would resume at the notified revision, earlier than it has
    asked.
    """
    is_idle = False
    """Whether nothing was sent for this watch since `_notify` last looked at it.

    Progress notifications themselves do not count. Only an idle watch gets one from `_notify`.
    """
    _compacted = 0

    def start_at_compacted(self) -> None:
        """Make the events of this watch's first revision omit the previous values of their keys.

        This is for a watch that starts exactly at the revision up to which the history was
        compacted. etcd no longer has the previous values there, so its clients expect none.
        """
        self._compacted = self.revision
        self._format = self._format, self.revision

    def encode(self, event: Event) -> bytes:
        """Return a change as the field `events` of etcd's WatchResponse."""
        if event.entry is None:
            kind = 1
            kv = pb.KeyValue(key=event.key, mod_revision=event.revision)
        else:
            kind = 0
            kv = key_value(event.entry)
        with_previous = self.with_previous and event.revision != self._compacted
        previous = key_value(event.previous) if with_previous else None
        change = pb.Event(type=kind, kv=kv, prev_kv=previous)
        encoded: bytes = pb.WatchResponse(events=[change]).SerializeToString()
        return encoded


class WatchStream:
    """Serves one client's `Watch` stream, which can carry many watches.

    Args:
        call: yields WatchRequests, and sends WatchResponses.
        store: the store, whose feed the caller keeps running with `Feed.use`.
        woken: the event that wakes the stream's sender. The feed sets it when it fails.
    """

    def __init__(self, call: Any, store: Store, woken: asyncio.Event) -> None:
        self._call = call
        self._node = store.node
        self._feed = store.feed
        self._new_header = store.header
        self._encoded_header = store.encoded_header
        self._woken = woken
        self._watches: dict[int, _Watch] = {}
        self._wanting_notices: dict[int, _Watch] = {}
        """The watches, by id, that want progress notifications."""
        self._next_id = 0
        self._answers: asyncio.Queue[Any] = asyncio.Queue()
        self._ready: OrderedDict[int, _Watch] = OrderedDict()
        """The watches, by id, that have unread changes or have to catch up from the history."""
        self._asks_for_progress = False
        self._is_waiting = False

    async def run(self) -> None:
        """Serve until the client leaves."""
        tasks = [asyncio.create_task(work) for work in (self._receive(), self._send())]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
            for task in done:
                task.result()
        finally:
            for task in tasks:
                task.cancel()
            for watch in self._watches.values():
                self._feed.remove(watch)

    # Requests

    async def _receive(self) -> None:
        while True:
            # Read no further request while many answers wait, so that a client that does not read
            # cannot fill the queue.
            if self._answers.qsize() >= _WAITING_ANSWERS:
                await self._answers.join()
            try:
                request = await anext(self._call)
            except StopAsyncIteration:
                return
            except RpcError as exc:
                if exc.status not in (Status.UNAUTHENTICATED, Status.PERMISSION_DENIED):
                    raise
                await self._refuse(exc)  # the client's other watches go on
                continue

            match request.WhichOneof("request_union"):
                case "create_request":
                    self._create(
                        request.create_request, *await self._revisions(request.create_request)
                    )
                case "cancel_request":
                    watch_id = request.cancel_request.watch_id
                    if watch_id in self._watches:
                        self._remove(watch_id)
                        self._answer(self._feed.revision, watch_id=watch_id, canceled=True)
                case "progress_request":
                    self._asks_for_progress = True

            self._woken.set()

    async def _revisions(self, create: Any) -> tuple[int, int]:
        """Return the store's current and compacted revisions, for creating a watch.

        A node that is cut off from the log uses its local revisions, so that it can create watches
        too. The exception is a watch with all of `start_revision`, `prev_kv` and `progress_notify`.
        """
        if create.start_revision and create.prev_kv and create.progress_notify:
            # `Client` resumes a watch with these options. If it got a lower revision than it has
            # seen before, it would assume a restore from a backup. So this read is linearizable.
            return await self._node.revisions()
        return await core_of(self._node).known_revisions()

    async def _refuse(self, problem: RpcError) -> None:
        etcd_error = refusal(problem) or problem
        revision, _ = await core_of(self._node).known_revisions()
        self._refuse_new(
            revision, f"rpc error: code = {etcd_error.status.go_name} desc = {etcd_error.message}"
        )

    def _refuse_new(self, revision: int, reason: str) -> None:
        self._answer(revision, watch_id=-1, created=True, canceled=True, cancel_reason=reason)
        self._woken.set()

    def _answer(self, revision: int, **fields: Any) -> None:
        self._answers.put_nowait(pb.WatchResponse(header=self._new_header(revision), **fields))

    def _create(self, request: Any, revision: int, compacted: int) -> None:
        key = request.key or b"\0"
        end = request.range_end
        problem = ""
        if request.start_revision < 0:
            problem = rejection(COMPACTED).message
        elif end > b"\0" and key >= end:
            problem = "mvcc: watcher range is empty"
        elif request.watch_id in self._watches and request.watch_id:
            problem = "mvcc: duplicate watch ID provided on the WatchStream"
        elif len(self._watches) >= MOST_WATCHES:
            problem = f"too many watches: a stream may have {MOST_WATCHES}; open another stream"

        if problem:
            self._refuse_new(revision, problem)
            return

        watch_id = request.watch_id or self._free_id()
        start = request.start_revision if request.start_revision > 0 else revision + 1
        watch = _Watch(
            key,
            end,
            start,
            partial(self._wake, watch_id),
            with_previous=request.prev_kv,
            puts=pb.WatchCreateRequest.NOPUT not in request.filters,
            deletes=pb.WatchCreateRequest.NODELETE not in request.filters,
        )
        if start == compacted:
            watch.start_at_compacted()

        watch.encoded_id = pb.WatchResponse(watch_id=watch_id).SerializeToString()
        watch.first_revision = request.start_revision
        watch.takes_fragments = request.fragment
        self._watches[watch_id] = watch
        if request.progress_notify:
            self._wanting_notices[watch_id] = watch
        self._feed.add(watch)
        if watch.is_behind:
            self._wake(watch_id)

        self._answer(revision, watch_id=watch_id, created=True)

    def _wake(self, watch_id: int) -> None:
        """React to new changes of a watch, by sending them or by waking the task in `_send`.

        The next response is sent at once if that task is idle, the connection has room, and the
        watch needs nothing from the history.
        """
        watch = self._watches[watch_id]
        is_idle = self._is_waiting and not self._woken.is_set()
        if is_idle and self._call.has_room and not watch.needs_history:
            for response in self._responses(watch):
                self._call.send_soon(response)
        if watch.unread or watch.needs_history:
            self._ready[watch_id] = watch
            self._woken.set()

    def _remove(self, watch_id: int) -> None:
        watch = self._watches.pop(watch_id)
        self._wanting_notices.pop(watch_id, None)
        self._feed.remove(watch)
        self._ready.pop(watch_id, None)

    def _free_id(self) -> int:
        while self._next_id in self._watches:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    # Responses

    async def _send(self) -> None:
        loop = asyncio.get_running_loop()
        notices_at = loop.time() + _NOTICE_S
        while True:
            self._woken.clear()
            self._feed.check()
            while not self._answers.empty():
                await self._call.send(self._answers.get_nowait())
                self._answers.task_done()

            if self._ready:
                watch_id, watch = self._ready.popitem(last=False)
                await self._deliver(watch_id, watch)
                continue

            if self._asks_for_progress:
                self._asks_for_progress = False
                await self._send_progress(-1, self._watches.values())

            if loop.time() >= notices_at:
                notices_at = loop.time() + _NOTICE_S
                await self._notify()

            await self._wait(notices_at)

    async def _wait(self, until: float) -> None:
        self._is_waiting = True
        try:
            async with asyncio.timeout_at(until if self._wanting_notices else None):
                await self._woken.wait()
        except TimeoutError:
            pass
        finally:
            self._is_waiting = False

    async def _deliver(self, watch_id: int, watch: _Watch) -> None:
        """Send a watch's next response, after catching up from the history if it is behind."""
        try:
            if watch.needs_history and not watch.unread:
                await self._feed.catch_up(watch)
            await self._complete_revision(watch_id, watch)
        except RevisionError as exc:
            if watch_id in self._watches:
                self._remove(watch_id)
                fields = {"canceled": True, "compact_revision": exc.compacted}
                self._answer(exc.revision, watch_id=watch_id, **fields)
            return

        # `_complete_revision` leaves changes incomplete only if the client has cancelled the watch.
        if watch.incomplete:
            return

        for response in self._responses(watch):
            await self._call.send(response)
        if (watch.unread or watch.needs_history) and self._watches.get(watch_id) is watch:
            self._ready[watch_id] = watch

    async def _complete_revision(self, watch_id: int, watch: _Watch) -> None:
        """Read the missing previous values of a large revision, one part at a time.

        If the client accepts fragments, all parts but the last are sent here, because no other
        response may come between fragments. Any other client gets the revision in one response, so
        all its values are then in memory at once.
        """
        while watch.incomplete and self._watches.get(watch_id) is watch:
            while watch.takes_fragments and watch.unread:
                for response in self._responses(watch, is_unfinished=True):
                    await self._call.send(response)
            await self._feed.catch_up(watch)

    def _responses(self, watch: _Watch, *, is_unfinished: bool = False) -> Iterator[bytes]:
        """Yield a watch's next encoded response, whole or as its fragments."""
        watch.is_idle = False
        revision, changes = watch.read(_RESPONSE_BYTES)
        header = self._encoded_header(max(revision, self._feed.revision))
        if watch.takes_fragments:
            *fragments, changes = _parts(changes)
            for part in fragments:
                yield b"".join((header, watch.encoded_id, _FRAGMENT, *part))
        if changes:
            mark = _FRAGMENT if is_unfinished else b""
            yield b"".join((header, watch.encoded_id, mark, *changes))

    async def _send_progress(self, watch_id: int, watches: Iterable[_Watch]) -> None:
        if any(watch.first_revision > self._feed.revision + 1 for watch in watches):
            return
        header = self._new_header(self._feed.revision)
        await self._call.send(pb.WatchResponse(header=header, watch_id=watch_id))

    async def _notify(self) -> None:
        for watch_id, watch in list(self._wanting_notices.items()):
            if not watch.unread and not watch.needs_history:
                if watch.is_idle:
                    await self._send_progress(watch_id, [watch])
                watch.is_idle = True


def _parts(changes: list[bytes]) -> Iterator[list[bytes]]:
    """Split encoded changes into lists of about `_RESPONSE_BYTES`, one for each fragment."""
    part: list[bytes] = []
    size = 0
    for change in changes:
        if part and size + len(change) > _RESPONSE_BYTES:
            yield part
            part = []
            size = 0
        part.append(change)
        size += len(change)
    yield part

"""Hands the changes of the key-value store to watchers.

The *feed* reads each new change once, and queues it for every watcher of its key. It reads a *page*
at a time, which is the events of one or more whole revisions. A watcher is *behind* if it needs
changes that the feed has already passed. It then *catches up*, by reading the store's history.

One delete can have more previous values than fit in memory. So the feed gets that delete's events
*abridged*: beyond a size limit, they lack those values. A watcher that wants the values reads them
a part at a time, from a *copy* in a temporary file. The copy is made before the watcher gets the
first event; see `previous_values.py`.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from itertools import islice, takewhile
from operator import itemgetter
from typing import NamedTuple

from dengine_sm._adapters.capabilities import Capabilities
from dengine_sm.contract import ReadConsistency
from dengine_sm.errors import NotRunningError, RevisionError
from dengine_sm.kv import Event, Range
from dengine_sm.kv._events import AbridgedEvent, ReadPrevious, completed, size_of
from dengine_sm.node import Node
from dengine_sm.node._internal import core_of, machine_of
from dengine_sm.node._key_value_methods import follow_events
from dengine_sm.server._key_value.previous_values import Copies, Copy
from dengine_sm.server._key_value.range_index import RangeIndex

_UNREAD_BYTES = 4 << 20
"""The size limit of the unread changes that are kept for one watcher.

A watcher that has more falls behind, and later reads the rest from the history.
"""
_PAGE_BYTES = 16 << 20
"""The size of the changes that the feed reads at a time."""
_MANY_EVENTS = 5000
"""The number of events above which they are sorted or encoded in a thread."""


class Watcher:
    """Receives the changes of a range from a revision on.

    Args:
        key: the first key of the range.
        end: the end of the range, as in `dengine_sm.kv.Range`.
        revision: the revision of the first changes to receive.
        wake: called when the feed has handed out changes.
        with_previous: whether each change includes the key's previous value.
        puts: whether to receive puts.
        deletes: whether to receive deletes.
    """

    def __init__(
        self,
        key: bytes,
        end: bytes,
        revision: int,
        wake: Callable[[], None],
        *,
        with_previous: bool = False,
        puts: bool = True,
        deletes: bool = True,
    ) -> None:
        self.key = key
        self.end = end
        self.revision = revision
        """The revision from which the watcher still has to receive changes."""
        self.is_behind = True
        """Whether the watcher has to catch up from the history before the feed hands it changes."""
        self.was_skipped = False
        """Whether the watcher fell behind because the feed skipped revisions, not by being slow."""

        self.unread: deque[tuple[int, bytes]] = deque()
        """The changes that wait to be sent, each as its revision and the bytes from `encode`."""
        self._unread_bytes = 0
        self.incomplete: deque[Event] = deque()
        """The remaining changes of a large revision, from the first that lacks its previous value.

        `Feed.catch_up` reads the missing values, and moves these changes to `unread`.
        """
        self.postponed: list[Event] = []
        """The changes of later revisions, which wait until `incomplete` is empty."""
        self._postponed_bytes = 0
        self.copies: dict[int, Copy] = {}
        """The copies from which this watcher reads missing previous values, by revision."""

        self.wake = wake
        self.with_previous = with_previous
        self._format: object = type(self), with_previous
        """Identifies this watcher's encoding. Watchers with equal values share encoded changes."""
        self._puts = puts
        self._deletes = deletes

    @property
    def needs_history(self) -> bool:
        """Whether the changes after `unread` have to come from `Feed.catch_up`."""
        return self.is_behind or bool(self.incomplete or self.postponed)

    def encode(self, event: Event) -> bytes:
        """Encode a change for the client; a subclass that sends changes overrides this.

        The base class returns empty bytes, for callers that only wait for a change to happen.
        """
        return b""

    def wants(self, event: Event) -> bool:
        """Tell whether a change passes this watcher's filters, and is not before its revision."""
        is_wanted = self._deletes if event.entry is None else self._puts
        return is_wanted and event.revision >= self.revision

    def receive(self, event: Event, encoded: dict[object, bytes]) -> bool:
        """Queue a change for this watcher, and return whether it was queued.

        The change is ignored if the watcher is behind or does not want it. If too much is unread
        already, the watcher falls behind instead. `encoded` caches the change's encodings for all
        watchers.
        """
        if self.is_behind or not self.wants(event):
            return False
        if self._is_full_before(event.revision):
            self.is_behind = True
            self.revision = event.revision
            return False

        self._queue(event, encoded)
        return True

    def _queue(self, event: Event, encoded: dict[object, bytes]) -> None:
        if self.postponed or (self.incomplete and event.revision > self.incomplete[-1].revision):
            self.postponed.append(event)
            self._postponed_bytes += size_of(event)
            return
        if self.incomplete or self.lacks_value(event):
            self.incomplete.append(event)
            return

        change = encoded.get(self._format)
        if change is None:
            change = encoded[self._format] = self.encode(event)
        self.unread.append((event.revision, change))
        self._unread_bytes += len(change)

    def _is_full_before(self, revision: int) -> bool:
        # The size of `incomplete` does not count. Otherwise any change after a large revision would
        # make the watcher fall behind, and a compaction of the history would then end its watch.
        if self.postponed:
            return self._postponed_bytes > _UNREAD_BYTES and revision > self.postponed[-1].revision
        if self.incomplete:
            return False
        return self._unread_bytes > _UNREAD_BYTES and revision > self.unread[-1][0]

    def queue_postponed(self) -> None:
        """Queue the postponed changes for sending. Call this once `incomplete` is empty."""
        events, self.postponed = self.postponed, []
        self._postponed_bytes = 0
        for event in events:
            self._queue(event, {})

    def hold(self, copy: Copy) -> None:
        """Keep a copy open until this watcher has read its values from it, or is removed."""
        copy.hold()
        self.copies[copy.revision] = copy

    def lacks_value(self, event: Event) -> bool:
        """Tell whether a change has come without a previous value that this watcher wants."""
        return self.with_previous and isinstance(event, AbridgedEvent)

    def keep(self, changes: list[tuple[int, bytes]]) -> None:
        """Queue pairs of a revision and an encoded change, regardless of `_UNREAD_BYTES`."""
        self.unread += changes
        self._unread_bytes += sum(map(len, map(itemgetter(1), changes)))

    def read(self, most_bytes: int) -> tuple[int, list[bytes]]:
        """Take about `most_bytes` of unread changes; return their last revision, and the changes.

        The changes of one revision are never split, so they may exceed `most_bytes`. The last
        revision may continue in `incomplete`.
        """
        changes: list[bytes] = []
        size = revision = 0
        while self.unread and (size < most_bytes or self.unread[0][0] == revision):
            revision, change = self.unread.popleft()
            changes.append(change)
            size += len(change)
        self._unread_bytes -= size
        return revision, changes


class _Abridged(NamedTuple):
    """Tells how the watchers get the previous values that a page lacks."""

    copy: Copy
    holders: Collection[Watcher]
    """The watchers that need the copy, which has every value that the page lacks for them."""


class _Page(NamedTuple):
    revision: int
    """The last revision that was read."""
    events: Sequence[Event]
    abridged: _Abridged | None


class Feed:
    """Reads each new change of the store once, and hands it to all watchers of its key.

    Args:
        node: runs a key-value machine; may stop and start meanwhile.
    """

    def __init__(self, node: Node) -> None:
        self.revision = 0
        """The revision up to which all changes have been handed to the watchers."""
        self._node = node
        self._starting = asyncio.Lock()
        self._task: asyncio.Task[None] | None = None
        self._failure: Exception | None = None
        self._users: dict[object, Callable[[], None]] = {}
        self._watchers: RangeIndex[Watcher] = RangeIndex()
        self._with_previous: set[Watcher] = set()
        self._copies = Copies(node.config.node.data_dir)

    @asynccontextmanager
    async def use(self, wake: Callable[[], None]) -> AsyncIterator[None]:
        """Keep the feed running during a block; `wake` is called if the feed fails or closes."""
        user = object()
        self._users[user] = wake
        try:
            async with self._starting:
                if self._task is None:
                    await self._skip()
                    self._copies = Copies(self._copies.directory)
                    self._notice_purge()
                    self._task = asyncio.create_task(self._run())
                    self._failure = None
            yield
        finally:
            del self._users[user]
            if not self._users:
                self._stop(None)

    async def _skip(self) -> None:
        """Move the feed to the newest revision; watchers read the skipped ones from the history."""
        revision, _ = await core_of(self._node).known_revisions()
        for watcher in [*self._watchers]:
            if not watcher.is_behind:
                watcher.is_behind = watcher.was_skipped = True
                watcher.revision = max(watcher.revision, self.revision + 1)
                watcher.wake()
        self._notice_purge()
        self.revision = revision

    def _notice_purge(self) -> None:
        """Close the copies of values that `dengine-sm purge` has erased from the history.

        Call this before each advance of `revision`.
        """
        # The server of a custom state machine does not load the key-value store.
        from dengine_sm.kv._machine import last_purge

        self._copies.erase(last_purge(machine_of(self._node), self.revision))

    def _stop(self, failure: Exception | None) -> None:
        task, self._task = self._task, None
        self._failure = failure
        if task is not None:
            task.cancel()
        # A stopped feed does not notice a purge, so an open copy could keep erased values.
        self._copies.close()
        for wake in self._users.values():
            wake()

    def check(self) -> None:
        """Raise the exception with which the feed has failed, if there is one."""
        if self._failure is not None:
            raise self._failure

    def close(self) -> None:
        """Stop the feed, which ends the calls that use it with a `NotRunningError`."""
        self._stop(NotRunningError("the server stops"))

    async def _pages(self, revision: int, watcher: Watcher | None) -> AsyncGenerator[_Page]:
        """Yield pages of events as `Node.events` does, but abridge those of a large revision.

        The pages have the range of `watcher`, which is catching up. If `watcher` is None, they have
        all keys, for the feed itself. A page's copy is released when the next page is requested, so
        a watcher has to call `hold` before then.
        """
        key = b"" if watcher is None else watcher.key
        end = b"\0" if watcher is None else watcher.end
        max_bytes = _PAGE_BYTES if watcher is None else _UNREAD_BYTES
        copy = Copy(self._copies)
        abridged: _Abridged | None = None

        def copy_values(events: list[Event], read_previous: ReadPrevious) -> None:
            nonlocal abridged
            if watcher is None:
                # The event loop may change the set while this thread reads it.
                offered = _handed_out(events, self._with_previous.copy())
            else:
                offered = {watcher: range(len(events))}

            holders, lacking = _lacking(events, offered)
            if lacking:
                copy.fill(lacking, read_previous)
            abridged = _Abridged(copy, holders)

        def read(can: Capabilities, start: int) -> tuple[int, list[Event]]:
            from dengine_sm.kv._machine import abridged_page, can_abridge

            nonlocal abridged
            abridged = None
            if can_abridge(can.machine):
                return abridged_page(can.machine, start, key, end, max_bytes, copy_values)
            if watcher is None:
                return can.events(start, key, end)
            return can.events_page(start, key, end, max_bytes)

        pages = follow_events(core_of(self._node), revision, key, end, read)
        try:
            async with aclosing(pages):
                async for reached, events in pages:
                    yield _Page(reached, events, abridged)
                    abridged = None
                    if copy.revision:
                        copy.release()
                        copy = Copy(self._copies)
        finally:
            copy.release()

    async def _run(self) -> None:
        try:
            while True:
                with suppress(RevisionError):  # the history was compacted before the feed read it
                    async with aclosing(self._pages(self.revision + 1, None)) as pages:
                        async for page in pages:
                            self._notice_purge()
                            if page.abridged is not None or len(page.events) > _MANY_EVENTS:
                                await self._hand_out_many(page)
                            else:
                                self.revision = page.revision
                                self._hand_out(page.events)

                await self._skip()
        except Exception as exc:
            self._stop(exc)

    async def _hand_out_many(self, page: _Page) -> None:
        """Hand a large batch of events to the watchers, by a binary search for each one's range.

        A watcher with more than `_MANY_EVENTS` changes falls behind, and reads them from the
        history. A watcher also falls behind if it wants previous values that the page lacks, but
        came too late to have them included in the page's copy.
        """
        revision, events, abridged = page
        keys, order = await asyncio.to_thread(_sorted_by_key, events)
        watchers = [*self._watchers]
        encoded: defaultdict[int, dict[object, bytes]] = defaultdict(dict)
        first_revision = self.revision + 1
        self.revision = revision

        for watcher in watchers:
            start, stop = _span_of(watcher, keys)
            if watcher.is_behind or watcher.revision > revision or stop <= start:
                continue

            if stop - start > _MANY_EVENTS or _is_late(watcher, page, order[start:stop]):
                watcher.is_behind = True
                watcher.revision = max(watcher.revision, first_revision)
            else:
                for index in sorted(order[start:stop]):
                    watcher.receive(events[index], encoded[index])
                if abridged is not None and watcher in abridged.holders and not watcher.is_behind:
                    watcher.hold(abridged.copy)

            watcher.wake()

    def _hand_out(self, events: Sequence[Event]) -> None:
        """Give events to their watchers, and wake each of these once."""
        with_news: dict[Watcher, None] = {}
        for event in events:
            encoded: dict[object, bytes] = {}
            for watcher in self._watchers.find(event.key):
                if watcher.receive(event, encoded):
                    with_news[watcher] = None

        for watcher in with_news:
            watcher.wake()

    def add(self, watcher: Watcher) -> None:
        """Register a watcher; it starts out behind if the feed has already passed its revision."""
        watcher.is_behind = watcher.revision <= self.revision
        self._watchers.add(watcher, watcher.key, watcher.end)
        if watcher.with_previous:
            self._with_previous.add(watcher)

    def remove(self, watcher: Watcher) -> None:
        """Forget a watcher."""
        self._with_previous.discard(watcher)
        while watcher.copies:
            _, copy = watcher.copies.popitem()
            copy.release()

        self._watchers.remove(watcher, watcher.key, watcher.end)

    async def catch_up(self, watcher: Watcher) -> None:
        """Queue the next changes for a watcher whose `needs_history` is true.

        If the watcher has `incomplete` changes, this queues the next part of them. Otherwise it
        queues the `postponed` changes, if there are any. Otherwise it reads the next page from the
        history, and in that case the watcher must have no unread changes.

        Raises:
            RevisionError: the history does not reach back so far.
        """
        if watcher.incomplete:
            await self._complete_part(watcher)
            return

        if watcher.postponed:
            watcher.queue_postponed()
            return

        start = watcher.revision
        try:
            async with aclosing(self._pages(start, watcher)) as pages:
                revision, events, abridged = await anext(pages)
                # A watcher that was removed during the read would never release the copy.
                if abridged is not None and abridged.holders and watcher in self._with_previous:
                    watcher.hold(abridged.copy)
        except RevisionError:
            present = await self._node.range(Range(watcher.key))
            is_unchanged = present.entries and present.entries[0].mod_revision < start
            if watcher.end or not (is_unchanged and watcher.was_skipped):
                raise
            revision = present.revision
            events = []  # the key has not changed meanwhile

        def encode() -> tuple[list[tuple[int, bytes]], list[Event]]:
            wanted = [*filter(watcher.wants, events)]
            whole = takewhile(lambda event: not watcher.lacks_value(event), wanted)
            changes = [(event.revision, watcher.encode(event)) for event in whole]
            return changes, wanted[len(changes) :]

        encoded, rest = await asyncio.to_thread(encode) if len(events) > _MANY_EVENTS else encode()
        watcher.keep(encoded)
        watcher.incomplete += rest
        watcher.revision = revision + 1
        watcher.is_behind = watcher.revision <= self.revision

    async def _complete_part(self, watcher: Watcher) -> None:
        """Queue the next part of a watcher's incomplete changes, with their previous values."""
        events = [*islice(watcher.incomplete, _MANY_EVENTS)]
        revision = events[0].revision

        def encode(whole: list[Event]) -> list[tuple[int, bytes]]:
            return [(revision, watcher.encode(event)) for event in whole]

        def read_copy(copy: Copy) -> list[tuple[int, bytes]]:
            return encode(completed(events, copy.read, _UNREAD_BYTES))

        def read_history(can: Capabilities) -> list[tuple[int, bytes]]:
            from dengine_sm.kv._machine import can_abridge, completed_events

            assert can_abridge(can.machine)
            return encode(completed_events(can.machine, events, _UNREAD_BYTES))

        changes = None
        if revision in watcher.copies:
            with suppress(OSError):  # there was no room for the copy, or a purge has closed it
                changes = await asyncio.to_thread(read_copy, watcher.copies[revision])

        if changes is None:
            changes = await core_of(self._node).reads.run(ReadConsistency.EVENTUAL, read_history)

        watcher.keep(changes)
        for _ in changes:
            watcher.incomplete.popleft()

        if not watcher.incomplete and revision in watcher.copies:
            watcher.copies.pop(revision).release()

    async def wait(
        self, watcher: Watcher, woken: asyncio.Event, timeout_s: float | None = None
    ) -> None:
        """Return when a watcher has something to read, or has had no change for `timeout_s`.

        The timeout does not interrupt a read of the history, which might otherwise never end.
        """
        until = None if timeout_s is None else asyncio.get_running_loop().time() + timeout_s
        while not watcher.unread:
            self.check()
            if watcher.needs_history:
                await self.catch_up(watcher)
                continue

            woken.clear()
            try:
                async with asyncio.timeout_at(until):
                    await woken.wait()
            except TimeoutError:
                return


def _sorted_by_key(events: Sequence[Event]) -> tuple[list[bytes], list[int]]:
    """Return the events' keys in sorted order, and for each key the index of its event."""
    keys = [event.key for event in events]
    order = sorted(range(len(keys)), key=keys.__getitem__)
    return [keys[index] for index in order], order


def _span_of(watcher: Watcher, keys: list[bytes]) -> tuple[int, int]:
    """Return the start and the stop of a watcher's range in a sorted list of keys."""
    end = watcher.end or watcher.key + b"\0"
    stop = len(keys) if watcher.end == b"\0" else bisect_left(keys, end)
    return bisect_left(keys, watcher.key), stop


def _handed_out(events: list[Event], watchers: set[Watcher]) -> dict[Watcher, Sequence[int]]:
    """Return the indexes of the events that `_hand_out_many` would now give to each watcher."""
    if not watchers:
        return {}

    keys, order = _sorted_by_key(events)
    offered: dict[Watcher, Sequence[int]] = {}
    for watcher in watchers:
        start, stop = _span_of(watcher, keys)
        if not watcher.is_behind and stop - start <= _MANY_EVENTS:
            offered[watcher] = order[start:stop]
    return offered


def _lacking(
    events: list[Event], offered: dict[Watcher, Sequence[int]]
) -> tuple[set[Watcher], list[AbridgedEvent]]:
    """Return the watchers that lack values of the events offered to them, and those events."""
    watchers: set[Watcher] = set()
    lacking: dict[int, AbridgedEvent] = {}
    for watcher, indexes in offered.items():
        for index in indexes:
            event = events[index]
            if isinstance(event, AbridgedEvent) and watcher.with_previous and watcher.wants(event):
                watchers.add(watcher)
                lacking[index] = event

    return watchers, [lacking[index] for index in sorted(lacking)]


def _is_late(watcher: Watcher, page: _Page, indexes: list[int]) -> bool:
    """Tell whether a watcher wants previous values that neither the page nor its copy has for it.

    `indexes` are the positions in the page of the events in the watcher's range.
    """
    if page.abridged is None or watcher in page.abridged.holders:
        return False

    events = (page.events[index] for index in indexes)
    return any(watcher.lacks_value(event) and watcher.wants(event) for event in events)

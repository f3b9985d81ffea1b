"""Warns before a store is full, and deletes the history that is not retained to make room.

History is usually deleted after a new snapshot. A full store has no room for a snapshot, and may
not even accept a lower retention or a shorter manifest. So this module deletes first, and needs no
write. It keeps the retained history, the two newest published snapshots, and the log after the
older of the two. Only a log without a retention gives up more, if its records have reached
`max_bytes`; see `StoreFullError.is_of_records`. What is kept only for a hold is always deleted.

A *retention* is the limit on the age and the size of the history.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from dengine_sm._base.concurrency.ticks import until_tick
from dengine_sm._base.signatures import offered
from dengine_sm.config import HistorySection
from dengine_sm.errors import DEngineError
from dengine_sm.log._follower import Follower
from dengine_sm.log._holds import Holds
from dengine_sm.log._records import Retention, retention_in
from dengine_sm.log._retention import LEAST, published_count
from dengine_sm.log._snapshot_manifest import Published
from dengine_sm.log._snapshot_share import share_warning
from dengine_sm.log._store_client import REMEDY, StoreClient
from dengine_sm.log.contract import PurgedError
from dengine_sm.log.store import LogStore, Place, Space, StoreFullError, SupportsSpace

_WARNING_RATIO = 0.7
"""The share of its size limit at which a store counts as nearly full. If no history is retained,
the records normally take up to two thirds of `max_bytes`. This share is higher, so that normal use
causes no warning.
"""
_USABLE_RATIO = 0.85
"""The share of its size limit that a store has for commands; it may reserve the rest."""
_POLL_S = 1.0
_MEASURE_S = 30.0
_STEP_RATIO = 0.02
"""The store's used space is normally measured every `_MEASURE_S` seconds. It is measured sooner if
new records have taken this share of the store's size limit.
"""
_ANSWER_S = 5.0
_REPEAT_S = 3600.0
_EMPTY_READS = 3
_HELD_SNAPSHOTS = 8
_HELD_BYTES = 1 << 30
"""In a store without a known limit, a hold keeps `_HELD_SNAPSHOTS` snapshots with their records, or
as many as fit into this size.
"""

logger = logging.getLogger("dengine_sm.log")


class Wanted(NamedTuple):
    """How much history a node wants to keep when it deletes data from a full store.

    `limits` is the retention. The two sizes serve to estimate how many snapshots fit into it.
    """

    limits: HistorySection
    snapshot_bytes: int = 0
    """The size of the node's newest snapshot; 0 if the node has no snapshot."""
    min_log_bytes: int = 0
    is_purge: bool = False


class StoreSpace:
    """Watches how full a shared log's store is, and deletes history to make room."""

    def __init__(self, client: StoreClient, follower: Follower, holds: Holds) -> None:
        self._client = client
        self._follower = follower
        self._holds = holds
        self.wanted: Callable[[HistorySection], Wanted] = Wanted
        """A callback that decides how much history to keep when the store is full. Its argument is
        the retention that is recorded in the log. The node replaces this default by its own
        function.
        """
        self.snapshot_bytes: Callable[[], int] = lambda: 0
        """Returns the size of the node's newest snapshot, published or not; the node sets it."""
        self.key_bytes: Callable[[], Awaitable[int]] = _no_keys
        """Returns the size of the idempotency keys in the node's state; the node sets it."""
        self.begin(lambda format: False)

    def begin(self, is_own: Callable[[str], bool]) -> None:
        """Reset this object when the log is opened.

        `is_own` tells whether a snapshot format belongs to this node's application.
        """
        self._is_own = is_own
        self._freeing = asyncio.Lock()
        self.is_opening = True
        """Whether the log is still being opened. Until it is open, no follower reads it, and its
        header may not have been checked.
        """

        self._freed_to = 0
        self._fetched_size: tuple[Published, int] | None = None
        self._is_refused = False
        self._may_list_deleted = True
        """Whether the manifest may still list deleted snapshots, because a full store has refused
        the write that would have removed them.
        """

        self._warned_s = -math.inf
        self._warned_of_share_s = -math.inf
        self.measured: Space | None = None
        self._stuck_at: list[Published] | None = None
        """Remembers that the store is full, and that only a new snapshot could make room; None
        otherwise. The value is a list with the snapshot that was the newest at that moment, or an
        empty list if there was none. `needs_snapshot` is true until a newer snapshot is published.
        """

    def advise_with(self, remedy: Callable[[], str]) -> None:
        """Set a function whose result, unless empty, is the advice in a full store's error."""
        self._client.special_remedy = remedy

    @property
    def needs_snapshot(self) -> bool:
        """Whether the store refuses records, and a new snapshot would let it delete some."""
        return self._stuck_at == self._follower.published[:1]

    def share_since(self, index: int) -> float:
        """Return the part of the store's `max_bytes` that all records after a snapshot take."""
        return self._follower.decoder.stored_since(index) / max(1, self._client.store.max_bytes)

    @property
    def used_ratio(self) -> float:
        """The part of its limit that the store has used; 0 if that is not known."""
        return _ratio(self.measured)

    async def room_bytes(self) -> float:
        """Return how many more bytes the store could take, if it deleted all of its history.

        The records after the newest published snapshot have to stay. The result is infinite if the
        store's limit is not known.
        """
        space = await measure(self._client.store)
        published = self._follower.published
        needed_bytes = self._follower.decoder.stored_since(
            published[0].position.index if published else 0
        )
        return max(0, _USABLE_RATIO * space.limit_bytes - needed_bytes) if space else math.inf

    async def count_held(self, published: list[Published]) -> int:
        """Return how many of the newest snapshots stay for holds; see `_holds.py`.

        A hold counts only if the store has room for all that it asks for.
        """
        counts = [count for count in self._holds.wanted_counts(published) if count > LEAST]
        if not counts:
            return 0

        most_count = await self._most_held()
        return max((count for count in counts if count <= most_count), default=0)

    async def _most_held(self) -> float:
        """Return for how many snapshots of a hold, with their records, the store has room."""
        store = self._client.store
        space = await measure(store) or self.measured
        wanted = self.wanted(HistorySection())
        if wanted.is_purge:
            return 0

        if space is None:
            step_bytes = wanted.snapshot_bytes + max(wanted.snapshot_bytes, wanted.min_log_bytes, 1)
            room_bytes = max(_HELD_SNAPSHOTS * step_bytes, _HELD_BYTES)
            return min(room_bytes, store.max_bytes) / step_bytes

        # The next upload has to fit too, with as many bytes of records before it.
        next_ratio = (space.used_bytes + 2 * wanted.snapshot_bytes) / space.limit_bytes
        has_room = _ratio(space) < _WARNING_RATIO and next_ratio < _USABLE_RATIO
        return math.inf if has_room else 0

    async def watch(self) -> None:
        """Measure the store periodically, and delete history if the store is nearly full.

        Warn if deleting frees no space, and also if a snapshot is too large for the store.
        """
        follower = self._follower
        measured_s = -math.inf
        measured_at = None
        task = asyncio.current_task()
        while task and not task.cancelling():  # a store may swallow the cancellation
            await asyncio.sleep(until_tick(_POLL_S))
            step_bytes = self.measured.limit_bytes * _STEP_RATIO if self.measured else math.inf
            progress = follower.decoder.read_bytes // step_bytes, follower.published[:1]
            is_nearly_full = self._is_refused or self.used_ratio >= _WARNING_RATIO
            if (
                is_nearly_full
                or progress != measured_at
                or time.monotonic() > measured_s + _MEASURE_S
            ):
                measured_s = time.monotonic()
                measured_at = progress
                self._is_refused = False
                with suppress(DEngineError):  # an outage is logged elsewhere
                    await self._look()

            await self._warn_of_share()

    async def share_warning(self) -> str:
        """Return the warning for a snapshot that is too large for the store; otherwise empty."""
        if not self._exceeds_share():
            return ""

        key_bytes = 0
        # The state may be unreadable, as during a start. The warning then omits the keys' size.
        with suppress(DEngineError, TimeoutError):
            async with asyncio.timeout(_ANSWER_S):
                key_bytes = await self.key_bytes()
        return share_warning(self._client.store, self.measured, self.snapshot_bytes(), key_bytes)

    def _exceeds_share(self) -> bool:
        return bool(share_warning(self._client.store, self.measured, self.snapshot_bytes()))

    async def _warn_of_share(self) -> None:
        if not self._exceeds_share():
            self._warned_of_share_s = -math.inf
            return

        is_due = time.monotonic() > self._warned_of_share_s + _REPEAT_S
        if is_due and (warning := await self.share_warning()):
            self._warned_of_share_s = time.monotonic()
            logger.warning("%s: %s", self._client.store.name, warning)

    async def _look(self) -> None:
        """Measure the store; if it is nearly full, delete history, or warn if that frees none."""
        self.measured = await measure(self._client.store) or self.measured
        if not (warning := _warning(self.measured)):
            self._warned_s = -math.inf
        elif not await self.free() and time.monotonic() > self._warned_s + _REPEAT_S:
            self._warned_s = time.monotonic()
            logger.warning("%s: %s", self._client.store.name, warning)

        if self._may_list_deleted and len(self._follower.published) > LEAST:
            self._follower.published = await self._client.manifest.forget_deleted()
        self._may_list_deleted = self.used_ratio >= 1

    async def free(self, refusal: StoreFullError | None = None, is_upload: bool = False) -> bool:
        """Delete the history that may be deleted; tell whether that may have made room.

        Args:
            refusal: the store's error, if a write has just failed because the store is full.
            is_upload: whether that write was for publishing a snapshot.
        """
        is_for_record = refusal is not None and refusal.is_of_records and not is_upload
        self._is_refused |= refusal is not None
        freed_to = self._freed_to
        async with self._freeing:
            if self._freed_to == freed_to:  # else another call has just made room
                with suppress(PurgedError):  # another node has just deleted those records
                    await self._free(is_for_record)
        return self._freed_to > freed_to

    async def _free(self, is_for_record: bool) -> None:
        """Do the work of `free`, under its lock.

        `is_for_record` says that the store has refused a record because of its `max_bytes`.
        """
        if not (published := await self._client.manifest.published()):
            self._stuck_at = [] if is_for_record else None
            return

        newest = published[0]
        if self.is_opening and not self._is_own(newest.metadata.format):
            return

        if (wanted := await self._wanted(newest)) is None:
            return

        count_of = partial(published_count, *wanted[:3])
        times_ms = [snapshot.position.time_ms for snapshot in published]
        times_ms = self._client.by_own_clock(times_ms)
        count = count_of(times_ms)
        if count <= len(published) and published[count - 1].position.sequence > self._freed_to:
            await self._keep_only(published[:count])
            if count < len(published):
                text = "%s: the history before log index %d is not retained, and was deleted"
                logger.info(text, self._client.store.name, published[count - 1].position.index)
            return

        may_drop = wanted.limits == HistorySection() and not wanted.is_purge
        would_snapshot_help = count_of([time.time_ns() // 10**6, *times_ms]) == LEAST
        if is_for_record and may_drop and newest.position.sequence > self._freed_to:
            await self._drop_oldest(published)
        elif is_for_record and would_snapshot_help:
            self._follower.published = published
            self._stuck_at = [newest]

    async def _keep_only(self, kept: list[Published]) -> None:
        await self._client.manifest.delete_before(kept[-1])
        self._follower.published = kept
        self._may_list_deleted = True
        self._freed_to = kept[-1].position.sequence

    async def _drop_oldest(self, published: list[Published]) -> None:
        """Make room in a full store without a retention by deleting its oldest records.

        Each call deletes the records before one more published snapshot, which may even be the
        newest snapshot.
        """
        kept = [snapshot for snapshot in published if snapshot.position.sequence > self._freed_to]
        oldest = kept[-1]
        if len(kept) >= LEAST:
            await self._keep_only(kept)
        else:
            # Only the newest snapshot is left. The records before it are deleted anyway, because
            # the store may have no room even for the snapshot mark that a new snapshot needs.
            await self._client.manifest.trim_log(oldest)
            self._freed_to = oldest.position.sequence

    async def _wanted(self, newest: Published) -> Wanted | None:
        """Return how much history to keep when room is made in the store.

        The result is None while this node has not caught up with the log, because it may not have
        read the latest retention yet.
        """
        follower = self._follower
        if self.is_opening:
            stored_retention = await self._read_retention(Place(newest.position.sequence))
        elif follower.has_caught_up and follower.decoder.position.index >= newest.position.index:
            stored_retention = follower.decoder.retention
        else:
            return None

        wanted = self.wanted(HistorySection(*stored_retention[1:]))
        if wanted.snapshot_bytes or not wanted.limits.max_bytes:
            return wanted
        if self._fetched_size is None or self._fetched_size[0] != newest:
            self._fetched_size = newest, await self._client.manifest.size_of(newest)
        return wanted._replace(snapshot_bytes=self._fetched_size[1])

    async def _read_retention(self, place: Place) -> Retention:
        """Read the log from `place` to its end, and return the newest retention in it.

        A full store may be unable to tell its end. Reading then stops after several empty reads.
        """
        client = self._client
        retention = Retention()
        tail = None
        empty_reads = 0
        with suppress(StoreFullError):
            tail = await client.retry.call("find the log's end", partial(client.store.tail, place))

        while empty_reads < _EMPTY_READS if tail is None else place.position < tail:
            records = await client.read_retrying(place)
            empty_reads = 0 if records else empty_reads + 1
            place = Place(*records[-1][:2]) if records else place
            retention = max([retention, *map(retention_in, records)])

        return retention


async def measure(store: LogStore) -> Space | None:
    """Ask a store how full it is; None if it knows no limit, fails, or does not answer in time."""
    with suppress(Exception):  # also a bug of the store, which must not stop the node
        if (measuring := offered(store, SupportsSpace)) is not None:
            async with asyncio.timeout(_ANSWER_S):
                space = await measuring.measure_space()
            return space if space and space.limit_bytes > 0 else None
    return None


def with_space(described: dict[str, Any], space: Space | None, of_share: str) -> dict[str, Any]:
    """Return a store's status `described`, with the used space and any warnings added.

    `of_share` is the warning that a snapshot is too large for the store, or empty.
    """
    if space is None:
        return described
    warning = ". ".join(filter(None, [of_share, _warning(space), described.get("warning")]))
    sizes = {"used_bytes": space.used_bytes, "limit_bytes": space.limit_bytes}
    return described | sizes | ({"warning": warning} if warning else {})


async def _no_keys() -> int:
    return 0


def _ratio(space: Space | None) -> float:
    return space.used_bytes / space.limit_bytes if space else 0.0


def _warning(space: Space | None) -> str:
    if space is None or _ratio(space) < _WARNING_RATIO:
        return ""

    return (
        f"the store is {_ratio(space):.0%} full, with {space.used_bytes} of {space.limit_bytes} "
        f"bytes ({space.setting}), and a full one refuses commands. Raise that limit. {REMEDY}"
    )

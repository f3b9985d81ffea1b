"""`SharedLog`: the commit log of a cluster, on any `LogStore`.

Every node follows the store by itself, and reads its records as `_records.py` describes. A command
is acknowledged only when its node has read it back.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import math
import secrets
import time
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, TypeVar

from dengine_sm._base.clock import LogClock
from dengine_sm._base.retries import sleep
from dengine_sm._base.signatures import offered
from dengine_sm._base.threads import in_thread
from dengine_sm._base.ticks import until_tick
from dengine_sm.contract import LogId, SnapshotMetadata
from dengine_sm.errors import (
    CommitLogError,
    DataLossError,
    DEngineError,
    NotRunningError,
    ProposalOutcomeUnknown,
)
from dengine_sm.log import _header
from dengine_sm.log._embedded import check_log, segment_paths
from dengine_sm.log._health import Outage
from dengine_sm.log._local_metadata import LocalMetadata, readable
from dengine_sm.log._records import (
    Header,
    Origin,
    Position,
    RecordDecoder,
    Retention,
    header_in,
    pack_commands,
    pack_extra,
    pack_format,
    pack_handover,
    pack_header,
    pack_mark,
    pack_retention,
    pack_roll_call,
    pack_skipped,
    pack_state,
    pack_version,
)
from dengine_sm.log._replica_comparison import checksum_to_tell, comparable
from dengine_sm.log._retry import PAUSE_S, InDoubtError, RetryPolicy
from dengine_sm.log._snapshot_manifest import Published, SnapshotManifest
from dengine_sm.log.contract import Batch, Committed, PurgedError, SnapshotMark, SupportsHurry
from dengine_sm.log.store import (
    Identity,
    LogStore,
    Member,
    MissingLogError,
    Place,
    Record,
    StoreFullError,
    StoreUnavailableError,
)

__all__ = ["SharedLog"]

T = TypeVar("T")

_OVERHEAD_BYTES = 16 << 10
"""More than what a record has beside its commands."""
_NO_IDENTITY = "unknown"
"""No log has this identity, and a store that is given any creates no log (STORE-8)."""
_BEAT_S = 1.0
_ANSWER_S = 2.0
"""For announcing and describing, which are not repeated."""
_ROLL_CALL_S = 4.0
"""Longer than a node that is gone still counts as a member."""

logger = logging.getLogger("dengine_sm.log")


class SharedLog:
    """A `SharedCommitLog` on a store; what the factory of a `LogBackend` returns.

    Args:
        directory: keeps this node's name, and how far it has read.
        store: not open.
        timeout_s: for how long a call to the store is repeated.
    """

    is_shared = True
    carries_envelopes = True
    _reproducible_format: str | None = None
    has_log_store = True
    """Tells the node to check `store` as a `LogStore`, too."""
    _limit_advice = ""
    _loss_error = DataLossError

    def __init__(self, directory: Path, store: LogStore, *, timeout_s: float = 30.0) -> None:
        self.store = store
        self.count_retained: Callable[[Sequence[int]], int] = lambda _: 2
        """The node sets it: how many snapshots to keep, given their times, the newest first."""
        self._directory, self._timeout_s = directory, timeout_s
        self._read_limit_s = max(timeout_s, 2 * _ANSWER_S)  # an idle read may wait for a second
        self._is_open = False
        self._is_applying = False
        """Whether the follower waits for its node, and so reads nothing."""
        self._address = ""
        self._published: list[Published] = []
        self._fetched: SnapshotMetadata | None = None
        self._sent: dict[int, Batch] = {}
        """Batches that were sent and not read back, by key."""
        self._stored: deque[tuple[float, int]] = deque()
        """When their appends returned."""
        self._keys = count(secrets.randbits(62) + 1)
        self._outage = Outage()
        self._identity = Identity("", 0)
        self._expected = ""
        """The identity of the log that this node has data of, or else that it has just found."""
        self._decoder: RecordDecoder | None = None
        self._logged_divergence = ""
        self._applicant: _header.Applicant | None = None
        self._header: Header | None = None
        self.open_failure = ""
        """What the latest attempt to connect was waiting for when it ended."""

    # Life

    def open_for(self, applicant: _header.Applicant) -> None:
        """Make `open` refuse a log that is not this application's, or is still being filled."""
        self._applicant, self._outage = applicant, Outage(self._directory.parent)

    async def open(self, clock: LogClock, *, is_new: bool) -> None:
        """Connect, and find or make the log."""
        self._clock, self._retry = clock, RetryPolicy(self._timeout_s)
        self._manifest = SnapshotManifest(self.store, self._retry, self.count_retained)
        self._progress, self._appending = asyncio.Event(), asyncio.Lock()
        self._announce_now = asyncio.Event()
        self._outage = Outage(self._directory.parent if self._applicant else None)
        self._loss: DataLossError | None = None
        self._beating: asyncio.Task[None] | None = None
        self._metadata = metadata = await in_thread(LocalMetadata, self._directory)
        self._sent.clear()
        self._is_open, self._expected = True, metadata.identity or self._expected
        try:
            self._identity = await self._reach(self._retry, self._open_store)
            if self._expected not in ("", self._identity.text):
                raise self._foreign("this node's data")
            if not metadata.identity:
                await self._check_embedded()
            if metadata.place.position:
                await self._call(
                    "find the end of the log", partial(self.store.tail, metadata.place)
                )
            # A refused process leaves no trace, neither in its directory nor among the members.
            if self._applicant is None:
                self._published = await self._manifest.published(may_be_filling=True)
            else:
                await self._enter(self._applicant)
            await in_thread(metadata.open, self._identity.text)
            # The newest entry may be old. If this node went on with its time, what has passed
            # since would be lost, and keys would live longer.
            for member in await self._call("find the other nodes", self.store.members):
                clock.observe(0, member.elapsed_ms if member.name != metadata.node else 0)
            self._decode_from(self._starts()[0], 0)
            await self._call("announce this node", self._announce)
        except BaseException:
            await self.close()
            raise
        self._beating = asyncio.create_task(self._beat())

    async def _enter(self, applicant: _header.Applicant) -> None:
        """Read the published snapshots and check the header; append one if there is none."""
        while True:
            self._published = published = await self._manifest.published()
            start = published[0].position.sequence if published else None
            format = published[0].metadata.format if published else ""
            if applicant.is_too_old_for(format):
                return  # the node refuses that snapshot, and leaves the log unchanged
            tail = await self._call("find the end of the log", partial(self.store.tail, Place()))
            try:
                found = await _header.find_header(self._read_or_fail, start, tail)
                if not published and await self._manifest.published():
                    continue  # a seed has just finished
                if found.header or not (applicant.may_create or self._metadata.identity):
                    _header.refuse_empty(found, self.store)
                header = found.header or _header.header_for(found, applicant, self.store, format)
                _header.check_name(header, applicant, self.store, format)
                if found.header:
                    _header.check_place(header, self.store, is_strict=applicant.is_strict)
                    self._header = header
                    return
                # The next round sees whether another node, or a seed, has come first.
                await self._store(next(self._keys), "state", pack_header(header), found.end)
            except PurgedError:
                if published == await self._manifest.published():
                    return  # `follow` reports the loss

    async def _read_or_fail(self, after: Place) -> Sequence[Record]:
        read = partial(self._read_in_time, after)
        return await self._retry.call("read the log", read, may_be_long=True)

    async def _check_embedded(self) -> None:
        """Refuse the directory of a single node, unless this log was seeded with all of it."""
        segments = await in_thread(segment_paths, self._directory)
        if not segments:
            return
        last = (await in_thread(check_log, self._directory))[0][-1].last_id
        if last.index and last not in [one.origin for one in await self._manifest.published()]:
            raise self._foreign(f"the embedded log in {self._directory}")

    async def find_identity(self, expected: str = "") -> str:
        """Return the identity of the log, or nothing if it does not exist; not while it is open.

        A store with several endpoints may meet another cluster's log first, and keeps looking only
        if it knows which log is wanted. So it is asked for the `expected` one, if given.
        If a log is found, the next `open` of a directory without data accepts only that one.
        """

        async def look() -> str:
            try:
                return (await self.store.open(expected or _NO_IDENTITY)).text
            except MissingLogError:
                return ""
            finally:
                await self.store.close()

        self._expected = await self._reach(RetryPolicy(self._timeout_s), look)
        return self._expected

    async def _reach(self, retry: RetryPolicy, connect: Callable[[], Awaitable[T]]) -> T:
        """Connect, and note why that takes long: a caller's timeout may be shorter than ours."""
        name, outage = self.store.name, self._outage

        async def attempt() -> T:
            try:
                return await connect()
            except StoreUnavailableError as exc:
                outage.note(f"{name}: {exc}")
                raise

        outage.note(f"{name}: its servers have not answered")
        try:
            return await retry.call(f"open {name}", attempt, may_be_long=True)
        finally:
            self.open_failure = outage.cause
            outage.note("")

    async def _open_store(self) -> Identity:
        try:
            return await self.store.open(self._expected)
        except StoreUnavailableError:
            await self.store.close()
            raise

    async def close(self) -> None:
        """Disconnect; the follower ends."""
        self._expected = ""  # also after a start that has ended before `open`
        if not self._is_open:
            return
        self._is_open, self._retry.is_closed = False, True
        self._progress.set()
        if self._beating is not None:
            self._beating.cancel()
            await asyncio.wait([self._beating])
        try:
            await self.store.close()
        finally:
            self._outage.note("")
            await in_thread(self._metadata.close)

    async def _call(self, what: str, call: Callable[[], Awaitable[Any]]) -> Any:
        """Call the store; make room if it is full, and stop the node if it has lost records."""
        try:
            try:
                return await self._retry.call(what, call)
            except StoreFullError:
                if not (published := await self._manifest.published()):
                    raise
                await self._trim(published[0])  # else the one before is kept, too
                return await self._retry.call(what, call)
        except DataLossError as exc:
            raise self._lost(exc) from exc

    def _lost(self, cause: object) -> DataLossError:
        self._loss = self._loss or self._loss_error(
            f"{self.store.name} lacks records that this node has read ({cause}): its servers have "
            "lost what was acknowledged, as after a failover to a replica that lagged. Keep a copy "
            f"of this node's data directory, {self._directory.parent}; with an empty one, it "
            "accepts the log as it is now"
        )
        self._progress.set()
        return self._loss

    async def _beat(self) -> None:
        """Announce this node, sync its place, and give up batches that do not come back."""
        while self._is_open:  # a store may swallow the cancellation of this task
            await sleep(until_tick(_BEAT_S), self._announce_now)
            self._announce_now.clear()
            began_s = time.monotonic()
            try:
                async with asyncio.timeout(_ANSWER_S):
                    await self._announce()
                    if self._is_asked():
                        answer = pack_roll_call(self.node_name, is_question=False)
                        await self._store_own("state", answer)
                    if skipped := self._awaited_in_vain():
                        if self._header:  # the uploader may be of 0.4.0
                            await self._store_own("state", pack_header(self._header))
                        await self._store_own("state", pack_skipped(self.node_name, skipped))
                self._outage.succeeded("announce")
            except Exception as exc:  # also a bug of the store, which must not end this loop
                self._outage.failed(
                    "announce", began_s, f"{self.store.name}: {str(exc) or 'no answer'}"
                )
            if not self._metadata.is_synced:
                await in_thread(self._metadata.sync)
            while self._stored and self._stored[0][0] + self._timeout_s < began_s:
                if batch := self._sent.pop(self._stored.popleft()[1], None):
                    text = "the command is committed and will be applied, but no server delivers it"
                    batch.fail(ProposalOutcomeUnknown(text))

    async def _announce(self) -> None:
        position, elapsed_ms = self.position.sequence, self._clock.elapsed_ms()
        await self.store.announce(Member(self.node_name, self._address, position, elapsed_ms))

    def _is_asked(self) -> bool:
        answered = self._decoder.roll_call if self._decoder else ()
        return bool(answered) and self.node_name not in answered

    def _awaited_in_vain(self) -> list[int]:
        """Return the marks that this node has skipped, where another may wait for its checksum."""
        return [
            index
            for index, mark in (self._decoder.marks.items() if self._decoder else ())
            if mark.is_skipped and len(mark.told) == 1
            if self.node_name not in (*mark.told, *mark.skipped_by)
        ]

    async def require_envelope_readers(self) -> None:
        """Ask whether all live nodes read envelopes; one of an earlier release does not answer.

        Raises:
            CommitLogError: a node has not answered.
        """
        asked_at = await self._store_own("state", pack_roll_call(self.node_name, is_question=True))
        await self._until(lambda: self.position.sequence >= asked_at)
        deadline_s = time.monotonic() + _ROLL_CALL_S
        while self._decoder and (
            silent := {one.name for one in await self._call("find the nodes", self.store.members)}
            - self._decoder.roll_call
        ):
            if time.monotonic() > deadline_s:
                raise CommitLogError(
                    f"no session was opened: the node {min(silent)!r} runs a release before 0.4.0, "
                    "which would stop at a session's entry, or does not respond; upgrade or stop it"
                )
            await asyncio.sleep(PAUSE_S)

    def announce(self, address: str) -> None:
        """Tell the other nodes where clients reach this one."""
        self._address = address
        if self._is_open:
            self._announce_now.set()

    # What the node asks

    @property
    def term(self) -> int:
        """The term of all entries: the second in which the log was made."""
        return self._identity.created_s

    @property
    def cluster_id(self) -> int:
        """Derived from the log's identity, which all nodes see alike."""
        digest = hashlib.sha256(f"{self.store.name} {self._identity.text}".encode()).digest()
        return int.from_bytes(digest[:8], "big") >> 1 or 1

    @property
    def node_name(self) -> str:
        """Host, data directory unless it is a cache, and random digits that the directory keeps."""
        return self._metadata.node

    @property
    def outage(self) -> str:
        """Why the store has been out of reach for three seconds or more; else empty."""
        return self._outage.reason

    @property
    def divergence(self) -> str:
        """How the nodes' snapshots differed when they were last compared; else empty."""
        return self._decoder.divergence if self._decoder else ""

    @property
    def max_append_bytes(self) -> int:
        """Most bytes of commands in one record."""
        return self.store.max_record_bytes - _OVERHEAD_BYTES

    @property
    def max_bytes(self) -> float:
        """Most bytes that the store holds."""
        return self.store.max_bytes

    @property
    def first_index(self) -> int:
        """The oldest index from which the log can be followed."""
        return self.oldest.index + 1

    @property
    def oldest(self) -> Position:
        """The position of the oldest published snapshot."""
        return self._starts()[-1]

    @property
    def position(self) -> Position:
        """That of the last record that was read."""
        return self._decoder.position if self._decoder else Position()

    @property
    def read_bytes(self) -> int:
        """About how many bytes were read since the node began to follow the log."""
        return self._decoder.read_bytes if self._decoder else 0

    @property
    def last_log_id(self) -> LogId:
        """Id of the newest entry that was read."""
        index = self.position.index
        return LogId(self.term, index) if index else LogId.ZERO

    def bytes_since(self, index: int) -> int:
        """Return about how many bytes the records after an index take."""
        return self._decoder.bytes_since(index) if self._decoder else 0

    # Appending

    async def append(self, batch: Batch) -> None:
        """Store commands as one record; they come back from `follow`."""
        key, is_sent = next(self._keys), False
        try:
            if not self._is_open:
                raise NotRunningError(f"{self.store.name} is closed")
            if batch.size_bytes > self.max_append_bytes:
                raise CommitLogError(
                    f"a command has {batch.size_bytes} bytes: {self.store.name} takes "
                    f"{self.max_append_bytes}{self._limit_advice}"
                )
            async with self._appending:
                self._sent[key], is_sent = batch, True
                data = pack_commands(key, self._clock.stamp(), batch.commands, batch.envelopes)
                await self._store(key, "log", data)
        except DEngineError as exc:
            if not is_sent or self._sent.pop(key, None) is batch:  # else it was read back
                batch.fail(_outcome(exc))
            return
        if key in self._sent:
            self._stored.append((time.monotonic(), key))

    async def _store(self, key: int, kind: str, data: bytes, read: Place | None = None) -> int:
        """Append one record, with the lock `_appending` held or before the log is open."""
        after = max(self._metadata.place, read) if read else self._metadata.place
        position: int = await self._call(
            "append to the log", partial(self.store.append, key, kind, data, after)
        )
        if position <= after.position:
            raise self._lost(f"a new record is number {position}, it has read {after.position}")
        return position

    async def _store_own(self, kind: str, data: bytes) -> int:
        async with self._appending:
            return await self._store(next(self._keys), kind, data)

    # Reading

    async def follow(self, first_index: int) -> AsyncGenerator[Committed | SnapshotMark]:
        """Yield committed entries from an index on, and marks, until the log is closed."""
        if not self._is_open:
            return
        start = next((one for one in self._starts() if one.index < first_index), None)
        if start is None:
            raise PurgedError(f"the log begins at index {self.first_index}, not {first_index}")
        decoder, place = self._decode_from(start, first_index), Place(start.sequence)
        self._metadata.advance(place)
        while self._is_open:
            try:
                records = await self._read(place)
            except PurgedError as exc:
                self._published = await self._manifest.published()
                if start == self._starts()[0]:
                    raise DataLossError(f"{exc}, and no published snapshot has them") from exc
                raise
            if records and self._is_open:
                place = Place(*records[-1][:2])
                self._metadata.advance(place)
                items = decoder.read(records)
                if any(record.kind == "state" for record in records):
                    self._log_divergence()
                self._progress.set()
                self._is_applying = True
                try:
                    for item in items:
                        yield item
                finally:
                    self._is_applying = False
                    self._progress.set()

    def _log_divergence(self) -> None:
        """Raise the alarm on a node that goes on: in a tie, and in a majority that may be wrong."""
        if (divergence := self.divergence) not in ("", self._logged_divergence):
            self._logged_divergence = divergence
            logger.error(
                "%s. Keep every data directory, since any may be the only right copy. A node in "
                "the minority stops now; in a tie, the nodes stop at the next snapshot",
                divergence,
            )

    async def _read(self, after: Place) -> Sequence[Record]:
        """Return the next records, if there are some soon."""
        began_s, furthest = time.monotonic(), self._metadata.place
        try:
            records = () if self._loss else await self._read_in_time(after)
        except DEngineError as exc:
            if not self._is_open:
                return ()
            if isinstance(exc, DataLossError):
                raise self._lost(exc) from exc
            if not isinstance(exc, StoreUnavailableError):
                raise
            self._outage.failed("read", began_s, f"{self.store.name}: {exc}")
            await asyncio.sleep(PAUSE_S)
            return ()
        self._outage.succeeded("read")
        for expected, (position, tag, *_) in enumerate(records, after.position + 1):
            if position != expected:
                text = f"returned record {position} in place of {expected}, against STORE-1"
                raise CommitLogError(f"{self.store.name} has {text}")
            if position == furthest.position and furthest.tag not in (0, tag):
                self._lost(f"record {position} is another one")
        if self._loss:
            raise self._loss
        return records

    async def _read_in_time(self, after: Place) -> Sequence[Record]:
        """Cancel a read that hangs. The limit doubles, so that a slow link still gets through."""
        try:
            async with asyncio.timeout(self._read_limit_s):
                return await self.store.read(after)
        except TimeoutError as exc:
            self._read_limit_s *= 2
            raise StoreUnavailableError("a read got no answer") from exc

    def hurry(self) -> None:
        """Tell the store that this node waits for an entry of another."""
        if self._is_open and (store := offered(self.store, SupportsHurry)) is not None:
            store.hurry()

    def _starts(self) -> list[Position]:
        """Return from where entries can be counted, the newest first."""
        return [one.position for one in self._published] or [Position()]

    def _decode_from(self, start: Position, first_index: int) -> RecordDecoder:
        self._clock.observe(start.time_ms, start.elapsed_ms)
        self._decoder = decoder = RecordDecoder(
            start, first_index, self.term, self.node_name, self._clock, self._sent
        )
        # A custom snapshot may be of a node that does not declare it reproducible.
        fetched = self._fetched
        is_comparable = fetched is not None and fetched.format != self._reproducible_format
        if (
            fetched
            and is_comparable
            and fetched.last_included.index == start.index == first_index - 1
        ):
            decoder.marks[start.index].checksum = checksum_to_tell(fetched, None)
        return decoder

    async def read_barrier(self) -> int:
        """Ask where the log ends, and return the index that is reached when that is read."""
        furthest = self._metadata.place
        tail = await self._call("find the end of the log", partial(self.store.tail, furthest))
        if tail < furthest.position:
            raise self._lost(f"it ends at record {tail}, the node has read {furthest.position}")
        await self._until(lambda: self.position.sequence >= tail, outlasts_apply=True)
        return self.position.index

    async def _until(self, is_reached: Callable[[], bool], *, outlasts_apply: bool = False) -> None:
        """Wait as long as records are read: the node may have much to catch up."""
        while not is_reached():
            if self._loss or not self._is_open:
                raise self._loss or NotRunningError(f"{self.store.name} was closed")
            self._progress.clear()
            try:
                async with asyncio.timeout(self._timeout_s):
                    await self._progress.wait()
            except TimeoutError:
                if outlasts_apply and self._is_applying:
                    continue
                cause = f" ({self.outage})" if self.outage else ""
                raise CommitLogError(f"no server delivers the log{cause}") from None

    async def check_state(self, last_applied: LogId) -> None:
        """Refuse a state of another log."""
        origins = [one.origin for one in self._published]
        if last_applied.term != self.term and last_applied not in origins:
            raise self._foreign(f"the state at {last_applied}")

    def _foreign(self, what: str) -> CommitLogError:
        return CommitLogError(
            f"{what} is not from {self.store.name}, whose entries have the term {self.term}. To "
            "join it, start with an empty data directory; to begin a new log with this state, see "
            "'dengine-sm cluster seed'. Keep this directory: it may be the only copy of its data"
        )

    # Snapshots

    async def request_snapshot(self) -> None:
        """Store a mark; it counts unless another node's is on its way."""
        await self._store_own("mark", pack_mark(self.position.sequence))

    @property
    def retention(self) -> Retention:
        """The retention that is stored in the log."""
        return self._decoder.retention if self._decoder else Retention()

    async def store_retention(self, retention: Retention) -> None:
        """Store a retention, for the nodes that have none of their own."""
        await self._store_own("state", pack_retention(self.node_name, retention))

    async def name_format(self, format: str) -> None:
        """Tell tools which state machine the log is for, unless a published snapshot does."""
        if not self._published:
            await self._store_own("state", pack_format(self.node_name, format))

    def named_version(self) -> str | None:
        """Return the version of the log's first entries, if a record that names it was read."""
        if (decoder := self._decoder) is None:
            return None
        return decoder.format if decoder.first_version is None else decoder.first_version

    async def name_version(self, format: str) -> None:
        """Name the version of the first entries, unless a snapshot or another node has done so."""
        if self._decoder and self._decoder.first_version is None and not self._published:
            await self._tell(pack_version(self.node_name, format))

    async def newest_published(self) -> SnapshotMetadata | None:
        """Ask which snapshot a node without data would install now."""
        published = await self._manifest.published()
        return published[0].metadata if published else None

    async def wait_for_handover(self, index: int, *, has_replayed: bool) -> None:
        """Return when a published snapshot reaches a version entry, or this node has to take it.

        Of the new nodes, only the first live one that has offered its state continues. One that has
        replayed old commands offers its state only when no live node has a better one.
        """
        own = self.node_name
        while self._decoder and (mark := self._decoder.marks.get(index)):
            # The members come first: an old node publishes before it leaves.
            members = await self._call("find the other nodes", self.store.members)
            if (newest := await self.newest_published()) and newest.last_included.index >= index:
                return
            others = {one.name for one in members} - {own}
            if next((one for one in mark.offered_by if one in (own, *others)), None) == own:
                return
            is_offer = not has_replayed or others <= mark.awaited_by
            if own in (mark.offered_by if is_offer else mark.awaited_by):
                await asyncio.sleep(PAUSE_S)
            else:
                await self._tell(pack_handover(own, index, is_offer=is_offer))

    async def announce_extra_mark(self) -> None:
        """Tell all nodes that the next mark is for a stop or a change of version."""
        await self._store_own("state", pack_extra(self.node_name))

    def is_mark_extra(self) -> bool:
        """Tell whether the newest mark is such a one."""
        return self._decoder is not None and self._decoder.is_mark_extra

    def _awaiting_handover(self) -> set[str]:
        """Return the nodes that take no snapshot until one is published."""
        marks, published = self._decoder.marks if self._decoder else {}, self._starts()[0].index
        return {name for at, mark in marks.items() if at > published for name in mark.awaited_by}

    async def _tell(self, state: bytes) -> None:
        """Append a `state` record, and return when this node has read it."""
        told_at = await self._store_own("state", state)
        await self._until(lambda: self.position.sequence >= told_at, outlasts_apply=True)

    async def nodes_without_snapshots(self, count: int, after_index: int) -> list[str]:
        """Return the live nodes that have told of fewer snapshots after an index."""
        members = await self._call("find the other nodes", self.store.members)
        marks = self._decoder.marks if self._decoder else {}
        told = [name for at, mark in marks.items() if at > after_index for name in mark.told]
        return sorted(one.name for one in members if told.count(one.name) < count)

    def skip_mark(self, index: int) -> None:
        """Tell the other nodes soon that this one takes no snapshot at a mark."""
        if self._decoder and (mark := self._decoder.marks.get(index)):
            mark.is_skipped = True

    def compare_snapshots(self, format: str) -> None:
        """Note that equal states give identical snapshots in a custom format."""
        self._reproducible_format = format

    async def publish_snapshot(self, metadata: SnapshotMetadata, directory: Path) -> None:
        """Tell all nodes the checksum; the first one to do so uploads its snapshot.

        If other nodes take a snapshot at this mark, one of them must hold the same.
        """
        index = metadata.last_included.index
        checksum = checksum_to_tell(metadata, self._reproducible_format)
        # An uploader of 0.4.0 repeats no header, but it waits for this node's checksum.
        if self._decoder and (reached := self._decoder.marks.get(index)):
            await self._repeat_header(reached.position, metadata.format)
        told_at = await self._store_own("state", pack_state(self.node_name, index, checksum))
        await self._until(lambda: self.position.sequence >= told_at)
        mark = self._decoder.marks.get(index) if self._decoder else None
        # Before a version entry each node uploads: all are about to stop, and some get killed.
        if mark is None or not (mark.uploader == self.node_name or mark.precedes_version):
            return
        for _ in range(math.ceil(self._timeout_s)):  # a node that is gone counts for some seconds
            if len(mark.told) > 1 or not (self._decoder and index in self._decoder.marks):
                break  # nothing more is noted of a mark that newer ones have displaced
            members = await self._call("find the other nodes", self.store.members)
            excused = {self.node_name, *mark.skipped_by, *self._awaiting_handover()}
            if {one.name for one in members} <= excused:
                break
            with suppress(TimeoutError):
                async with asyncio.timeout(1):
                    await self._until(lambda: len(mark.told) > 1)
        if len(others := comparable(checksum, mark.told)) == 1 or others.count(checksum) > 1:
            await self._repeat_header(position := mark.position, metadata.format)
            uploaded = await self._manifest.upload(metadata, directory, position)
            if self.retention.set_ns:  # a node that begins at this snapshot reads no earlier record
                await self.store_retention(self.retention)
            await self._manifest.commit(uploaded)

    async def _repeat_header(self, position: Position, format: str) -> None:
        """Make sure that a node which begins at a snapshot finds the header after it."""
        if self._header and self._decoder and self._decoder.header_at <= position.sequence:
            name = _header.name_in(format) or self._header.name
            await self._tell(pack_header(self._header._replace(name=name)))

    async def fetch_snapshot(self, newer_than: LogId, directory: Path) -> SnapshotMetadata | None:
        """Download the newest published snapshot."""
        while True:
            self._published = await self._manifest.published()
            if not self._published or self._published[0].metadata.last_included <= newer_than:
                return None
            newest = self._published[0]
            try:
                await self._manifest.fetch(newest, directory)
            except PurgedError as exc:
                if newest in await self._manifest.published():
                    raise DataLossError(f"the published snapshot is incomplete: {exc}") from exc
                continue  # it was replaced meanwhile
            self._fetched = newest.metadata
            return self._fetched

    async def purge(self, up_to: int) -> None:
        """Drop what the oldest retained snapshot makes superfluous."""
        self._published = kept = await self._manifest.cut()
        if self._manifest.retained(kept) <= len(kept) and kept[-1].position.index <= up_to:
            await self._trim(kept[-1])

    async def _trim(self, published: Published) -> None:
        trim = partial(self.store.trim, published.position.sequence)
        await self._retry.call("purge the log", trim)

    async def seed(self, metadata: SnapshotMetadata, directory: Path) -> None:
        """Begin this log, which must be new, after a snapshot of another one.

        The log serves nobody from now on, until this call or a repetition of it has succeeded.

        Raises:
            CommitLogError: it is not new, or the servers refused.
        """
        start = Position(0, metadata.last_included.index)
        name = _header.name_in(metadata.format) or _header.UNNAMED
        header = Header(name, _header.place_of(self.store), Origin.SEED)
        if not self._published and await self._is_unused(header):
            # A node appends its header and then reads the manifest, so one of the two notices.
            await self._manifest.set_filling(True)
            uploaded = await self._manifest.upload(metadata, directory, start)
            if await self._is_unused(header):
                await self._store_own("state", pack_header(header))
                if await self._manifest.commit(uploaded, only_as_first=True):
                    return
        await self._manifest.set_filling(False)
        raise CommitLogError(
            f"{self.store.name} is in use; expected a new one. Name another in [log.options]"
        )

    async def _is_unused(self, own: Header) -> bool:
        """Tell whether the store has only barriers, and the header of an interrupted seed."""
        tail, place = await self._call("find its end", partial(self.store.tail, Place())), Place()
        with suppress(PurgedError):
            while place.position < tail:
                for record in await self._call("read the log", partial(self.store.read, place)):
                    if record.kind != "barrier" and header_in(record) != own:
                        return False
                    place = Place(*record[:2])
            return True
        return False

    async def describe(self) -> Mapping[str, Any]:
        """Return what the store tells of its servers, and the nodes that follow it."""
        try:
            if self.outage:
                raise CommitLogError(f"this node is cut off from the log: {self.outage}")
            async with asyncio.timeout(2 * _ANSWER_S):
                described, members = await self.store.describe(), await self.store.members()
        except TimeoutError:
            raise CommitLogError(f"the servers of {self.store.name} do not answer") from None
        last = max([self.position.sequence, *(one.position for one in members)])
        nodes = [
            {"node": readable(name), "address": address, "unread_messages": last - position}
            for name, address, position, _ in members
        ]
        alarm = {"divergence": divergence} if (divergence := self.divergence) else {}
        return {**described, "nodes": nodes, **alarm}


def _outcome(error: DEngineError) -> DEngineError:
    """Return what the callers of a batch get when it was not stored for certain."""
    if isinstance(error, InDoubtError | DataLossError):
        return ProposalOutcomeUnknown(f"{error}; the command may be committed")
    kind = NotRunningError if isinstance(error, NotRunningError) else CommitLogError
    return kind(f"{error}; nothing was committed")

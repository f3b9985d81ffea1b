"""When a node takes snapshots: as the log grows, when asked, and at the marks of a shared log.

A custom machine's commands may be short and yet slow, so a snapshot is also due by the time that
a replay would take. Such an *interim* snapshot is no part of the history: it stays on this host,
and the next snapshot replaces it. A shared log without a retention gets one at most every five
minutes, for the hosts that start without data.

The snapshot that a custom machine takes at a clean stop is no reason to purge. Without a retention,
up to 16 snapshots stay after it, within `min_log_bytes`, and an embedded log below 1 MiB stays
whole. A node of a cluster waits up to two minutes for that snapshot.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import time
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any

from dengine_sm._base.loop_guard import cancel_all, settle
from dengine_sm._base.threads import in_thread
from dengine_sm._base.ticks import until_tick
from dengine_sm._loader.capabilities import is_reproducible, length_of
from dengine_sm._loader.source import MachineSource, as_machine_sees, format_of
from dengine_sm.config import HistorySection
from dengine_sm.contract import LogId, SnapshotMetadata, StateMachine
from dengine_sm.errors import (
    CorruptionError,
    DEngineError,
    NotRunningError,
    SnapshotError,
    StorageError,
)
from dengine_sm.files import remove_directory, storage_errors
from dengine_sm.log._abilities import ClusterLog, LogAbilities
from dengine_sm.log._retention import LEAST, covering, kept_count, published_count
from dengine_sm.log._space import Wanted
from dengine_sm.node._applier import Applier
from dengine_sm.node._machine_manager import MachineManager
from dengine_sm.node._rebuild import fetch_snapshot
from dengine_sm.node._snapshot_turns import Turns
from dengine_sm.node._trial_install import Trials
from dengine_sm.snapshots import PublishedSnapshot, SnapshotStore, describe
from dengine_sm.storage._machine import damage_in

_POLL_S = 0.5
_RETRY_S = 30.0
_RETENTION_S = 10.0
"""The poll reads the retention this often without a sign of a change, as after a worker's kill."""
_PER_AGE = 4
"""Snapshots within the retained time, if little is written; older history goes only with one."""
_SMALL_BYTES = 1 << 20
"""Each start reads the newest file of the log whole."""
_KEPT_AT_STOP = 16
"""The snapshot of a stop deletes history only beyond this count, or beyond `min_log_bytes`."""
_REPLAY_S = 5.0
"""A snapshot is due when a replay would take longer than this,"""
_WORK_PER_COST = 4
"""and longer than so many snapshots with their trials."""
_PUBLISH_S = 300.0
"""Work publishes no snapshot sooner after another: etcd keeps each one until it compacts."""
_STEPS = 3
"""A snapshot and its trial are a `save`, a `load` and another `save`."""
_HANDOVER_REPLAY_S = 1.0
"""A waiting worker replays this much, or for as long as a `save` would take."""

logger = logging.getLogger("dengine_sm.snapshots")


class Snapshotter:
    """Takes the snapshots of a node, and purges the log behind them (NODE-9).

    Args:
        source: makes the machine that tries a snapshot.
        manager: owns the state machine.
        applier: measures the work, and is told of damage that was found in the state.
        abilities: of the node's log.
        store: where snapshots are published.
        min_log_bytes: a snapshot is due when the log since the last one exceeds this, and the
            size of that snapshot, so that the cost stays in proportion to what is written.
        history: returns what is retained.
        history_version: as in `Role`.
        new_history: as in `Role`.
        is_visitor: whether the node keeps all history of a shared log, except in a purge. It
            publishes the state of a custom machine only on request, since its code may be edited.
    """

    def __init__(
        self,
        source: MachineSource,
        manager: MachineManager,
        applier: Applier,
        abilities: LogAbilities,
        store: SnapshotStore,
        *,
        min_log_bytes: int,
        history: Callable[[], HistorySection],
        history_version: Callable[[], object] = lambda: None,
        new_history: Callable[[], HistorySection | None] = lambda: None,
        is_visitor: bool = False,
    ) -> None:
        self.is_visitor = is_visitor
        self.newest: PublishedSnapshot | None = None
        self._before_interim: PublishedSnapshot | None = None
        """The snapshot before the newest, if that is an interim one."""
        self.turns = Turns(manager, applier, abilities)
        self.purgeable: Callable[[int], int] = lambda index: index
        """Returns how far the log may be purged, of the entries up to an index."""
        self._history, self._new_history = history, new_history
        self._history_version = history_version
        self._polled: tuple[object, float, HistorySection] = None, -math.inf, HistorySection()
        """The version of `history` that the poll has read, when that was, and its value."""
        self._purges = 0
        """How many blocks of `least_history` are running."""
        self.space = None if abilities.cluster is None else abilities.cluster.store_space()
        if abilities.cluster is not None and self.space is not None:
            abilities.cluster.count_retained, self.space.wanted = (
                self._count_published,
                self._wanted,
            )
        self._stored = abilities.cluster
        self._manager, self._trials = manager, Trials(source, manager, applier.on_damage)
        self._source, self._applier = source, applier
        self._saved_work_s = self._work_at_mark_s = 0.0
        """`Applier.work_s` at the newest snapshot, and at the newest mark."""
        self._marked_s = time.monotonic()
        """When the newest mark was read, for a log that does not know the age of its snapshot."""
        self._cost_s = 0.0
        """How long the last snapshot has taken; an estimate before the first."""
        self._installed: LogId | None = None
        self._required = 0
        """A snapshot is due until one reaches this index."""
        self._is_last = False
        self.previous_index = 0
        """Where the snapshot before the newest ended."""
        self._previous_regular_index = 0
        """The same without interim ones; a shared log counts its bytes only from a mark."""
        self._log = abilities.log
        self._abilities = abilities
        self._shared = abilities.shared
        self._store = store
        self._min_log_bytes = min_log_bytes
        self._on_damage = applier.on_damage
        self._was_due = False
        """Whether a snapshot was due at the start, or was deleted, and none was taken since."""
        self._files = abilities.local_files
        self._writing = manager.snapshotting
        self._tasks: set[asyncio.Task[Any]] = set()
        self._waiting_for_mark: list[asyncio.Future[PublishedSnapshot | None]] = []

    @property
    def index(self) -> int:
        """The index at which the newest snapshot ends; 0 if there is none."""
        return self.newest.metadata.last_included.index if self.newest else 0

    @property
    def newest_regular(self) -> PublishedSnapshot | None:
        """The newest snapshot that is no interim one."""
        return self._before_interim or self.newest

    @property
    def _regular_index(self) -> int:
        return one.metadata.last_included.index if (one := self.newest_regular) else 0

    @property
    def size_bytes(self) -> int:
        """The size of the newest snapshot; 0 if there is none."""
        return self.newest.size_bytes if self.newest else 0

    def open(self) -> None:
        """Find the newest snapshot."""
        self.newest = next(iter(self._store.list()), None)

    def note_start(self, installed: LogId, load_s: float) -> None:
        """Note which snapshot the start has installed and verified, and how long that took."""
        self._installed, self._cost_s = installed, _STEPS * load_s

    async def run(self) -> None:
        """Take a snapshot whenever one is due; after a failure the log is kept."""
        self._was_due = not self._log.is_shared and self._is_due()
        await self._forget_damaged()
        pause_s, last = _POLL_S, self._log.last_log_id
        while True:
            await asyncio.sleep(pause_s)
            earlier, last = last, self._log.last_log_id
            pause_s = until_tick(_POLL_S * (2 if last == earlier else 1))
            self._require_in_place()
            if damage := damage_in(self._manager.machine):  # an idle node would not notice
                self._on_damage(damage)
            self._forget_deleted(is_thorough=False)
            if self._manager.is_rebuilding or self._writing.locked():
                continue
            try:
                if self._is_due() or self._is_due_by_work():
                    await self._take_due()
            except NotRunningError:
                pass  # the node stops, or a rebuilt state has just taken the place of this one
            except DEngineError as exc:
                logger.warning("no snapshot was taken, the log is kept: %s", exc)
                await asyncio.sleep(_RETRY_S)

    async def _take_due(self) -> None:
        """Take a periodic snapshot; unless replicas are compared, one host does so for all."""
        is_compared = self._manager.versions is None or is_reproducible(self._manager.target())
        log = None if is_compared else self.turns.log
        takes_turns = log is not None
        async with nullcontext() if log is None else self.turns.turn(log):
            if takes_turns:
                with suppress(DEngineError):  # then this host takes its own
                    await self._adopt_published()
            if self._applier.is_stopping:
                return
            if self._is_due():
                await self.take(is_alone=takes_turns)
            elif not self._is_due_by_work():
                return
            elif await self._may_publish_for_work():
                await self._announce_extra()
                await self.take(is_alone=takes_turns)
            else:
                await self.take_here(is_interim=True)

    async def _may_publish_for_work(self) -> bool:
        # Published ones count for the retention, and frequent ones would displace it.
        if self._shared is None or self.retention() != HistorySection():
            return False
        if (log := self._abilities.cluster) is not None:
            return await log.published_age_s() >= _PUBLISH_S
        return time.monotonic() - self._marked_s >= _PUBLISH_S

    async def _adopt_published(self) -> None:
        """Download the snapshot that another host has taken in place of this one."""
        published, machine = await self.newest_for_all(), self._manager.target()
        if published is None or self._shared is None or published.format != format_of(machine):
            return
        async with self._writing:
            regular = self.newest_regular
            if regular and regular.metadata.last_included >= published.last_included:
                return
            async with self._manager.building:  # a rebuild downloads into the same directory
                await fetch_snapshot(self._shared, self._store, self._source)
            self._previous_regular_index = self._regular_index
            self.previous_index, self._before_interim = self.index, None
            await in_thread(self.open)
            self._saved_work_s = max(self._saved_work_s, self._work_at_mark_s)
            await self._purge_for(published)

    async def shorten_replay(self) -> None:
        """Before a handover, take a snapshot if a replay is slower; the node still serves."""
        async with self._writing:
            pass  # a stop would cancel the one that is under way
        is_slower = self._replay_s() > max(_HANDOVER_REPLAY_S, self._cost_s / _STEPS)
        if is_slower and not self._applier.is_stopping:
            try:
                await self.take_here(is_interim=True)
            except Exception as exc:  # also a bug of the machine, which must not prevent the stop
                logger.warning("no snapshot was taken, the log is kept: %r", exc)

    @contextmanager
    def least_history(self) -> Iterator[None]:
        """Let the snapshots within the block delete all that they can."""
        self._purges += 1
        try:
            yield
        finally:
            self._purges -= 1

    def _require_in_place(self) -> None:
        """Stop an idle node whose directory was replaced, before it writes into the new one."""
        if self._files is not None:
            self._files.require_in_place()

    async def pay_off(self) -> None:
        """Before a stop, replace a deleted snapshot, or take one that was due at the start.

        Short runs would never get to the latter.
        """
        self._forget_deleted(is_thorough=True)
        if self._was_due and not self._manager.is_rebuilding:
            async with self._writing:
                pass  # it may be under way
            if self._was_due and (machine := self._manager.machine):
                await self.cover(machine.last_applied().index)

    async def newest_for_all(self) -> SnapshotMetadata | None:
        """Return the newest snapshot that any node of the log can install."""
        if (log := self._abilities.cluster) is not None:
            return await log.newest_published()
        return newest.metadata if (newest := self.newest_regular) else None

    async def require(self, index: int) -> None:
        """Take a snapshot that reaches an index; after a failure, `run` retries."""
        self._required = index
        await self._announce_extra()
        await self.cover(index)

    async def index_for_all(self) -> int:
        """Return where `newest_for_all` ends, after a snapshot that is under way; 0 without one."""
        async with self._writing:
            newest = await self.newest_for_all()
        return newest.last_included.index if newest else 0

    async def take_last(self) -> PublishedSnapshot:
        """Take a snapshot of the state that a stopping node leaves; the other nodes go on."""
        self._is_last = True
        await self._announce_extra()
        return await self.take(is_alone=True)

    async def _announce_extra(self) -> None:
        """Any node may upload the snapshot and purge the log, so all have to know its reason."""
        if (log := self._abilities.cluster) is not None:
            await log.announce_extra_mark()

    async def _forget_damaged(self) -> None:
        """Read the newest snapshot; without it, another one is due if the log was purged."""
        if (newest := self.newest) is None or newest.metadata.last_included == self._installed:
            return
        try:
            await in_thread(newest.verify)
        except SnapshotError as exc:
            if self.newest is newest:
                logger.warning("this snapshot is not used: %s", exc)
                self.newest = self._before_interim = None

    def _forget_deleted(self, *, is_thorough: bool) -> None:
        """Have another snapshot taken if files of the newest are gone; a shared log has a copy."""
        if (newest := self.newest) is None or self._log.is_shared:
            return
        if not is_thorough and os.path.exists(newest.directory):  # an idle node opens no file
            return
        with suppress(SnapshotError, StorageError):
            if describe(newest.directory).size_bytes >= newest.size_bytes:
                return
        logger.warning("%s: was deleted while the node ran", newest.directory)
        self.newest = self._before_interim = None
        self._was_due = True

    def _is_due(self) -> bool:
        if self.index < self._required or (self.space and self.space.needs_snapshot):
            return True
        if self.space and self.space.is_outgrown(self._regular_index):
            return True
        if self.index + 1 < self._log.first_index and not self._log.is_shared:
            return True  # snapshots were lost: only the state has what came before the log
        due_bytes = min(max(self._min_log_bytes, self.size_bytes), self._log.max_bytes / 3)
        return self._log.bytes_since(self._regular_index) > due_bytes or self._is_due_by_age()

    def _is_due_by_work(self) -> bool:
        return self._replay_s() > max(_REPLAY_S, _WORK_PER_COST * self._cost_s)

    def _replay_s(self) -> float:
        """Return the time that a start after a kill would spend on commands."""
        return 0.0 if self._manager.keeps_state else self._applier.work_s - self._saved_work_s

    def retention(self) -> HistorySection:
        """Return the limits of the history that apply now."""
        return self._retention_for(self._history)

    def _retention_for(self, history: Callable[[], HistorySection]) -> HistorySection:
        if self._purges:
            return HistorySection()
        if self._stored is None:
            return history()
        return covering(history(), HistorySection(*self._stored.retention[1:]))

    def _wanted(self, stored: HistorySection) -> Wanted:
        """Return what a full store has to keep, given the retention that its log stores."""
        if self._purges:
            return Wanted(HistorySection(), is_purge=True)
        if self.is_visitor:
            return Wanted(HistorySection(max_age_s=math.inf))
        limits = self._new_history() or covering(self._history(), stored)
        return Wanted(limits, self.size_bytes, self._min_log_bytes)

    def kept_count(self, starts: Iterable[tuple[float, int]], *, is_extra: bool = False) -> int:
        """Return how many starts are retained now; see `_retention.kept_count`."""
        limits = self.retention()
        # A restart is no reason to purge, and neither is a slow command.
        if (is_extra or self._is_last) and limits == HistorySection():
            limits = HistorySection(max_bytes=self._min_log_bytes)
            return min(kept_count(limits, starts), _KEPT_AT_STOP)
        return kept_count(limits, starts)

    def _is_due_by_age(self) -> bool:
        if self._log.last_log_id.index > self.index and (max_age_s := self._max_age_s()):
            with suppress(OSError):  # the directory changes with each snapshot
                age_s = (
                    time.time() - (self._before_interim or self._store).directory.stat().st_mtime
                )
                return age_s > max_age_s / _PER_AGE
        return False

    def _max_age_s(self) -> float:
        return self._retention_for(self._polled_history).max_age_s

    def _polled_history(self) -> HistorySection:
        """Avoid opening files: beside a busy thread, each system call stalls the loop for 5 ms."""
        version, now_s = self._history_version(), time.monotonic()
        if version != self._polled[0] or now_s > self._polled[1] + _RETENTION_S:
            self._polled = version, now_s, self._history()
        return self._polled[2]

    async def take(self, *, is_alone: bool = False) -> PublishedSnapshot:
        """Take a snapshot now; of a shared log at its next mark, so that all nodes take the same.

        Args:
            is_alone: lets the other nodes skip the mark.

        Raises:
            StorageError, SnapshotError, CommitLogError, NotRunningError: nothing was published.
        """
        if self._shared is None:
            return await self.take_here()
        while True:
            async with self._writing:
                pass  # marks that come meanwhile are passed over
            if obstacle := self._obstacle():
                raise SnapshotError(f"{obstacle}; no snapshot was taken")
            taken: asyncio.Future[PublishedSnapshot | None]
            taken = asyncio.get_running_loop().create_future()
            self._waiting_for_mark.append(taken)
            if is_alone and self.turns.log is not None:
                await self.turns.log.request_own_snapshot()
            else:
                await self._shared.request_snapshot()
            if snapshot := await taken:
                return snapshot

    async def take_here(self, *, is_interim: bool = False) -> PublishedSnapshot:
        """Take a snapshot of the present state; a shared log publishes one only at a mark."""
        taking: asyncio.Task[PublishedSnapshot]
        taking = self._spawn(self._take(asyncio.Event(), is_interim=is_interim))
        try:
            return await taking
        except asyncio.CancelledError:
            if (caller := asyncio.current_task()) and caller.cancelling():
                raise
            raise NotRunningError("the node was stopped; no snapshot was taken") from None

    def _obstacle(self) -> str:
        """Return why the state cannot become a snapshot now; nothing if it can."""
        if self._manager.machine is None or self._manager.is_rebuilding:
            return "the state is being rebuilt"
        if self._manager.machine is self._manager.overwritten:
            return "the state is about to be rebuilt"
        if (versions := self._manager.versions) is not None and not versions.is_own:
            return f"the log has version {versions.current!r}, and this code {versions.own!r}"
        return ""

    async def cover(self, index: int) -> None:
        """Take a snapshot unless one reaches an index; a failure is only logged."""
        if index > self.index:
            try:
                await self.take()
            except DEngineError as exc:
                logger.warning("no snapshot was taken, the log is kept: %s", exc)

    async def at_mark(self) -> None:
        """Begin a snapshot of exactly this state; return when the state is pinned."""
        waiting, self._waiting_for_mark = self._waiting_for_mark, []
        index, log = self._manager.applied.index, self._abilities.cluster
        self._work_at_mark_s, self._marked_s = self._applier.work_s, time.monotonic()
        is_optional = log is not None and log.is_mark_optional(index)
        is_optional = is_optional or (self.is_visitor and self._manager.versions is not None)
        if (is_optional and not waiting) or self._writing.locked() or self._obstacle():
            await self.skip_mark()
            self._decline(index)
            settle(waiting, None)
            return
        pinned = asyncio.Event()
        task = self._spawn(self._take_at_mark(index, pinned))
        task.add_done_callback(lambda _: self._skip(index))  # unless it has told its checksum
        task.add_done_callback(lambda done: _hand_on(done, waiting))
        task.add_done_callback(lambda _: pinned.set())
        await pinned.wait()

    async def _take_at_mark(self, index: int, pinned: asyncio.Event) -> PublishedSnapshot:
        try:
            return await self._take(pinned)
        except Exception:
            self._decline(index)
            raise

    def _decline(self, index: int) -> None:
        """Keep the next version from waiting for a mark's snapshot; it may then ask again."""

        async def when_idle(log: ClusterLog) -> None:
            async with self._writing:
                log.decline_mark(index)

        if self.turns.log is not None and (log := self._abilities.cluster) is not None:
            self._spawn(when_idle(log))

    async def skip_mark(self) -> None:
        """Keep the node that uploads the snapshot from waiting for this one's checksum."""
        self._skip(self._manager.applied.index)

    def _skip(self, index: int) -> None:
        if (log := self._abilities.cluster) is not None:
            log.skip_mark(index)

    def _spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def close(self) -> None:
        """Cancel what is being written."""
        settle(self._waiting_for_mark, NotRunningError("the node was stopped"))
        await cancel_all(self._tasks)

    async def _take(self, pinned: asyncio.Event, *, is_interim: bool = False) -> PublishedSnapshot:
        async with self._writing:
            self._require_in_place()
            present, newest = self._manager.machine, self.newest
            if present and newest and newest.metadata.last_included == present.last_applied():
                pinned.set()
                with suppress(SnapshotError):  # then a new one takes its place
                    await in_thread(newest.verify)
                    self._saved_work_s = self._applier.work_s
                    if is_interim:
                        return newest
                    self._before_interim = None
                    if self._shared is not None:  # reads alone make it grow
                        await self._shared.publish_snapshot(newest.metadata, newest.directory)
                        await self._log.purge(newest.metadata.last_included.index)
                    return newest
            if self._files is not None and not (is_interim or self._keeps_whole_log()):
                with suppress(StorageError):  # then the entries before it are purged later
                    await self._files.begin_file()
            directory = await in_thread(self._store.new_directory, "taken")
            writing: asyncio.Future[bytes] | None = None
            try:
                async with self._manager.applying:
                    machine = self._manager.machine
                    if (obstacle := self._obstacle()) or machine is None:
                        raise SnapshotError(f"{obstacle}; no snapshot was taken")
                    last_included, began_s = machine.last_applied(), time.perf_counter()
                    work_s = self._applier.work_s
                    sessions = self._manager.sessions_at(last_included)
                    writing = asyncio.ensure_future(
                        machine.generate_snapshot_data(directory, last_included)
                    )
                    await asyncio.sleep(0)  # the machine pins its state before it suspends
                    pinned.set()
                    length = await self._length_of(machine)
                with storage_errors(directory, "write the snapshot"):
                    checksum = await writing
                metadata = SnapshotMetadata(last_included, checksum, format_of(machine))
                self._require_in_place()
                self.previous_index, self._previous_regular_index = self.index, self._regular_index
                taken = await self._publish(directory, metadata, sessions, length)
                self._saved_work_s, self._cost_s = work_s, time.perf_counter() - began_s
                await self._use(taken, is_interim=is_interim)
            except CorruptionError as exc:
                self._on_damage(exc)
                raise
            finally:
                if writing is not None:  # it must not write into the next snapshot's directory
                    await cancel_all([writing])
                await in_thread(remove_directory, directory)
            if self._shared is not None and not is_interim:
                await self._shared.publish_snapshot(metadata, taken.directory)
            await self._purge_for(metadata, is_interim=is_interim)
            return taken

    async def _use(self, taken: PublishedSnapshot, *, is_interim: bool) -> None:
        """Make a snapshot the newest, in place of an interim one."""
        replaced = self._before_interim and self.newest
        self._before_interim = self.newest_regular if is_interim else None
        self.newest, self._was_due = taken, False
        if replaced and replaced.directory != taken.directory:
            with storage_errors(replaced.directory, "delete"):
                await in_thread(self._store.remove, replaced.directory)

    def _keeps_whole_log(self) -> bool:
        """Tell whether a stop leaves a small log in one file, so that edited code can replay it."""
        is_plain_stop = self._is_last and self.retention() == HistorySection()
        is_small = self._log.bytes_since(0) < min(_SMALL_BYTES, self._min_log_bytes)
        return is_plain_stop and is_small and self._log.first_index == 1

    async def _length_of(self, machine: StateMachine) -> int | None:
        """Return the `len()` of a custom machine, for the trial of its snapshot."""
        if self._manager.versions is None:
            return None
        # A cancellation has to reach the snapshot at once, and not wait for this thread.
        length: int | None = await asyncio.shield(self._spawn(in_thread(length_of, machine)))
        return length

    async def _publish(
        self, directory: Path, metadata: SnapshotMetadata, sessions: bytes, length: int | None
    ) -> PublishedSnapshot:
        """Publish a snapshot; a custom one only if it installs, since the log is purged for it."""
        if self._manager.versions is None:
            return await in_thread(self._store.publish, directory, metadata, sessions)
        scratch = await in_thread(self._store.new_directory, "trial")
        try:
            # The trial gets it as a later start would: with its metadata, and at another path.
            moved = await in_thread(SnapshotStore(scratch).stage, directory, metadata, sessions)
            if await self._trials.check(moved, scratch / "machine", length):
                self._store.note_verified(moved)
            return await in_thread(self._store.publish, moved.directory, metadata)
        finally:
            await in_thread(remove_directory, scratch)

    async def _purge_for(self, newest: SnapshotMetadata, *, is_interim: bool = False) -> None:
        """Keep the retained snapshots, and the log behind the oldest."""
        if present := self._manager.machine:  # a rebuilt one may have replaced the other
            present.update_last_snapshot_metadata(as_machine_sees(newest))
            # A crash must not leave a state that the log begins behind.
            await present.flush_async()
            await self._manager.save_sessions()  # nor a session table
        listed, count = await in_thread(self._store.list), LEAST
        if not self._log.is_shared:  # whose servers have the history
            with storage_errors(self._store.directory, "read"):
                count = self.kept_count(self._starts(listed), is_extra=is_interim)
        oldest = listed[count - 1] if count <= len(listed) else None
        index = await in_thread(self._store.keep, LEAST, oldest) if oldest else 0
        if index and not (is_interim and self._log.is_shared):
            await self._log.purge(self.purgeable(index))
        self._manager.forget_answers(self.previous_index)

    def _starts(self, listed: Sequence[PublishedSnapshot]) -> Iterator[tuple[float, int]]:
        now_s, size_bytes = time.time(), 0
        for one in listed:
            size_bytes += one.size_bytes
            log_bytes = self._log.bytes_since(one.metadata.last_included.index)
            yield now_s - one.directory.stat().st_mtime, size_bytes + log_bytes
        if self._log.first_index == 1:
            yield 0, size_bytes + self._log.bytes_since(0)

    def _count_published(self, times_ms: Sequence[int]) -> int:
        """Return how many snapshots of a shared log are retained; sizes are estimates."""
        if self.is_visitor and not self._purges:
            return len(times_ms) + 1
        log = self._abilities.cluster
        if log is not None and log.is_mark_extra() and not self._purges:
            return max(self._count_within_retention(times_ms), self._count_at_stop(times_ms))
        return self._count_within_retention(times_ms)

    def _count_at_stop(self, times_ms: Sequence[int]) -> int:
        """Count as `kept_count` does at a stop; the newest stretch of the log stands for each."""
        room_bytes = min(self._min_log_bytes, self._log.max_bytes / 8)
        each_bytes = self.size_bytes + self._log.bytes_since(self._previous_regular_index) + 1
        return min(int(room_bytes // each_bytes), len(times_ms) + 1, _KEPT_AT_STOP)

    def _count_within_retention(self, times_ms: Sequence[int]) -> int:
        return published_count(self.retention(), self.size_bytes, self._min_log_bytes, times_ms)


def _hand_on(
    done: asyncio.Task[PublishedSnapshot], waiting: list[asyncio.Future[PublishedSnapshot | None]]
) -> None:
    error = NotRunningError("the node was stopped") if done.cancelled() else done.exception()
    if error is not None and not waiting:
        logger.warning("no snapshot was taken at the mark, the log is kept: %s", error)
    settle(waiting, done.result() if error is None else error)

"""Decides when the log and the snapshots are shipped, and when the backup is checked.

A round uploads the new log entries, as objects that are called log ranges. A check lists the
backup, to find out whether it can be restored. A merge joins small log ranges into larger ones.
Upkeep is all work between the rounds: uploads of snapshots, checks, merges and deletions. A
successor is a node that takes the backup over from this node.
"""

from __future__ import annotations

import logging
import math
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import partial
from typing import TypeVar

from dengine_sm.backup import TargetUnavailableError
from dengine_sm.errors import StorageError
from dengine_sm.node._backup.protocols import BackupClock, ShippedNode
from dengine_sm.node._backup.rounds import RETRY_S, Abandoned, Rounds
from dengine_sm.node._backup.snapshots_and_checks import Keeper, OutdatedError
from dengine_sm.node._backup.writer import BranchWriter, OtherWriterError
from dengine_sm.snapshots import PublishedSnapshot

T = TypeVar("T")

CHECK_S = 61.0
"""The time between two checks that the backup can still be restored. An idle node sends the target
no other requests, except that with `auto_restore` it polls for a node that wants to take the backup
over.
"""
_NAMES_PER_CHECK = 20_000
"""The number of objects above which a backup is checked less often, because each check lists them
all. With twice as many objects, the time between two checks doubles. Only a backup whose small log
ranges were never merged is likely to have that many.
"""
RETRY_UPKEEP_S = 30.0
CLOSE_S = 10.0
"""How long a stopping node waits for its backup."""
BRIEF_CLOSE_S = 1.0
"""Replaces `CLOSE_S` during an outage, and for work that can be left to the node's next start."""
_POLL_S = 0.05

logger = logging.getLogger("dengine_sm.backup")


class Schedule:
    """Decides when the backup's thread uploads the log and snapshots, and checks the backup.

    Only that thread calls `step`; any thread may call `flush` or `close`.
    """

    def __init__(self, node: ShippedNode, rounds: Rounds, clock: BackupClock) -> None:
        self._node = node
        self._rounds = rounds
        self._clock = clock

        self.wake = threading.Event()
        """Is set to wake the backup's thread before the time that the last `step` has returned."""
        self._flushes: deque[tuple[bool, Future[Exception | None]]] = deque()
        self._is_flushing = self._is_uploading = self._owes_expiry = False

        self._keeper: Keeper | None = None
        self._merging: Iterator[None] | None = None
        """A merge of small log ranges that is under way, or None. Each `next` does one step of it,
        so that new log entries can be uploaded between the steps.
        """
        self._check_due_s = self._retry_s = -math.inf
        """When the next check is due, and when uploads of snapshots, checks and merges may resume
        after a failure.
        """

        self._closing_s = math.inf
        """When the node began to stop; infinity while it runs."""
        self.is_checked = False
        """Whether the backup has been checked since the node started. A stopping node waits for
        this first check. Otherwise a program that only ever runs briefly would never check its
        backup.
        """
        self.is_overdue = False
        """Whether the last check has found that the backup needs a new snapshot, and that snapshot
        is not uploaded yet.
        """
        self._is_renewing = False
        """Whether the backup is getting a new snapshot because a check found that it needs one.
        This stays True until the history that the snapshot makes obsolete is deleted. A stopping
        node waits for that deletion, because the node would not make up for it after a restart.
        """
        self._has_shipped_rest = self._has_tried_expiry = False

    def flush(self, erases: bool) -> Future[Exception | None]:
        """Have the next step upload the whole log; the future's result is the error, or None.

        With `erases`, that step also deletes the history before the newest snapshot.
        """
        done: Future[Exception | None] = Future()
        self._flushes.append((erases, done))
        self.wake.set()
        return done

    def close(self) -> None:
        """Tell the backup's thread that the node is stopping, so that its next step is the last."""
        self._closing_s = self._clock.now()
        self._rounds.patience_s = CLOSE_S
        self._rounds.is_stopping = True
        self.wake.set()

    def step(self, now: float) -> float | None:
        """Do the backup's work that is due; return when to call this again.

        The result is None when the backup's thread has to end.
        """
        due_s = self._step(now)
        if due_s is None and (writer := self._rounds.writer) and writer.is_saving:
            with suppress(Abandoned):
                self._leave_snapshot(writer)
        return due_s

    def _step(self, now: float) -> float | None:
        self.wake.clear()
        is_last = self._closing_s < math.inf
        flushes = [self._flushes.popleft() for _ in range(len(self._flushes))]
        self._is_flushing = bool(flushes)
        if is_last or flushes or now >= self._due_s():
            try:
                error = self._ship(
                    now, is_last or bool(flushes), any(erases for erases, _ in flushes)
                )
            except Abandoned:
                return None
            for _, done in flushes:
                done.set_result(error)

        return None if is_last else self._due_s()

    def _leave_snapshot(self, writer: BranchWriter) -> None:
        """Upload a snapshot of the final state for the node that is taking the backup over.

        A failure loses no commit, because that node then replays the log.
        """
        rounds = self._rounds
        bytes_since = self._node.log.bytes_since

        def while_awaited(request: Callable[[], T]) -> T:
            rounds.require_wanted()
            # A successor that has opened its branch has stopped waiting, and has replayed the log.
            # A late snapshot could contradict the state from which that node has answered.
            if writer.successor():
                raise TimeoutError("the next instance has not waited for it")
            return request()

        try:
            if writer.snapshot < writer.end:
                log_bytes = bytes_since(writer.snapshot or writer.branch.start.index)
                snapshot = while_awaited(partial(rounds.last_snapshot, writer.end))
                target = rounds.target.through(while_awaited)
                Keeper(target, rounds, writer, self._clock.wall).upload(snapshot, log_bytes)
        except Exception as exc:  # this includes a bug in the state machine
            text = "%s: gets no last snapshot, so the next instance replays the log: %r"
            logger.warning(text, rounds.note.target, exc)

        rounds.require_wanted()
        with suppress(Exception):  # if this fails, the successor's wait times out
            writer.end_saving()

    def _due_s(self) -> float:
        if self._rounds.writer is None:
            return self._rounds.due_s
        upkeep_s = -math.inf if self._merging else self._check_due_s
        return min(self._rounds.due_s, max(upkeep_s, self._retry_s))

    def _ship(self, now: float, is_urgent: bool, erases: bool) -> Exception | None:
        """Upload the log, and then maintain the backup; return the error, or None."""
        rounds = self._rounds
        may_do_upkeep = erases or now >= self._retry_s
        # The snapshot is looked up before the round, so that the round uploads the log up to it.
        snapshot, index = self._newest()
        is_check_wanted = self._closing_s == math.inf or self.is_overdue or not self.is_checked
        is_check = may_do_upkeep and now >= self._check_due_s and is_check_wanted
        try:
            writer = rounds.run(now, is_urgent or index > rounds.reached, is_check)
        except Exception as exc:
            return exc

        if not may_do_upkeep:
            return None
        if not writer.is_restorable:  # the round may have taken the branch's first snapshot
            snapshot, index = self._newest()

        least_index = writer.branch.start.index
        if writer.has_start:
            least_index += 1
        if not max(least_index, writer.snapshot + 1) <= index <= writer.end:
            snapshot = None

        try:
            self._keep(writer, snapshot, is_check, index if erases else None)
        except OtherWriterError as exc:
            if self._node.gate:
                with suppress(Exception):  # the round has reported its error
                    # This extra round notices the other writer too, and hands the backup over.
                    rounds.fence(0)
            rounds.give_up(exc)
        except Exception as exc:
            self._merging = None
            self._check_due_s = -math.inf
            # The node may have deleted the snapshot meanwhile, because it has newer snapshots.
            is_replaced = snapshot is not None and not snapshot.directory.exists()
            if not erases and (is_replaced or isinstance(exc, OutdatedError)):
                return None
            self._retry_s = self._clock.now() + RETRY_UPKEEP_S
            rounds.report("upkeep", exc)
            return exc

        return None

    def _keep(
        self,
        writer: BranchWriter,
        snapshot: PublishedSnapshot | None,
        is_check: bool,
        erased: int | None,
    ) -> None:
        """Upload a new snapshot, check and repair the backup, and delete or merge old objects.

        `snapshot` is the snapshot to upload, if any, and `is_check` says that a check is due.
        `erased` is the index of a snapshot before which a purge deletes all history, or None.
        """
        rounds = self._rounds
        keeper = self._keeper
        if keeper is None or keeper.branch != writer.branch:
            target = rounds.target.through(self._request)
            keeper = self._keeper = Keeper(target, rounds, writer, self._clock.wall)
            self._merging = None
            is_check = is_check or self._closing_s == math.inf

        if snapshot and not self.is_checked and writer.is_restorable:
            # The check comes first, because it tells whether a stopping node has to wait for the
            # snapshot's upload.
            self._heal(keeper)
        if snapshot and snapshot.metadata.last_included.index > writer.snapshot:
            self._upload(keeper, snapshot)

        is_check = is_check or snapshot is not None or erased is not None
        if is_check:
            self._heal(keeper)
            if erased is not None:
                keeper.erase_before(erased)
            elif self._expire(keeper):
                self._check_due_s = -math.inf  # merging needs a new listing
            else:
                self._merging = keeper.merge()
            self._owes_expiry = self._is_renewing = False

        if self._merging and not (self._is_flushing or self._closing_s < math.inf):
            for _ in self._merging:
                if self.wake.is_set() or self._clock.now() >= rounds.due_s:
                    return
            self._merging = None
            rounds.report("upkeep", None)
        elif is_check:
            rounds.report("upkeep", None)

    def _expire(self, keeper: Keeper) -> bool:
        """Delete the backup's history that is no longer retained, if a deletion is due.

        A deletion is normally due only after a new snapshot has been uploaded. The result is True
        if objects may have been deleted.
        """
        is_first = not self._has_tried_expiry
        self._has_tried_expiry = True
        if self._owes_expiry:
            return keeper.expire(self._node.kept_count)
        # A writer that was replaced deletes nothing after its last snapshot, so its successor has
        # to delete the expired history.
        is_owed = is_first and self._rounds.hands_over_state
        return is_owed and keeper.expire(partial(self._node.kept_count, is_extra=True))

    def _writer(self, keeper: Keeper) -> BranchWriter:
        writer = self._rounds.writer or self._rounds.run(self._clock.now(), is_urgent=True)
        if writer.branch != keeper.branch:
            raise OutdatedError(f"{self._rounds.note.target}: has got a new branch")
        return writer

    def _upload(self, keeper: Keeper, snapshot: PublishedSnapshot) -> None:
        index = snapshot.metadata.last_included.index
        bytes_since = self._node.log.bytes_since
        self._rounds.fence(0)
        previous = self._writer(keeper).snapshot or keeper.branch.start.index
        self._is_uploading = True
        try:
            keeper.upload(snapshot, bytes_since(previous) - bytes_since(index))
        finally:
            self._is_uploading = False

        # Old history is deleted only after a new snapshot. Uploading the same snapshot again is no
        # reason to shorten the history.
        self._owes_expiry = (
            self._owes_expiry or index > previous or not self._writer(keeper).snapshot
        )
        self._writer(keeper).snapshot = index
        self.is_overdue = False
        self._rounds.run(self._clock.now(), is_urgent=True)

    def _heal(self, keeper: Keeper) -> None:
        """Check the backup; upload a new snapshot if objects are lost or a snapshot is overdue."""
        rounds = self._rounds
        for is_first in True, False:
            self._merging = None
            health = keeper.check(self._writer(keeper), self._is_late)
            self.is_checked = True
            self.is_overdue = health.wants_snapshot and is_first
            self._is_renewing = self._is_renewing or self.is_overdue
            self._check_due_s = self._clock.now() + CHECK_S * max(
                1, keeper.count / _NAMES_PER_CHECK
            )
            if health.loss:
                text = f"{rounds.note.target}: cannot be restored until it has a new snapshot"
                error = StorageError(f"{text}: {health.loss}")
                rounds.shipped = 0
                rounds.report("loss", error)
                if not is_first:
                    raise error
            else:
                keeper.delete_leftovers()
                if not self.is_overdue:
                    break

            snapshot = self._take_snapshot()
            rounds.run(self._clock.now(), is_urgent=True)
            self._upload(keeper, snapshot)

        if rounds.has_failed("loss"):
            rounds.report("loss", None)
            rounds.fence(0)

    def _take_snapshot(self) -> PublishedSnapshot:
        taking = self._rounds.take_snapshot()
        while not wait([taking], _POLL_S).done:
            self._between_requests()
        return taking.result()

    def _newest(self) -> tuple[PublishedSnapshot | None, int]:
        snapshot = self._node.newest_snapshot
        return snapshot, snapshot.metadata.last_included.index if snapshot else 0

    def _is_late(self) -> bool:
        """Tell whether the node has been stopping for longer than `BRIEF_CLOSE_S`."""
        return self._clock.now() > self._closing_s + BRIEF_CLOSE_S

    def _between_requests(self) -> None:
        """Upload the new log entries if that is due, so that long work does not delay the log.

        This runs between the requests of a snapshot's upload, a check or a merge. It raises
        `Abandoned` if a stopping node need not finish that work.
        """
        rounds = self._rounds
        now = self._clock.now()
        rounds.require_wanted()

        # The next primary worker need not wait for the upload of a snapshot, unless the snapshot is
        # overdue or a restore needs it.
        is_late = self._is_late()
        can_postpone = self.is_checked and not self._is_renewing
        is_announced = rounds.writer is not None and rounds.writer.is_saving
        gives_up = is_late and can_postpone and bool(rounds.shipped) and not is_announced
        is_urgent = gives_up or (is_late and not self._has_shipped_rest)

        if is_urgent or now >= rounds.due_s:
            with suppress(Exception):  # the round has reported its error
                rounds.run(now, is_urgent)
                self._has_shipped_rest = is_late

        if gives_up and rounds.writer and rounds.writer.is_restorable:
            raise Abandoned

    def _request(self, request: Callable[[], T]) -> T:
        """Send one request of a snapshot's upload, a check or a merge to the backup's target.

        New log entries are uploaded first if that is due. The upload of a snapshot cannot be paused
        and resumed, so the log would otherwise have to wait for all of it.

        While a snapshot is uploaded, a request is repeated through an outage, so that the upload
        need not start over. That does not apply if the node is stopping, or a `flush` is waiting.
        """
        while True:
            self._between_requests()
            try:
                with self._rounds.requesting():
                    return request()
            except TargetUnavailableError as exc:
                is_awaited = self._closing_s < math.inf or self._is_flushing or self._flushes
                if is_awaited or not self._is_uploading:
                    raise
                self._rounds.report("upkeep", exc)
            self._clock.sleep(RETRY_S, self.wake)

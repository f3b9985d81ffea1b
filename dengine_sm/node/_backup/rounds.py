"""Uploads the log to the backup in rounds, and records how far the backup has come.

A round is one call of `Rounds.run`, which uploads the log entries that the backup lacks. A log
range is an object with consecutive entries. A successor is a node that takes the backup over from
this node.

An uploaded range never changes, and has the checksums of a custom machine's answers. So a round
leaves the entries that such a machine has not answered yet to the next round. No caller has been
told of their commit. Only the last round, at a stop or a handover, uploads them too.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress
from functools import cached_property, partial
from typing import Any, NoReturn

import attrs

from dengine_sm._base.concurrency.greenlets import stay_in
from dengine_sm._base.format_names import is_built_in
from dengine_sm.backup import BackupTarget, ObjectExistsError, ObjectMissingError
from dengine_sm.contract import LogId
from dengine_sm.errors import DEngineError, StorageError
from dengine_sm.node._backup.layout import Branch
from dengine_sm.node._backup.ownership import Note, write_note
from dengine_sm.node._backup.protocols import BackupClock, Gate, ShippedNode
from dengine_sm.node._backup.ranges import KnownRanges
from dengine_sm.node._backup.reader import last_settings
from dengine_sm.node._backup.retries import BRIEF_S, RetryingTarget
from dengine_sm.node._backup.takeover import handover_s, saving_s
from dengine_sm.node._backup.writer import BranchWriter, OtherWriterError, Source
from dengine_sm.snapshots import PublishedSnapshot

RETRY_S = 0.8
"""The longest pause before a failed upload of the log is tried again."""
SILENT_S = 10.0
"""A request to the target that takes longer than this counts as an outage."""
_TASKS_SHARE = 0.2
"""A node that takes a backup over waits `handover_s` for the old node's last commits. The old node
gives its running tasks this fraction of that time to finish.
"""
_ANSWERS_SHARE = 0.2
"""The fraction of the same time for which the old node waits for a custom machine's last answers.
"""
_APPEND_POLL_S = 0.002

logger = logging.getLogger("dengine_sm.backup")


class Abandoned(BaseException):
    """Is raised to end the backup's thread, until the node is started again.

    It does not derive from `Exception`, so that no retry loop catches it.
    """


class Rounds:
    """Uploads the new log entries to the backup in periodic rounds, and tracks the progress.

    The node's event loop creates it and reads its attributes; only the backup's thread calls `run`.

    Args:
        node: the node that is backed up.
        note: what the node's data directory remembers about its backup.
        target: returns the target, which may have to be opened.
        clock: tells the time.
        interval_s: the time between two rounds. The lag is at most this time, plus the duration of
            a round.
    """

    def __init__(
        self,
        node: ShippedNode,
        note: Note,
        target: Callable[[], BackupTarget],
        clock: BackupClock,
        interval_s: float,
    ) -> None:
        self._node = node
        self.note = note
        self._open = target
        self._clock = clock
        self._interval_s = interval_s
        self.patience_s = BRIEF_S
        """For how long a request is repeated before it counts as an outage."""

        self._loop = asyncio.get_running_loop()
        self._pid = os.getpid()

        self.format = ""
        """The format of the state machine, which the shipper sets before the first round."""
        self.writer: BranchWriter | None = None
        """The writer of the branch. It is None after a failure, so that the next round asks the
        target again where the branch ends.
        """
        self._branch: Branch | None = None
        self.known = KnownRanges()

        self.shipped = self.reached = 0
        """`reached` is the last log index that is known to be uploaded. `shipped` is the last log
        index that is confirmed to be restorable, which the node's status reports. It may be lower,
        for example until the branch's first snapshot is uploaded.
        """

        self.refusal = ""
        """Why the directory may not write the backup; no retry changes that."""
        self._has_handed_over = False
        """Whether the successor has got every commit of this node, as far as this node can tell."""
        self._errors: dict[str, str] = {}
        """The present errors by subject. The subject "log" is the upload of the log, "upkeep" is
        the work between rounds, and "loss" is an object that has vanished from the backup.
        """

        self.is_stopping = False
        """Whether the node accepts no more commands, and stops."""
        self.caught_up_s = note.behind_since_ms / 1000 or clock.wall()
        self.due_s = -math.inf
        """When the next upload of the log is due, on the backup's clock."""
        self._busy_since_s = math.inf

        self.first_round: asyncio.Future[None] = self._loop.create_future()
        """Is done when the first round has ended, whether it succeeded or failed."""
        self.abandoned = threading.Event()
        """Is set when the node has stopped waiting for the backup's thread, which then has to end.
        """

    @property
    def is_abandoned(self) -> bool:
        """Whether the node has stopped waiting for the backup's thread."""
        return self.abandoned.is_set()

    @cached_property
    def target(self) -> RetryingTarget:
        """The backup target with retries, which is opened at the first access."""
        return RetryingTarget(self._open(), self._clock, lambda: self.patience_s, self.pause)

    def pause(self, seconds: float) -> None:
        """Sleep in the backup's thread; raise `Abandoned` if the node stops waiting for it."""
        self._clock.sleep(seconds, self.abandoned)
        self.require_wanted()

    @property
    def is_silent(self) -> bool:
        """Whether the target has left a request unanswered for too long."""
        return self._clock.now() > self._busy_since_s + SILENT_S

    @property
    def error(self) -> str | None:
        """Why the backup makes no progress; None if nothing is wrong."""
        silence = f"{self.note.target} does not answer" if self.is_silent else None
        return self.refusal or next(iter(self._errors.copy().values()), silence)

    @property
    def is_failing(self) -> bool:
        """Whether requests to the target fail or hang; a vanished object alone does not count."""
        return self.is_silent or self.has_failed("log") or self.has_failed("upkeep")

    def has_failed(self, subject: str) -> bool:
        """Tell whether the last `report` on `subject` ("log", "upkeep" or "loss") was an error."""
        return subject in self._errors

    def waiting(self, index: int) -> int:
        """Count the local log's entries after `index`, to tell whether an upload is needed.

        The result is 0 if all of them are heartbeats, which record the time and have no command.
        """
        last = self._node.log.last_log_id.index
        heartbeats = self._node.heartbeats
        return 0 if index + 1 in heartbeats and last in heartbeats else max(0, last - index)

    def run(self, now: float, is_urgent: bool = False, is_check: bool = False) -> BranchWriter:
        """Run one round: upload the new log entries if that is due, and return the writer.

        Args:
            now: the present time of the backup's clock.
            is_urgent: whether to upload at once, even if the new entries have no commands, and to
                write a backup mark.
            is_check: whether the caller checks the backup's objects next. Even an idle node then
                confirms that the branch is its own, and a backup mark is written if there are new
                commands.

        Raises:
            Abandoned: the backup belongs to another directory, or the node has stopped.
        """
        is_due = is_urgent or now >= self.due_s
        if is_due:
            self.due_s = now + self._interval_s
        return self._attempt(partial(self._ship, is_due, is_urgent, is_check))

    def fence(self, index: int) -> None:
        """Check that no other node writes the backup, before log ranges up to `index` are deleted.

        This also replaces the backup mark if that is below `index`. A second writer of the branch,
        such as a clone of this node, then misses the old backup mark and so notices the change.
        """
        self._attempt(partial(self._ship, False, False, True, index))

    def _attempt(self, ship: Callable[[], BranchWriter]) -> BranchWriter:
        try:
            with self.requesting():
                try:
                    writer = ship()
                except (ObjectExistsError, ObjectMissingError):
                    # Either a request that seemed to fail has taken effect, or there is another
                    # writer, or objects were lost. A new writer asks the target, and finds out.
                    self.writer = None
                    writer = ship()
        except OtherWriterError as exc:
            self.give_up(exc)
        except Exception as exc:
            self.writer = None
            self.due_s = min(self.due_s, self._clock.now() + RETRY_S)
            self.report("log", exc)
            raise
        finally:
            if not (self.first_round.done() or self.is_abandoned):
                self._loop.call_soon_threadsafe(self._end_first_round)

        self.report("log", None)
        return writer

    def give_up(self, error: OtherWriterError) -> NoReturn:
        """Record that the backup belongs to another directory, and raise `Abandoned`."""
        logger.log(logging.INFO if self._has_handed_over else logging.ERROR, "%s", error)
        self.refusal = str(error)
        with suppress(StorageError):
            self._remember(refusal=self.refusal)
        raise Abandoned from None

    def _end_first_round(self) -> None:
        if not self.first_round.done():
            self.first_round.set_result(None)

    def _ship(self, is_due: bool, is_urgent: bool, is_check: bool, mark: int = 0) -> BranchWriter:
        """Make one attempt at a round; see `run` for the flags, and `fence` for `mark`."""
        self._progress()
        began_s = self._clock.wall()
        is_new = self.writer is None
        writer = self.writer or self._reopen()

        has_new_commands = bool(self.waiting(writer.end))
        gate = self._node.gate
        must_upload = is_new or is_urgent or (is_due if has_new_commands else is_check)
        has_work = must_upload or is_check

        if has_work:
            writer.require_own()
            if must_upload:
                self._copy_log(writer)
            self._update_marks(writer, mark, is_urgent=is_urgent, is_check=is_check)
            if self.is_stopping and is_urgent and gate:
                self._close(writer, gate)

        if has_work or (is_due and gate):
            self._confirm(writer)

        is_caught_up = must_upload or not has_new_commands
        self._record_success(writer, began_s, had_work=has_work, is_caught_up=is_caught_up)
        return writer

    def _update_marks(
        self, writer: BranchWriter, mark: int, *, is_urgent: bool, is_check: bool
    ) -> None:
        """Write a backup mark if the round needs one; an urgent round or a check drops older ones.

        If `mark` is not 0, a check needs a new backup mark only if the present one is below `mark`.
        Otherwise it needs one if commands follow the present one.
        """
        is_plain_check = is_check and not mark
        if is_urgent or writer.marked < mark or (is_plain_check and self.waiting(writer.marked)):
            writer.mark()

        if is_urgent or is_check:
            writer.drop_old_marks()

    def _record_success(
        self, writer: BranchWriter, began_s: float, *, had_work: bool, is_caught_up: bool
    ) -> None:
        """Record how far a round has brought the backup, unless the branch cannot be restored.

        Args:
            writer: the writer of the branch.
            began_s: the wall-clock time at which the round began.
            had_work: whether the round was an upload or a check, and so has confirmed `writer.end`.
            is_caught_up: whether the round has uploaded the log, or has found no new commands.
        """
        if not writer.is_restorable or self.has_failed("loss"):
            return

        if had_work:
            self.shipped = writer.end
        if is_caught_up:
            self.caught_up_s = began_s
        if not self._errors:
            self._remember(behind_since_ms=0)

    def _copy_log(self, writer: BranchWriter, *, is_last: bool = False) -> None:
        takes_all = is_last or self.is_stopping or is_built_in(self.format)
        for end in writer.ship(self.known, None if takes_all else self._node.applied_index):
            self.reached = end
            self._progress()

    def _confirm(self, writer: BranchWriter) -> None:
        """Raise `OtherWriterError` if another directory has opened a newer branch.

        A node with `auto_restore` first hands the backup over to that directory.
        """
        try:
            writer.confirm()
        except OtherWriterError:
            if gate := self._node.gate:
                self._hand_over(writer, gate)
            raise

    def _hand_over(self, writer: BranchWriter, gate: Gate) -> None:
        if not gate.is_closed:
            # Running tasks get time to finish, because the successor repeats each task whose
            # outcome is not in the log.
            grace_s = _TASKS_SHARE * handover_s(self._interval_s)
            wait([asyncio.run_coroutine_threadsafe(gate.end_jobs(grace_s), self._loop)], grace_s)

        self._close(writer, gate)
        if writer.is_closed:
            text = (
                "%s: has all commits up to log index %d for the next instance. If that one has "
                "restored an earlier log index, it has not waited, and the rest is lost"
            )
            logger.warning(text, self.note.target, writer.end)
            with suppress(StorageError):
                successor = writer.successor()
                self._has_handed_over = successor is None or successor.fork == writer.end

    def _close(self, writer: BranchWriter, gate: Gate) -> None:
        """Make the node refuse further commands, and upload the rest of its log.

        If the branch can be restored, it is then marked as closed, so that a node that takes the
        backup over can stop waiting.
        """
        gate.is_closed = True
        while gate.appends:  # these commands will be acknowledged, so the backup needs them
            self.pause(_APPEND_POLL_S)
        if not writer.is_closed:
            self._wait_for_answers()
            self._copy_log(writer, is_last=True)
            if writer.is_restorable:  # otherwise a successor restores an earlier branch
                # A stopping node takes no further snapshot. It has either taken one by now, or has
                # left that to the next primary worker. So it can only offer a stored snapshot.
                can_offer = not self.is_stopping or self._stored_snapshot(writer.end) is not None
                writer.close(offers_snapshot=self.hands_over_state and can_offer)

    def _wait_for_answers(self) -> None:
        """Give a custom machine a moment to answer the last entries, before they are uploaded.

        A longer wait could lose these commits. If the machine is slower, they are uploaded without
        their checksums, and the last snapshot keeps the successor from replaying them.
        """
        if self.is_stopping or not self.hands_over_state:
            return

        last = self._node.log.last_log_id.index
        deadline_s = self._clock.now() + _ANSWERS_SHARE * handover_s(self._interval_s)
        while self._node.applied_index < last and self._clock.now() < deadline_s:
            self.pause(_APPEND_POLL_S)

    @property
    def hands_over_state(self) -> bool:
        """Whether this node leaves a snapshot for the instance that takes the backup over.

        A custom machine needs that snapshot, since the successor's code may give replayed commands
        other results.
        """
        return self._node.gate is not None and not is_built_in(self.format)

    def _stored_snapshot(self, index: int) -> PublishedSnapshot | None:
        newest = self._node.newest_snapshot
        return newest if newest and newest.metadata.last_included.index == index else None

    def last_snapshot(self, index: int) -> PublishedSnapshot:
        """Return a snapshot of the node's final state, for the node that takes the backup over.

        The node has stopped accepting commands, and `index` is its last log index. A snapshot is
        taken unless one exists. This raises `TimeoutError` if that takes longer than the other node
        waits.
        """
        return self._stored_snapshot(index) or asyncio.run_coroutine_threadsafe(
            self._node.take_last_snapshot(), self._loop
        ).result(saving_s(self._interval_s))

    def _reopen(self) -> BranchWriter:
        if self.note.may_take_over:  # this comes before any expiry by this node
            self._node.inherit_settings(last_settings(self.target))

        log_dir = self._node.data_dir / "log"
        last = self._node.log.last_log_id.index
        source = Source(log_dir, self.note, self.format, last, self._new_start, self._node.settings)
        if self._node.gate:
            source = attrs.evolve(source, interval_s=self._interval_s)
        if not is_built_in(self.format):
            source = attrs.evolve(source, answer_notes=self._node.answer_notes)

        now_ms = int(self._clock.wall() * 1000)
        writer = self.writer = BranchWriter.open(self.target, source, self._branch, now_ms)
        self._branch = writer.branch
        self.reached = writer.end
        self.shipped = min(self.shipped, writer.end) if writer.is_restorable else 0
        self._remember(has_branch=True, may_take_over=False, backup_id="", parent=0, fork=0, end=())
        return writer

    def _new_start(self) -> LogId:
        """Return the id of the log entry after which a new branch of the backup begins.

        That is `LogId.ZERO` if nothing was purged from the log, and the data directory is new or
        its log has no commands. Otherwise this takes a snapshot, and returns the id of its last
        entry.
        """
        if self._node.log.first_index == 1 and (self._node.is_new or not self.waiting(0)):
            return LogId.ZERO
        self._busy_since_s = math.inf
        last = self.take_snapshot().result().metadata.last_included
        self._progress()
        return last

    def take_snapshot(self) -> Future[PublishedSnapshot]:
        """Ask the node, in its event loop, to take a snapshot; return a future of that snapshot."""
        return asyncio.run_coroutine_threadsafe(self._node.take_snapshot(), self._loop)

    @contextmanager
    def requesting(self) -> Iterator[None]:
        """Treat the block as a request to the target, which counts as an outage if it hangs."""
        self._progress()
        try:
            yield
        finally:
            self._busy_since_s = math.inf

    def _progress(self) -> None:
        """Note that a request to the target begins, so that `is_silent` counts from now."""
        self.require_wanted()
        self._busy_since_s = self._clock.now()

    def require_wanted(self) -> None:
        """Raise `Abandoned` if the node has stopped waiting for this thread."""
        stay_in(self._pid)
        if self.is_abandoned:
            raise Abandoned

    def report(self, subject: str, error: Exception | None) -> None:
        """Record an error, or with None a success, for a subject such as the upload of the log.

        The beginning and the end of an outage are each logged once.
        """
        had_failed = bool(self._errors)
        name = self.note.target
        if error is None:
            self._errors.pop(subject, None)
        else:
            self._errors[subject] = str(error) or repr(error)

        if self.is_abandoned or had_failed == bool(self._errors):
            return

        if error is None:
            logger.warning("the backup to %s works again", name)
        else:
            trace = None if isinstance(error, DEngineError) else error
            text = "the backup to %s is failing; commits go on, and the log is kept: %s"
            logger.error(text, name, error, exc_info=trace)
            # The start of the lag is stored, so that the next primary worker reports the whole lag.
            with suppress(StorageError):
                self._remember(behind_since_ms=int(self.caught_up_s * 1000))

    def _remember(self, **changes: Any) -> None:
        note = attrs.evolve(self.note, **changes)
        # Once this thread is abandoned, another node may have locked the directory.
        if note != self.note and not self.is_abandoned:
            write_note(self._node.data_dir, note)
            self.note = note

"""Ships the log in rounds, and records how far the backup has come."""

from __future__ import annotations

import asyncio
import logging
import math
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import attrs

from dengine_sm._backup.ownership import Note, write_note
from dengine_sm._backup.protocols import BackupClock, ShippedNode
from dengine_sm._backup.writer import BranchWriter, OtherWriterError
from dengine_sm._base.greenlets import stay_in
from dengine_sm.backup import BackupTarget, ObjectExistsError
from dengine_sm.contract import LogId
from dengine_sm.errors import DEngineError, StorageError

INTERVAL_S = 0.8
"""The lag is at most this time between two rounds, plus the duration of a round."""
IDLE_S = 61.0
"""The time between two requests of an idle node."""
SILENT_S = 10.0
"""A request that takes longer counts as an outage."""

logger = logging.getLogger("dengine_sm.backup")


class Abandoned(BaseException):
    """Ends the shipping for this run of the node, through all retries."""


class Rounds:
    """Is created on the node's event loop, which reads its attributes; one thread calls `run`.

    Args:
        node: is backed up.
        note: of its data directory.
        target: returns the target, which may have to be opened.
        clock: tells the time.
    """

    def __init__(
        self, node: ShippedNode, note: Note, target: Callable[[], BackupTarget], clock: BackupClock
    ) -> None:
        self._node, self.note, self._target, self._clock = node, note, target, clock
        self._loop, self._pid = asyncio.get_running_loop(), os.getpid()
        self.format = ""
        """Of the state machine; set before the first round."""
        self.writer: BranchWriter | None = None
        """None after a failure, so that the next round finds its place in the target again."""
        self.shipped = self._confirmed = self.reached = 0
        """What is reported, the branch's end when it was last confirmed, and its known end."""
        self.refusal = ""
        """Why the directory may not write the backup; no retry changes that."""
        self._errors: dict[str, str] = {}
        """Why the "log" or a "snapshot" is not shipped."""
        self.caught_up_s = note.behind_since_ms / 1000 or clock.wall()
        self.due_s = self._idle_due_s = -math.inf
        """When the next round is due, and the next request of an idle node."""
        self._busy_since_s = math.inf
        self.first_round: asyncio.Future[None] = self._loop.create_future()
        """Is done when a round has ended, in whatever way."""
        self.is_abandoned = False
        """Whether the node has stopped waiting for the thread."""

    @property
    def is_silent(self) -> bool:
        """Whether the target has left a request unanswered for too long."""
        return self._clock.now() > self._busy_since_s + SILENT_S

    @property
    def error(self) -> str | None:
        """Why the backup makes no progress."""
        silence = f"{self.note.target} does not answer" if self.is_silent else None
        return self.refusal or next(iter(self._errors.copy().values()), silence)

    def has_failed(self, subject: str) -> bool:
        """Tell whether the last `report` on a subject was an error."""
        return subject in self._errors

    def waiting(self, index: int) -> int:
        """Count the entries after an index; none if an idle node has only noted the time."""
        last, heartbeats = self._node.log.last_log_id.index, self._node.heartbeats
        return 0 if index + 1 in heartbeats and last in heartbeats else max(0, last - index)

    def run(self, now: float, is_urgent: bool) -> BranchWriter:
        """Ship what the log has, and report the outcome; if it is urgent, also heartbeats.

        Raises:
            Abandoned: the backup belongs to another directory, or the node has stopped.
        """
        self.due_s = now + INTERVAL_S
        try:
            with self.requesting():
                try:
                    writer = self._ship(now, is_urgent)
                except ObjectExistsError:  # by a request that seemed to fail, or another writer
                    self.writer = None
                    writer = self._ship(now, is_urgent)
        except OtherWriterError as exc:
            logger.error("%s", exc)
            self.refusal = str(exc)
            with suppress(StorageError):
                self._remember(refusal=self.refusal)
            raise Abandoned from None
        except Exception as exc:
            self.writer = None
            self.report("log", exc)
            raise
        finally:
            if not (self.first_round.done() or self.is_abandoned):
                self._loop.call_soon_threadsafe(self._end_first_round)
        self.report("log", None)
        return writer

    def _end_first_round(self) -> None:
        if not self.first_round.done():
            self.first_round.set_result(None)

    def _ship(self, now: float, is_urgent: bool) -> BranchWriter:
        self._progress()
        began_s, is_idle_due = self._clock.wall(), now >= self._idle_due_s
        log = self._node.log
        if (writer := self.writer) is None:
            last, files = log.last_log_id.index, self._node.data_dir / "log"
            writer = self.writer = BranchWriter.open(
                self._target(), files, self.note, self.format, last, self._new_start
            )
            self.reached, is_urgent = writer.end, True
            self._remember(
                has_branch=True, may_take_over=False, backup_id="", parent=0, fork=0, end=()
            )
        is_urgent = is_urgent or bool(self.waiting(writer.end))
        # An idle node alternates between its two requests: it ships heartbeats, or it confirms.
        ships_idly = is_idle_due and self._confirmed == writer.end < log.last_log_id.index
        if is_urgent:
            writer.require_own()
        if is_urgent or ships_idly:
            for end in writer.ship():
                self.reached = end
                self._progress()
        if is_urgent:
            writer.mark_end()
        if is_urgent or (is_idle_due and not ships_idly):
            writer.confirm()
            self._confirmed = writer.end
            self.shipped = writer.end if writer.is_restorable else self.shipped
        if is_urgent or is_idle_due:
            self._idle_due_s = self._clock.now() + IDLE_S
        if writer.is_restorable:
            self.caught_up_s = began_s
            if not self._errors:
                self._remember(behind_since_ms=0)
        return writer

    def _new_start(self) -> LogId:
        if self._node.log.first_index == 1 and (self._node.is_new or not self.waiting(0)):
            return LogId.ZERO
        self._busy_since_s = math.inf
        taking = asyncio.run_coroutine_threadsafe(self._node.take_snapshot(), self._loop)
        last = taking.result().metadata.last_included
        self._progress()
        return last

    @contextmanager
    def requesting(self) -> Iterator[None]:
        """Count the time in the block towards `is_silent`."""
        self._progress()
        try:
            yield
        finally:
            self._busy_since_s = math.inf

    def _progress(self) -> None:
        """Note that a request begins, unless the node has stopped waiting for this thread."""
        stay_in(self._pid)
        if self.is_abandoned:
            raise Abandoned
        self._busy_since_s = self._clock.now()

    def report(self, subject: str, error: Exception | None) -> None:
        """Log the beginning and the end of an outage, once each."""
        had_failed, name = bool(self._errors), self.note.target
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
            with suppress(StorageError):  # so that the next host reports the whole lag
                self._remember(behind_since_ms=int(self.caught_up_s * 1000))

    def _remember(self, **changes: Any) -> None:
        note = attrs.evolve(self.note, **changes)
        if note != self.note and not self.is_abandoned:  # another node may have the lock by then
            write_note(self._node.data_dir, note)
            self.note = note

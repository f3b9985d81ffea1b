"""Runs the timers that are due, before the commands of a batch."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from decimal import localcontext
from typing import TYPE_CHECKING

from dengine_sm._base.codec import decode_prefix
from dengine_sm.application._containers.layout import FAILED_TIMERS, NEXT_DUE
from dengine_sm.application._model import failed_timers, periodic, spans
from dengine_sm.application._model.timers import ArgumentReader, Backlog, Scheduled
from dengine_sm.application._runtime.call_metrics import CallMetrics
from dengine_sm.application._runtime.failure_log import FailureLog
from dengine_sm.application._types.values import NewerDataError, NotInForceError
from dengine_sm.application.failures import CommandFailed, DeployPending

if TYPE_CHECKING:
    from dengine_sm.application._runtime.executor import Evaluation

_NEEDS_OTHER_CODE = NotInForceError, DeployPending, NewerDataError
_RETRY_MS, _LONGEST_RETRY_MS = 1000, 60_000
_QUARANTINED = (
    "timer %d is quarantined, because older code has scheduled %s: %s. It runs again when a node "
    "starts with that command edited; or use 'dengine-sm timers retry' or 'cancel'"
)

logger = logging.getLogger("dengine_sm.application")


class SharedBacklog(Backlog):
    """A backlog without the timers at which an earlier request has stopped waiting."""

    passed: set[int]
    chain_end = 0
    """`Timers.count` at the end of the last batch, if a timer has scheduled another for now."""

    def __contains__(self, number: int) -> bool:
        return number not in self.passed and super().__contains__(number)


class DueTimers:
    """Runs the timers of an evaluation, and postpones those that this code cannot run."""

    def __init__(self, evaluation: Evaluation) -> None:
        self._evaluation = evaluation
        self.note: Callable[[int], None] = lambda number: None
        """Gets the number of a timer before it runs, and 0 after."""
        self.is_measured = False
        """Only a node times its timers: the kit's replay watches for reads of the clock."""
        self.may_run = True
        self.backlog: SharedBacklog | None = None
        """Set if the batch has ended while a request waits for these timers."""
        self.resumed: SharedBacklog | None = None
        """For the next batch: the `backlog` of the one before, if that was committed."""
        self.passed: set[int] = set()
        """The due timers that continue a chain beyond its limit; the batch's requests pass them.

        Otherwise each request would add the same wait to all requests after it.
        """
        self.passed_before: set[int] = set()
        """For the next batch: `passed` of the batches that its requests have waited for."""
        self.readers: dict[bytes, ArgumentReader | None] = {}
        """By signature, for the present schema."""
        self.without_due: bytes | None = None
        """The row `NEXT_DUE` as it was when no timer was due, at the present time."""
        self.postponed: set[bytes] = set()
        """The signatures of the timers that this batch could not run."""
        self.waiting: dict[int, tuple[str, int]] = {}
        """Their commands and new due times, by number. They count once the batch is committed."""
        self.failures: list[tuple[str, int, Exception]] = []
        """Command, number and error of the timers that have failed in this batch."""
        self.metrics: CallMetrics | None = None
        """The timers that this batch has run, if any. They count once the batch is committed."""
        self._warned: set[str] = set()
        self._log = FailureLog()

    def run_due(self, *seed: int, is_full: Callable[[], bool] = lambda: False) -> bool:
        """Run the timers that are due; return False if this node may not, or the batch is full."""
        evaluation = self._evaluation
        timers, times = evaluation.scope.timers, (evaluation.time_ms, evaluation.elapsed_ms)
        if timers.first_due(*times) is None:
            self.without_due = evaluation.rows.get(NEXT_DUE)
            return True
        if not self.may_run:
            return False
        backlog, has_run = self.resumed or SharedBacklog(timers), False
        backlog.passed = self.passed
        if backlog.chain_end:  # another node may have continued the chain since
            self.passed.update(self._due_after(backlog.chain_end))
        schedules = periodic.in_force(evaluation.rows)
        while (number := timers.first_due_in(backlog, *times)) is not None:
            if has_run and is_full():
                self.backlog, backlog.chain_end = backlog, backlog.chain_end and timers.count()
                return False
            timer, schedule, count = timers.pop(number), schedules.get(number), timers.count()
            if not (schedule and schedule.skips(timer, evaluation.time_ms)):
                self.note(number)
                try:
                    with localcontext(evaluation.decimal_context):
                        self.run(number, timer, (*seed, number))
                finally:
                    self.note(0)
            if schedule and number not in timers:  # otherwise it is quarantined or postponed
                periodic.set_next(timers, number, timer[2], schedule, evaluation.time_ms)
            backlog.note_run(number, timer, count, *times)
            for new in self._due_after(count):
                backlog.chain_end = new
                if new not in backlog:
                    self.passed.add(new)
            has_run = True
        return True

    def _due_after(self, count: int) -> list[int]:
        """Return the due timers that were scheduled since `Timers.count` had a value."""
        evaluation = self._evaluation
        timers, times = evaluation.scope.timers, (evaluation.elapsed_ms, evaluation.time_ms)
        numbers = range(count + 1, timers.count() + 1)
        return [new for new in numbers if (one := timers.get(new)) and one[1] <= times[one[0]]]

    def run(self, number: int, timer: Scheduled, seed: tuple[int, ...]) -> None:
        """Run a timer that was deleted; if its command crashes, it is kept for operators."""
        evaluation = self._evaluation
        _, name, values, signature = decode_prefix(timer[2])
        cls, timers = evaluation.scope.binding.cls, evaluation.scope.timers
        if signature not in self.readers:
            self.readers[signature] = ArgumentReader.of(cls, timers.signatures[signature], [])
        reader, operation = self.readers[signature], cls.operations.get(name)
        if reader is None or operation is None:
            self._postpone(number, timer, name, "this program lacks it, or has other parameters")
            return

        def check(error: BaseException) -> None:
            if isinstance(error, _NEEDS_OTHER_CODE):
                raise error
            evaluation.check_failure(error, operation)
            if isinstance(error, KeyboardInterrupt):  # it hung, or Ctrl-C happened to meet it
                timers[number] = timer
                self.park(number)

        def run() -> None:
            with spans.of_call(operation, "timer", {}):
                evaluation.run(operation, reader.decode(values), seed, None, timer[2])

        began_s = time.perf_counter() if self.is_measured else 0.0
        try:
            succeeded, answer = operation.attempt(check, run)
        except _NEEDS_OTHER_CODE as exc:
            binding = evaluation.scope.binding
            if isinstance(exc, NewerDataError) and not (binding.unknown or binding.lacks_fields):
                timers[number] = timer  # only its arguments are older, so no deploy would help
                self.park(number)
                logger.error(_QUARANTINED, number, name, exc)
            else:
                evaluation.needs_deploy |= not isinstance(exc, NewerDataError)
                self._postpone(number, timer, name, exc)
            return
        if self.is_measured:
            self.metrics = self.metrics or CallMetrics()
            self.metrics.add_answer("timer", name, (succeeded, answer), began_s)
        if number in timers or evaluation.rows.is_replaying:
            return
        if not succeeded:
            self.failures.append((name, number, error := operation.error_in(answer)))
            if isinstance(error, CommandFailed):
                failed_timers.record(evaluation.rows, number, timer[2], error, evaluation.time_ms)
                return
        if evaluation.rows.get(FAILED_TIMERS):
            failed_timers.dismiss(evaluation.rows, number)

    def log_failures(self) -> None:
        """Log the failures of a batch once it is committed; until then it may be run again."""
        failures, self.failures = self.failures, []
        for name, number, error in failures:
            if isinstance(error, CommandFailed):
                text = "the scheduled command %s failed, timer %d: %s"
                self._log.add(error.__cause__ or error, text, name, number, error)
            else:
                text = "the scheduled command %s was rejected, timer %d: %s: %s"
                self._log.add(
                    error, text, name, number, type(error).__name__, error, is_crash=False
                )

    def _postpone(self, number: int, timer: Scheduled, name: str, reason: object) -> None:
        self.postponed.add(decode_prefix(timer[2])[3])
        if name not in self._warned:
            self._warned.add(name)
            logger.warning("the scheduled command %s waits for a deploy: %s", name, reason)
        timers = self._evaluation.scope.timers
        pause_ms = min(_RETRY_MS + 5 * len(timers), _LONGEST_RETRY_MS)  # many may be waiting
        due_ms = self._evaluation.elapsed_ms + pause_ms
        timers[number], self.waiting[number] = (0, due_ms, timer[2]), (name, due_ms)

    def park(self, number: int) -> None:
        """Keep a timer from running until its command is edited."""
        scope = self._evaluation.scope
        scope.timers.park(number, scope.binding.cls)

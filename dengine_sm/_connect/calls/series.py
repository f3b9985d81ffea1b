"""Keeps the commands of one `execute_many` in order while the queue sends and repeats them.

A series has one place in the queue of commands, and is queued again only when its attempt has
ended. Each attempt sends the first commands that have no outcome yet, and the node runs them up to
the first failure. So a command can run only after all earlier commands, however often it is sent.
"""

from __future__ import annotations

import time
from collections import deque
from typing import ClassVar, Generic, Protocol, TypeAlias, TypeVar

from dengine_sm._adapters.rejected import is_not_deployed
from dengine_sm._base.concurrency.waiters import Waiter
from dengine_sm._connect.calls.errors import failure
from dengine_sm._connect.calls.pace import Measured, Pace
from dengine_sm.contract import ApplyResult
from dengine_sm.errors import ResultLostError
from dengine_sm.node._session import awaits_deploy

Ending: TypeAlias = ApplyResult | Exception


class _Call(Protocol):
    """What a series needs of a `Call`, which itself refers to its series."""

    command: bytes
    may_have_run: bool
    sending: set[object] | None
    is_typed: ClassVar[bool]


C = TypeVar("C", bound=_Call)


class Series(Generic[C]):
    """The calls of one `execute_many` that the caller has added and not yet collected.

    The caller's thread appends to `waiting` under the queue's lock, and takes from `ended`.
    """

    def __init__(self, timeout_s: float) -> None:
        self.waiting: deque[C] = deque()
        """The calls for the next attempts. The first of them holds the place in the queue."""
        self.ended: deque[tuple[C, Ending]] = deque()
        self.waiter: Waiter | None = None
        """The caller's waiter, which is woken when calls have ended or the series has stopped."""

        self.is_under_way = False
        """Whether the series has a place in the queue, is being sent, or pauses before a retry."""
        self.is_stopped = False
        """Whether the series sends no more commands.

        That is so once a command has ended without the machine's answer, the caller has stopped
        waiting, or the connection is closing.
        """
        self.stopped_by: C | None = None
        """The first call whose refusal by the node has stopped the series."""
        self.progress_s = 0.0
        """When a call last ended, or was added while no other was under way.

        The time limit of all calls of the series counts from this time.
        """

        self.size = 1
        """The size limit of the next attempt. It starts small, as the commands may be slow."""
        self._repeated: list[tuple[C, Ending]] = []
        """The calls of the present attempt that have to be sent again, with their outcomes."""
        self._sent = self._unanswered = 0
        self._has_progressed = False
        self._taken_s = 0.0
        self._answer_bytes = 0
        self._pace = Pace(timeout_s)

    def take(self, room: int, room_bytes: int) -> list[C]:
        """Remove and return the calls of the next attempt: the first, and as many more as fit."""
        waiting = self.waiting
        room = min(room, self.size)

        first = waiting.popleft()
        calls = [first]
        while waiting and len(calls) < room and waiting[0].may_have_run == first.may_have_run:
            room_bytes -= len(waiting[0].command)
            if room_bytes < 0:
                break
            calls.append(waiting.popleft())

        self._sent = self._unanswered = len(calls)
        self._taken_s = time.monotonic()
        self._answer_bytes = 0
        return calls

    def note(self, call: C, outcome: Ending, final: Ending | None) -> None:
        """Record how an attempt has ended for one call, and stop the series if that is needed.

        `outcome` is the result or error of the attempt. `final` is what the caller gets, or None if
        the queue has decided to repeat the call.
        """
        self._unanswered -= 1
        if (repeated := self._repeated) and call.may_have_run:
            # Earlier calls await a retry, but this later call may have run, so a retry would break
            # the order. The exception is one failure that has left them all in doubt: those calls
            # are repeated together.
            is_same_failure = final is None and repeated[-1][0].may_have_run
            if not is_same_failure:
                self._end_overtaken()

        if final is None:
            repeated.append((call, outcome))
            return

        if isinstance(final, ApplyResult):
            self._answer_bytes += len(final.value or b"")

            # The series stops if the command's code is not deployed. Each further command would
            # wait for the deploy just as long, or be refused too.
            is_rejected = call.is_typed and not final.succeeded
            if is_rejected and (awaits_deploy(final) or is_not_deployed(final.value)):
                self.is_stopped = True
                self.stopped_by = self.stopped_by or call
        elif not isinstance(final, ResultLostError | TypeError):
            self.is_stopped = True

        # The call is removed from its task's unfinished calls here, and not when the caller
        # collects it, because the caller may be stuck in reading its input.
        if call.sending:
            call.sending.discard(call)

        # This comes after `stopped_by` is set, because the caller's thread reads that attribute as
        # soon as it finds the call in `ended`.
        self.ended.append((call, final))
        self._has_progressed = True

    def _end_overtaken(self) -> None:
        """End the calls that were to be repeated, because a later call may have run already."""
        for call, outcome in self._repeated:
            if not (call.is_typed and isinstance(outcome, ApplyResult) and awaits_deploy(outcome)):
                cause = "its session was closed" if isinstance(outcome, ApplyResult) else outcome
                text = f"{cause}; a retry would have put the command behind a later one"
                outcome = failure(text, "ABORTED", is_known=not call.may_have_run)
                self.is_stopped = True
            if call.sending:
                call.sending.discard(call)
            self.ended.append((call, outcome))
        self._repeated.clear()
        self._has_progressed = True

    def note_progress(self) -> bool:
        """Tell whether calls have ended since the last check, or the series has stopped.

        If calls have ended, the time limit begins again.
        """
        has_progressed, self._has_progressed = self._has_progressed, False
        if has_progressed:
            self.progress_s = time.monotonic()
        return has_progressed or self.is_stopped

    @property
    def is_being_sent(self) -> bool:
        """Whether the present attempt has calls without an outcome."""
        return self._unanswered > 0

    def end_attempt(self) -> bool:
        """Prepare the next attempt; return whether it is a retry, which has to pause first."""
        repeated, self._repeated = self._repeated, []
        self.waiting.extendleft(call for call, _ in reversed(repeated))
        self.is_under_way = bool(self.waiting) and not self.is_stopped

        if repeated:
            self.size = 1
            return True

        took_s = time.monotonic() - self._taken_s
        self.size = self._pace.next_size(Measured(self._sent, took_s, self._answer_bytes))
        return False

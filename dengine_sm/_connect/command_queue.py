"""The commands of one connection to a custom state machine, and the rules for repeating them.

Callers append to one queue, and one coroutine sends all that waits as a batch. A command that may
have run is repeated only in its session, so that it commits once (Ongaro's dissertation §6.3). The
node remembers one result for each session, so each command of a batch has a session of its own.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context
from itertools import islice
from typing import cast

from dengine_sm._base.call_errors import as_wrong_call, lasting_like
from dengine_sm._base.loop_guard import cancel_all
from dengine_sm._base.retries import Backoff
from dengine_sm._connect.custom_socket import Outcomes
from dengine_sm._connect.host import Hosting
from dengine_sm._connect.router import FIRST_PAUSE_S, LONGEST_PAUSE_S, TEMPORARY, failure
from dengine_sm._connect.waiters import Waiter, tell
from dengine_sm.contract import ApplyResult
from dengine_sm.errors import ClientError, ProposalOutcomeUnknown
from dengine_sm.log._envelopes import Envelope
from dengine_sm.log.contract import MAX_BATCH_COMMANDS
from dengine_sm.node._commands.session_table import RESULT_LOST, Refusal
from dengine_sm.node._session import result_lost

_MAX_BATCH_BYTES = 1 << 20
_GATHER_S = 0.002
"""After a batch of several calls, the next one waits so long for their callers to return."""


class Call:
    """A command on its way. It has a `session`, which is an id and a sequence number, or none."""

    __slots__ = (
        "began_s",
        "command",
        "failures",
        "is_abandoned",
        "may_have_run",
        "session",
        "waiter",
    )

    def __init__(self, command: bytes, waiter: Waiter) -> None:
        self.command, self.waiter, self.began_s = command, waiter, time.monotonic()
        self.session: tuple[int, int] | None = None
        self.may_have_run = self.is_abandoned = False
        self.failures = 0

    def envelope(self) -> Envelope:
        """Return the command in its session."""
        assert self.session is not None
        return Envelope.of(*self.session, self.command)


class CommandQueue:
    """Any thread may add and abandon calls; `run` sends them, one batch at a time.

    Args:
        hosting: tells when a new host is there; None for servers.
        timeout_s: of each call.
    """

    def __init__(self, hosting: Hosting | None, timeout_s: float) -> None:
        self._hosting, self._timeout_s = hosting, timeout_s
        self._lock = threading.RLock()
        """Reentrant, because a signal handler may make a call."""
        self._waiting: dict[Call, None] = {}
        self._pausing: dict[asyncio.Task[None], list[Call]] = {}
        self._wake: Callable[[], object] | None = None
        """Wakes `run`; None while that is awake."""
        self._expected = 0
        """`run` sleeps until so many calls wait."""
        self._idle_sessions: list[tuple[int, int]] = []
        self.is_closing = False

    @property
    def is_idle(self) -> bool:
        """Whether no call waits or is being sent."""
        return self._wake is not None and not (self._expected or self._pausing)

    def add(self, call: Call) -> None:
        """Queue a call; its waiter gets a result or an error."""
        with self._lock:
            if self.is_closing:
                raise _closed(call)
            self._append([call])

    def _append(self, calls: list[Call]) -> None:
        # Waking comes first: after Ctrl-C between the two steps, the calls would never be sent.
        if self._wake is not None and len(self._waiting) + len(calls) >= self._expected:
            self._wake()
            self._wake = None
        for call in calls:
            self._waiting[call] = None

    def abandon(self, call: Call) -> None:
        """Send a call no more; `may_have_run` is final afterwards, unless it is True."""
        with self._lock:
            call.is_abandoned = True
            self._waiting.pop(call, None)

    async def run(self, send: Callable[[list[Call]], Awaitable[Outcomes]]) -> None:
        """Send the calls until cancelled, and then fail the rest.

        Args:
            send: makes one attempt, and calls `confirm` before it. It raises only before that.
        """
        loop, arrived, calls = asyncio.get_running_loop(), asyncio.Event(), list[Call]()

        def wake() -> None:
            loop.call_soon_threadsafe(arrived.set, context=Context())

        try:
            while True:
                if calls := self._take(wake):
                    # Otherwise busy callers form two groups, each of which waits for the other.
                    if (answered := await self._attempt(send, calls)) > 1:
                        await self._gather(answered, arrived, wake)
                else:
                    await arrived.wait()
                    arrived.clear()
        finally:
            with self._lock:
                self.is_closing = True
                calls += [*self._waiting, *(one for some in self._pausing.values() for one in some)]
            tell((call.waiter, _closed(call)) for call in calls)
            await cancel_all(self._pausing)

    async def _gather(self, count: int, arrived: asyncio.Event, wake: Callable[[], object]) -> None:
        """Wait briefly for so many more calls, unless a full batch waits."""
        with self._lock:
            if len(self._waiting) >= MAX_BATCH_COMMANDS:
                return
            self._wake, self._expected = wake, len(self._waiting) + count
        timer = asyncio.get_running_loop().call_later(_GATHER_S, arrived.set)
        await arrived.wait()
        timer.cancel()
        arrived.clear()
        with self._lock:
            self._wake, self._expected = None, 0

    def _take(self, wake: Callable[[], object]) -> list[Call]:
        """Remove the next batch. Either all or none of its calls may have run already."""
        calls, size_bytes = list[Call](), 0
        with self._lock:
            for call in [*islice(self._waiting, MAX_BATCH_COMMANDS)]:
                size_bytes += len(call.command)
                is_full = size_bytes > _MAX_BATCH_BYTES  # a large command is refused alone
                if calls and (is_full or call.may_have_run != calls[0].may_have_run):
                    break
                del self._waiting[call]
                calls.append(call)
            if not calls:
                self._wake = wake
        return calls

    def confirm(self, calls: list[Call]) -> None:
        """Note that calls are sent now; remove the abandoned ones from the list."""
        with self._lock:
            calls[:] = [call for call in calls if not call.is_abandoned]
            for call in calls:
                call.may_have_run = True

    async def _attempt(
        self, send: Callable[[list[Call]], Awaitable[Outcomes]], calls: list[Call]
    ) -> int:
        """Send a batch, and return how many of its calls have ended."""
        was_in_doubt = calls[0].may_have_run
        try:
            outcomes = await send(calls)
        except Exception as exc:
            outcomes = [exc] * len(calls)
        ended, repeated = [], []
        for call, outcome in zip(calls, outcomes, strict=True):
            if (final := self.conclude(call, outcome, was_in_doubt)) is not None:
                ended.append((call.waiter, final))
            elif not call.is_abandoned:
                repeated.append(call)
        tell(ended)
        if repeated:  # beside the queue, so that a command that the log refuses delays no other
            self._pausing[asyncio.create_task(self._repeat(repeated))] = repeated
        return len(ended)

    async def _repeat(self, calls: list[Call]) -> None:
        backoff = Backoff(FIRST_PAUSE_S, LONGEST_PAUSE_S)
        backoff.failures = max(call.failures for call in calls) - 1
        left_s = min(call.began_s for call in calls) + self._timeout_s - time.monotonic()
        await backoff.pause(left_s, self._hosting.changed if self._hosting else None)
        with self._lock:
            self._append([call for call in calls if not call.is_abandoned])
            del self._pausing[cast("asyncio.Task[None]", asyncio.current_task())]

    def conclude(
        self, call: Call, outcome: ApplyResult | Exception, was_in_doubt: bool = False
    ) -> ApplyResult | Exception | None:
        """Return what the caller gets after an attempt; None if the call has to be repeated."""
        if isinstance(outcome, Refusal):
            return self._refused(call, outcome, was_in_doubt)
        if isinstance(outcome, ApplyResult):
            self._release(call)
            return outcome
        if isinstance(outcome, ProposalOutcomeUnknown):
            unknown = ClientError(str(outcome), code="UNAVAILABLE", outcome_known=False)
            outcome = lasting_like(outcome, unknown)
        is_unknown = isinstance(outcome, ClientError) and not outcome.outcome_known
        call.may_have_run = was_in_doubt or is_unknown
        call.failures += 1
        if not call.may_have_run:
            self._release(call)
            if not isinstance(outcome, ClientError):  # the reason why the node cannot start
                return outcome
            if outcome.is_lasting or outcome.code not in TEMPORARY:
                return as_wrong_call(outcome)
            if self.is_closing:
                return _closed(call)
        elif call.session is None:
            return outcome
        elif isinstance(outcome, ClientError) and outcome.is_lasting:
            text = f"the command may or may not have run, and no node can tell: {outcome}"
            return ClientError(text, code=outcome.code, outcome_known=False, is_lasting=True)
        if time.monotonic() < call.began_s + self._timeout_s:
            return None
        is_known = not call.may_have_run
        code = (
            outcome.code if is_known and isinstance(outcome, ClientError) else "DEADLINE_EXCEEDED"
        )
        return failure(
            f"no result within {self._timeout_s:g} s: {outcome}", code, is_known=is_known
        )

    def _refused(self, call: Call, refusal: Refusal, was_in_doubt: bool) -> Exception | None:
        assert call.session is not None
        session_id = call.session[0]
        if refusal.value == RESULT_LOST:
            self._release(call)
            return result_lost(session_id)
        # The session has expired, and so have those that were idle for longer.
        self._idle_sessions.clear()
        if was_in_doubt:
            text = f"session {session_id} expired, or an upgrade has closed it"
            return failure(text, "DEADLINE_EXCEEDED", is_known=False)
        call.session, call.may_have_run, call.failures = None, False, 1
        return None

    def lend_session(self, call: Call) -> bool:
        """Give a call an idle session, unless it has one; False if there is none."""
        if call.session is None:
            with suppress(IndexError):  # without a check first: other threads pop too
                session_id, sequence = self._idle_sessions.pop()
                call.session = session_id, sequence + 1
        return call.session is not None

    def add_session(self, session_id: int) -> None:
        """Keep a session that was just opened."""
        self._idle_sessions.append((session_id, 0))

    def _release(self, call: Call) -> None:
        if call.session is not None:
            self._idle_sessions.append(call.session)
            call.session = None


def _closed(call: Call) -> ClientError:
    return failure("the connection was closed", "CLOSED", is_known=not call.may_have_run)

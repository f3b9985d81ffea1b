"""Applies the overload rule of `rule.py` to calls that are independent, such as queries.

A `Gate` counts the requests that pass it, and keeps what it knows about a request in a `Ticket`. In
an overload, a request that is not spared waits until there is *room*: until fewer calls are under
way than the rule allows.
"""

from __future__ import annotations

import asyncio
import queue
import threading
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar

from dengine_sm._base.concurrency.loop_thread import too_late
from dengine_sm._base.concurrency.overload.rule import Attempt, Overload, after_attempt
from dengine_sm._base.concurrency.overload.shed import LIMIT, Judge, is_spared, shed_error
from dengine_sm._base.concurrency.waiters import Waiter, tell
from dengine_sm.errors import ClientError, CommitLogError, NotRunningError, ProposalOutcomeUnknown

A = TypeVar("A")
T = TypeVar("T")

_LATE_SHARE = 2 / 3
"""A call that ends without an answer counts as timed out after this part of its time limit.

The part is less than 1, because a busy server sees a request only some time after the client's
timeout has begun to run.
"""
_UNANSWERED = (ClientError, CommitLogError, NotRunningError, ProposalOutcomeUnknown)


class Ticket:
    """What a gate knows about one request, which carries `size` calls and has `limit_s` seconds."""

    waiter: Waiter
    """Gets True when the request may begin, and False when it is shed."""
    parallel = 0
    judge: Judge | None = None

    def __init__(self, gate: Gate, limit_s: float, size: int, trivial: int = 0) -> None:
        self._gate = gate
        self.limit_s = limit_s
        self.size = size
        self.measured = size - trivial
        """How many of the calls count when the node's speed is measured.

        The `trivial` calls, which only open sessions, are left out, because they would make the
        node look fast. They still count as calls under way.
        """
        self.began_s = self.sent_s = time.monotonic()
        self.answers = gate._answers
        """The gate's total of answered calls at `sent_s`, when the request was let through."""

    @property
    def is_overloaded(self) -> bool:
        """Whether the gate is limiting its calls, or the time of this request has run out."""
        return self._gate.overload is not None or time.monotonic() > self.began_s + self.limit_s


class Gate:
    """Counts the calls under way, and makes the surplus wait in an overload. It is thread-safe.

    The newest waiting call passes first, because it has the most time left.

    Args:
        on_shed: gets the number of calls that were just shed.
        is_outage: tells whether the node or its log is out of reach.
    """

    def __init__(self, on_shed: Callable[[int], object], is_outage: Callable[[], object]) -> None:
        self._on_shed = on_shed
        self._is_outage = is_outage
        self.overload: Overload | None = None
        self._lock = threading.RLock()  # a signal handler may make a call
        self._passed: set[object] = set()
        """The requests under way that began without waiting, as all do outside an overload.

        They are added without the lock.
        """
        self._riders = 0
        """How many calls the requests in `_passed` carry besides their first.

        Only a server has requests with several calls, and it counts them in a single thread.
        """
        self._admitted: set[Ticket] = set()
        self.waiting: OrderedDict[Ticket, None] = OrderedDict()
        self._admitted_size = self._waiting_size = 0
        self._answers = 0
        """The number of answered calls. It is only for estimates, so it needs no lock."""

    def run(
        self, call: Callable[[A, float], T], limit_s: float, argument: A, judge: Judge | None = None
    ) -> T:
        """Wait until the call may begin, and return `call(argument, waited_s)`.

        `waited_s` is the time that was spent waiting, which is 0 outside an overload.

        Raises:
            ClientError: the call was shed, or `limit_s` has passed during the wait.
        """
        if self.overload is not None:
            ticket = Ticket(self, limit_s, 1)
            ticket.judge = judge
            return self._run_in_overload(call, ticket, argument)

        # Creating a `Ticket` would slow every query down. So the call gets one only afterwards, and
        # only if it has failed or an overload has begun meanwhile.
        token = object()
        began_s = time.monotonic()
        answers = self._answers
        try:
            self._passed.add(token)
            result = call(argument, 0.0)
            self._passed.discard(token)
        except BaseException as exc:
            self._passed.discard(token)
            self._leave_unticketed(limit_s, began_s, answers, judge, exc)
            raise

        if self.overload is None:
            self._answers += 1
        else:
            self._leave_unticketed(limit_s, began_s, answers, judge, None)
        return result

    def _leave_unticketed(
        self,
        limit_s: float,
        began_s: float,
        answers: int,
        judge: Judge | None,
        error: BaseException | None,
    ) -> None:
        ticket = Ticket(self, limit_s, 1)
        ticket.began_s = began_s
        ticket.sent_s = began_s
        ticket.answers = answers
        ticket.judge = judge
        self.leave(self.count(ticket), error)

    def _run_in_overload(self, call: Callable[[A, float], T], ticket: Ticket, argument: A) -> T:
        limit_s = ticket.limit_s
        waited_s = 0.0
        verdict = None
        try:
            if is_spared():
                self.count(ticket)
            else:
                waiter: queue.SimpleQueue[bool] = queue.SimpleQueue()
                self._enter(ticket, waiter)
                with suppress(queue.Empty):
                    verdict = waiter.get(timeout=limit_s)
                waited_s = time.monotonic() - ticket.began_s
                if waited_s >= limit_s or not verdict:
                    raise shed_error() if verdict is False else too_late(limit_s, False)
            result = call(argument, waited_s)
        except BaseException as exc:
            self.leave(ticket, exc)
            raise

        self.leave(ticket, None)
        return result

    async def run_async(
        self, call: Callable[[], Awaitable[T]], limit_s: float, size: int = 1, trivial: int = 0
    ) -> T:
        """Wait until the request may begin, and await `call()`.

        The request carries `size` calls, of which `trivial` only open sessions.

        Raises:
            ClientError: in an overload, the request was shed, or has taken longer than `limit_s`.
        """
        ticket = Ticket(self, limit_s, size, trivial)
        LIMIT.set(ticket)
        try:
            if self.overload is None or is_spared():
                self.count(ticket)
                result = await call()
            else:
                result = await self._run_limited(call, ticket)
        except GeneratorExit:  # the garbage collector may raise this within the gate's own code
            self._passed.discard(ticket)
            raise
        except BaseException as exc:
            self.leave(ticket, exc)
            raise
        finally:
            LIMIT.set(None)

        self.leave(ticket, None)
        return result

    async def _run_limited(self, call: Callable[[], Awaitable[T]], ticket: Ticket) -> T:
        waiter = asyncio.get_running_loop().create_future()
        self._enter(ticket, waiter)
        try:
            async with asyncio.timeout(ticket.limit_s) as timer:
                if not await waiter:
                    raise shed_error()
                return await call()
        except TimeoutError:
            if not timer.expired():
                raise
            raise too_late(ticket.limit_s, False) from None

    def count(self, ticket: Ticket) -> Ticket:
        """Count a request that begins without waiting; the caller has to call `leave`."""
        self._passed.add(ticket)
        self._riders += ticket.size - 1
        return ticket

    def _enter(self, ticket: Ticket, waiter: Waiter) -> None:
        ticket.waiter = waiter
        with self._lock:
            self.waiting[ticket] = None
            self._waiting_size += ticket.size
            self._admit()

    def leave(self, ticket: Ticket, error: BaseException | None) -> None:
        """Note that a request has ended, and let the rule admit or shed the waiting requests."""
        if error is None and self.overload is None and ticket in self._passed:
            self._answers += ticket.measured
            self._passed.discard(ticket)
            self._riders -= ticket.size - 1
            return

        now_s = time.monotonic()
        is_answered = isinstance(error, Exception | None) and not isinstance(error, _UNANSWERED)
        is_late = not is_answered and now_s - ticket.began_s >= _LATE_SHARE * ticket.limit_s
        is_unreachable = isinstance(error, ClientError) and error.code == "UNAVAILABLE"
        is_outage = is_late and bool(is_unreachable or self._is_outage())
        parallel = ticket.judge(is_late) if ticket.judge else ticket.parallel
        with self._lock:
            size = ticket.measured if ticket in self._admitted else 0
            if not self._remove(ticket):
                return  # it was shed
            if is_late:
                self._forget_lost(now_s)

            if is_answered:
                self._answers += ticket.measured
            pending = len(self._passed) + self._riders + self._admitted_size + self._waiting_size
            attempt = Attempt(
                sent_s=ticket.sent_s,
                ended_s=now_s,
                size=size,
                answers=self._answers - ticket.answers,
                pending=pending,
                is_answered=is_answered,
                is_late=is_late,
                is_outage=is_outage,
                parallel=parallel,
            )
            self.overload = after_attempt(self.overload, attempt, ticket.limit_s)
            shed = self._take_surplus()
            self._admit()

        if shed:
            self._on_shed(sum(request.size for request in shed))
            tell((request.waiter, False) for request in shed)

    def _remove(self, ticket: Ticket) -> bool:
        """Forget a request; return False if the gate did not have it."""
        if ticket in self._admitted:
            self._admitted.discard(ticket)
            self._admitted_size -= ticket.size
        elif ticket in self.waiting:
            del self.waiting[ticket]
            self._waiting_size -= ticket.size
        elif ticket in self._passed:
            self._passed.discard(ticket)
            self._riders -= ticket.size - 1
        else:
            return False
        return True

    def _forget_lost(self, now_s: float) -> None:
        """Stop counting the admitted requests that are older than twice their time limit.

        Their callers never called `leave`, as happens after Ctrl-C or in a stopped event loop.
        """
        self._admitted = {
            request
            for request in [*self._admitted]
            if now_s < request.began_s + 2 * request.limit_s
        }
        self._admitted_size = sum(request.size for request in [*self._admitted])

    def _take_surplus(self) -> list[Ticket]:
        surplus: list[Ticket] = []
        while overload := self.overload:
            oldest = next(iter(self.waiting), None)
            if oldest is None:
                break
            if oldest.began_s >= overload.shed_before_s or self._waiting_size <= overload.room:
                break
            self._remove(oldest)
            surplus.append(oldest)
        return surplus

    def _admit(self) -> None:
        admitted = []
        while self.waiting and (not self.overload or self._admitted_size < self.overload.room):
            ticket = next(reversed(self.waiting))
            self._remove(ticket)
            ticket.sent_s = time.monotonic()
            ticket.answers = self._answers
            self._admitted.add(ticket)
            self._admitted_size += ticket.size
            admitted.append((ticket.waiter, True))
        tell(reversed(admitted))

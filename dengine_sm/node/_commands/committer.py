"""Queues commands for a machine that evaluates them before they are logged.

A *request* is a parsed command, or an order of the node itself, such as one for a task. A *caller*
is the future that gets the outcome of a request.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Sequence
from inspect import isbuiltin
from itertools import compress, takewhile
from typing import Any, Protocol

from dengine_sm._base.concurrency.loop_guard import require_loop, running_loop
from dengine_sm._base.concurrency.overload.shed import LIMIT, Limit
from dengine_sm._base.reporting.histogram import Durations
from dengine_sm.contract import ApplyResult, Evaluator
from dengine_sm.errors import (
    CommitLogError,
    DEngineError,
    NotRunningError,
    ProposalOutcomeUnknown,
    StorageError,
)
from dengine_sm.log.contract import MAX_BATCH_COMMANDS
from dengine_sm.node._commands.proposer import all_or_unknown, behind_failure, not_bytes

_RETRY_S = 1.0
_GATHER_S = 0.002
_SLOW_S = 0.25
"""After a batch of commands that took longer than this, the requests from `enqueue_first` get the
next batch to themselves.
"""

logger = logging.getLogger("dengine_sm.node")


class SupportsWithdrawal(Protocol):
    """An `Evaluator` that has something to tell the other nodes when its node stops."""

    async def withdraw(self) -> None:
        """Tell the other nodes that this node stops; the `Committer` has ended before this call."""


class Committer:
    """Queues the commands of a `Machine`, and hands them to its evaluator a batch at a time.

    For a `Machine`, clients send their commands here and not to the `Proposer`.

    Args:
        evaluator: runs the commands, and commits their effects.
        gathers: whether to pause briefly after a batch, so that its callers can join the next one.
    """

    def __init__(self, evaluator: Evaluator, *, gathers: bool = False) -> None:
        self._gathers = gathers
        self._expected = 0
        """The number of requests that ends the pause of `_gather`; 0 outside that pause."""

        self.evaluator = evaluator
        self.durations = Durations()
        self.failed = 0
        self._loop = asyncio.get_running_loop()

        self._requests: list[Any] = []
        self._callers: list[asyncio.Future[Any]] = []
        self._followers: set[asyncio.Future[Any]] = set()
        """The callers whose requests must not run if the request before them has failed."""
        self._urgent: list[asyncio.Future[Any]] = []
        """The callers whose requests move to the front of the queue before each batch."""

        self._was_slow = False
        """Whether the last batch took longer than `_SLOW_S`. It is False after a batch that was
        reserved for urgent requests.
        """
        self._handed = 0
        """How many requests at the front of `_requests` the evaluator is working on."""
        self._limits: dict[asyncio.Future[Any], Limit] = {}
        """The time limit of each call that a server's client has sent with a deadline."""

        self._began_s = 0.0
        self._wake: asyncio.Future[None] | None = None
        self._refusal: DEngineError | None = None

    @property
    def pending(self) -> int:
        """The number of commands that have no result yet."""
        return len(self._requests)

    def enqueue(self, request: Any) -> asyncio.Future[Any]:
        """Commit a request; the future gets its outcome."""
        if self._refusal is not None:
            raise self._refusal.with_traceback(None)
        if running_loop() is not self._loop:
            require_loop(self._loop)
        if self._wake is not None and len(self._requests) + 1 >= self._expected:
            self._wake_up()

        caller = self._loop.create_future()
        self._requests.append(request)
        self._callers.append(caller)
        # The node's own requests are bytes, and have to run even if nothing waits for them.
        if (limit := LIMIT.get()) is not None and type(request) is not bytes:
            self._limits[caller] = limit
        return caller

    def enqueue_first(self, request: bytes) -> asyncio.Future[Any]:
        """Commit a request of the node's own in the next batch, before the waiting commands."""
        caller = self.enqueue(request)
        self._urgent.append(caller)
        return caller

    def keep_order(self, callers: Sequence[asyncio.Future[Any]]) -> None:
        """Link requests that were just queued, so that none of them overtakes a failed one.

        If a batch ends with an error for one of these requests, the later ones are refused. Their
        sender can then repeat all of them in the same order.
        """
        self._followers.update(callers[1:])

    def _wake_up(self) -> None:
        self._began_s = time.perf_counter()
        wake, self._wake = self._wake, None
        if wake is not None and not wake.done():
            wake.set_result(None)

    def _parse(self, command: bytes) -> Any:
        if type(command) is not bytes:
            raise not_bytes(command)
        return self.evaluator.parse(command)

    def submit(self, command: bytes) -> asyncio.Future[ApplyResult]:
        """Commit a command; see `Node.submit`."""
        return self.enqueue(self._parse(command))

    def propose(self, command: bytes) -> Any:
        """Return a coroutine that commits a command; an invalid command raises before any await."""

        async def commit(request: Any) -> Any:
            return await self.enqueue(request)

        return commit(self._parse(command))

    async def propose_many(self, commands: Sequence[bytes]) -> Sequence[ApplyResult]:
        """Commit commands in order; if any of them is invalid, raise and commit none."""
        requests = [*map(self._parse, commands)]
        callers = [*map(self.enqueue, requests)]
        self.keep_order(callers)
        return await all_or_unknown(callers)

    async def run(self) -> None:
        """Commit the queued requests in a loop; those that arrive meanwhile form the next batch."""
        while True:
            if not self._requests:
                await self._wait(self.evaluator.idle_s())
            else:
                # Let the callers of the previous batch run first, because the next batch may be
                # slow.
                await asyncio.sleep(0)

            if self._limits:
                self._drop_abandoned()

            max_requests = self._overtake() if self._urgent else MAX_BATCH_COMMANDS
            requests = self._requests[:max_requests]
            began_s = time.perf_counter()
            self._handed = len(requests)
            try:
                outcomes = await self.evaluator.commit(requests)
            except DEngineError as exc:
                outcomes = [exc] * len(requests)
                if not requests:
                    logger.warning("maintenance is postponed: %s", exc)
                    await self._wait(_RETRY_S)

            self._resolve(outcomes)
            # Requests that got no outcome are tried again, and their measured duration goes on.
            if outcomes or not requests:
                self._began_s = began_s
                self._was_slow = (
                    max_requests == MAX_BATCH_COMMANDS and time.perf_counter() - began_s > _SLOW_S
                )

            if self._gathers and len(outcomes) == len(requests):
                await self._gather(sum(type(request) is not bytes for request in requests))

    def _overtake(self) -> int:
        """Move the urgent requests to the front; return how many requests the batch may have."""
        self._urgent = [caller for caller in self._urgent if not caller.done()]
        for position in map(self._callers.index, reversed(self._urgent)):
            self._requests.insert(0, self._requests.pop(position))
            self._callers.insert(0, self._callers.pop(position))
        return len(self._urgent) if self._urgent and self._was_slow else MAX_BATCH_COMMANDS

    def _drop_abandoned(self) -> None:
        """In an overload, drop the calls whose clients have given up, so that they never run.

        This looks at the calls that have a time limit, oldest first, and stops at the first call
        that is still awaited. The calls that were queued before the overload began were admitted
        without a bound, so running them all could take many times their time limit.
        """
        abandoned = takewhile(asyncio.Future.cancelled, self._limits)
        if dropped := {caller for caller in abandoned if self._limits[caller].is_overloaded}:
            kept = [caller not in dropped for caller in self._callers]
            self._requests = [*compress(self._requests, kept)]
            self._callers = [*compress(self._callers, kept)]
            self._followers -= dropped
            for caller in dropped:
                del self._limits[caller]

    async def _gather(self, count: int) -> None:
        """Wait briefly for the next commands of the `count` callers that were just answered.

        Without this wait, busy callers split into two groups that take turns: each group sends its
        commands while the batch of the other group is committed, and has to wait for that batch.
        """
        expected = len(self._requests) + count
        began_s = self._began_s
        # The `isbuiltin` test skips the wait if freezegun has replaced the clock. A `Node` runs in
        # the user's event loop, whose timers would then never expire.
        if count and 1 < expected < MAX_BATCH_COMMANDS and isbuiltin(time.monotonic):
            self._wake = self._loop.create_future()
            self._expected = expected
            timer = self._loop.call_later(_GATHER_S, self._wake_up)
            await self._wake
            timer.cancel()
            self._expected = 0
            if expected > count:  # some requests were queued already; their duration goes on
                self._began_s = began_s

    async def _wait(self, timeout_s: float) -> None:
        """Wait until a request is queued, or for `timeout_s` at most."""
        if self._requests:
            return
        self._wake = self._loop.create_future()
        timer = None if timeout_s == math.inf else self._loop.call_later(timeout_s, self._wake_up)
        await self._wake
        if timer is not None:
            timer.cancel()

    def _resolve(self, outcomes: Sequence[Any]) -> None:
        if self._followers and outcomes:
            if isinstance(outcomes[-1], BaseException):
                followers = takewhile(self._followers.__contains__, self._callers[len(outcomes) :])
                outcomes = [*outcomes, *(behind_failure() for _ in followers)]
            self._followers.difference_update(self._callers[: len(outcomes)])

        count = len(outcomes)
        self._handed = 0
        for caller, outcome in zip(self._callers, outcomes, strict=False):
            if self._limits:
                self._limits.pop(caller, None)
            if caller.done():
                continue
            if isinstance(outcome, BaseException):
                if isinstance(outcome, _OF_THE_NODE):
                    self.failed += 1
                caller.set_exception(outcome)
            else:
                caller.set_result(outcome)

        del self._requests[:count], self._callers[:count]
        self.durations.add(time.perf_counter() - self._began_s, count)

    def refuse(self, refusal: DEngineError) -> None:
        """Refuse new requests; those that were accepted go on."""
        self._refusal = refusal

    async def drain(self) -> None:
        """Wait until all accepted requests have their outcomes."""
        if callers := [caller for caller in self._callers if not caller.done()]:
            await asyncio.wait(callers)

    def fail(self, refusal: DEngineError, reason: str) -> None:
        """Refuse new and queued requests; those that are being evaluated get an unknown outcome."""
        self.refuse(refusal)
        unknown = ProposalOutcomeUnknown(f"{reason} before the command's outcome was known")
        self._resolve([unknown] * self._handed + [refusal] * (self.pending - self._handed))


_OF_THE_NODE = (NotRunningError, ProposalOutcomeUnknown, CommitLogError, StorageError)
"""The errors that `Committer.failed` counts: those of the node, and not of the command itself."""

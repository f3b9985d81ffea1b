"""Chooses which task begins next. These functions read no clock and no storage."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import NamedTuple

from dengine_sm.application._model.task_options import RateLimit

SHARED_SLOTS = 16
"""The slots that all functions without a `concurrency` share. Retries take at most half of them."""
_SLACK_MS = 5
"""Under a rate limit, a start that is at most this late does not delay the next start. Otherwise
late wake-ups would lower the rate.
"""


class Demand(NamedTuple):
    """One lane's claim on a slot. A lane is a task function's first attempts, or its retries."""

    function: Hashable
    is_retry: bool
    ready_ms: float
    """When the next of these tasks is due and within its rate limit; infinity if none waits."""
    running: int
    last_turn: int
    """A number that is higher the more recently one of these tasks got a slot."""
    concurrency: int | None
    rate_limit: RateLimit | None


def choose(demands: Sequence[Demand], now_ms: int) -> int | None:
    """Return the position of the demand that gets the next slot; None if no task may begin.

    Among the functions with a ready task and a free slot, the one with the fewest running tasks
    wins, and those that tie take turns. Functions that share a rate limit always take turns.
    Otherwise the function with the shortest tasks would get all the starts that the limit allows.
    """
    running_by_function: dict[Hashable, int] = {}
    shared = retries = 0
    for demand in demands:
        running_by_function[demand.function] = (
            running_by_function.get(demand.function, 0) + demand.running
        )
        if demand.concurrency is None:
            shared += demand.running
            if demand.is_retry:
                retries += demand.running

    candidates = []
    for position, demand in enumerate(demands):
        if demand.concurrency is None:
            has_slot = shared < SHARED_SLOTS and (
                not demand.is_retry or retries < SHARED_SLOTS // 2
            )
        else:
            has_slot = running_by_function[demand.function] < demand.concurrency
        if has_slot and demand.ready_ms <= now_ms:
            candidates.append((running_by_function[demand.function], demand.last_turn, position))

    if not candidates:
        return None

    best = min(candidates)[-1]
    limit = demands[best].rate_limit
    if limit is None:
        return best
    return min(
        (turn, position)
        for _, turn, position in candidates
        if demands[position].rate_limit is limit
    )[-1]


def next_start_ms(limit: RateLimit, allowed_ms: float, now_ms: int) -> float:
    """Return when a rate limit allows the next start, given that an attempt starts at `now_ms`.

    `allowed_ms` is the time from which the limit has allowed that attempt to start.
    """
    interval_ms = limit.per.total_seconds() * 1000 / limit.count
    return (allowed_ms if now_ms - allowed_ms <= _SLACK_MS else now_ms) + interval_ms

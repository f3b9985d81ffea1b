"""Chooses which task begins next. These functions read no clock and no storage."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import NamedTuple

from dengine_sm.application._model.task_options import RateLimit

SHARED_SLOTS = 16
"""The slots that all functions without a `concurrency` share. Retries take at most half of them."""
_SLACK_MS = 5
"""A start that is this late does not delay the next one, or late wake-ups would lower the rate."""


class Demand(NamedTuple):
    """Describes the first attempts of one function, or its retries."""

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

    The function with the fewest running tasks wins, and equals take turns. Functions that share a
    rate limit always take turns, or the quickest would get all its starts.
    """
    of_function: dict[Hashable, int] = {}
    shared = retries = 0
    for one in demands:
        of_function[one.function] = of_function.get(one.function, 0) + one.running
        if one.concurrency is None:
            shared += one.running
            retries += one.running * one.is_retry

    candidates = []
    for at, one in enumerate(demands):
        if one.concurrency is None:
            has_slot = shared < SHARED_SLOTS and (not one.is_retry or retries < SHARED_SLOTS // 2)
        else:
            has_slot = of_function[one.function] < one.concurrency
        if has_slot and one.ready_ms <= now_ms:
            candidates.append((of_function[one.function], one.last_turn, at))

    if not candidates:
        return None
    if (limit := demands[best := min(candidates)[-1]].rate_limit) is None:
        return best
    return min((turn, at) for _, turn, at in candidates if demands[at].rate_limit is limit)[-1]


def next_start_ms(limit: RateLimit, allowed_ms: float, now_ms: int) -> float:
    """Return when the next attempt may start, if one allowed at `allowed_ms` starts now."""
    interval_ms = limit.per.total_seconds() * 1000 / limit.count
    return (allowed_ms if now_ms - allowed_ms <= _SLACK_MS else now_ms) + interval_ms

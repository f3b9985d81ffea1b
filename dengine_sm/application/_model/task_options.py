"""What a task's author declares about when it may run: `RateLimit` and `RetryAfter`."""

from __future__ import annotations

from datetime import timedelta

import attrs


@attrs.frozen(eq=False)
class RateLimit:
    """Spaces the starts of attempts evenly: `RateLimit(100, per=timedelta(seconds=1))`.

    The limit covers all tasks of one machine that have this very object as their `rate_limit`,
    retries included. Their functions take turns. Idle time earns no burst. A start that is up to 5
    ms late does not delay the next one, so stay a little below a provider's limit. The last start
    is known only to the node that runs the tasks, so a restart or a failover forgets it. In a
    cluster, that node keeps renewing its task lease until the next start is allowed.
    """

    count: int
    """How many attempts may start in each period."""
    per: timedelta
    """The length of the period."""

    def __attrs_post_init__(self) -> None:
        _require_count("RateLimit: count", self.count)
        _require_duration("RateLimit: per", self.per)
        if not self.per:
            raise ValueError("RateLimit: per: expected a positive duration, observed 0 s")


class RetryAfter(Exception):  # noqa: N818 - it is a request, not an error
    """Raise it in a task to run again after a delay, as when a provider answers with 429.

    It uses up no attempt, logs no error, and does not count as a failed call. While the task waits,
    its state is `failing`. Other tasks of the same function do not wait. A delay of zero or
    less, as from a date that has just passed, counts as 1 s. One of over a day logs a warning.
    """

    delay: timedelta = timedelta(seconds=1)

    def __init__(self, delay: timedelta) -> None:
        if not isinstance(delay, timedelta):
            raise TypeError(f"RetryAfter: delay: expected a timedelta, observed {delay!r:.80}")
        super().__init__(delay)
        self.delay = delay


def check_limits(name: str, concurrency: object, rate_limit: object, grace: object) -> None:
    """Refuse a wrong `concurrency`, `rate_limit` or `shutdown_grace` of the task `name`."""
    if concurrency is not None:
        _require_count(f"{name}: concurrency", concurrency)
    if not isinstance(rate_limit, RateLimit | None):
        raise TypeError(f"{name}: rate_limit: expected a RateLimit, observed {rate_limit!r:.80}")
    if grace is not None:
        _require_duration(f"{name}: shutdown_grace", grace)


def _require_count(place: str, value: object) -> None:
    """Refuse anything but a positive `int`."""
    if not isinstance(value, int) or isinstance(value, bool):
        raise TypeError(f"{place}: expected an int, observed {value!r:.80}")
    if value < 1:
        raise ValueError(f"{place}: expected 1 or more, observed {value}")


def _require_duration(place: str, value: object) -> None:
    """Refuse anything but a `timedelta` that is not negative."""
    if not isinstance(value, timedelta):
        raise TypeError(f"{place}: expected a timedelta, observed {value!r:.80}")
    if value < timedelta():
        observed = f"{value.total_seconds():g} s"
        raise ValueError(f"{place}: expected no negative duration, observed {observed}")

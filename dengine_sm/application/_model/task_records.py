"""The stored forms of tasks, and of the reports about them.

A new task is a row of the table `NEW_TASKS`, under its number. After a failure it moves to the
table `FAILING_TASKS`, under the time of its next attempt. Its value is a `StoredTask`. A task that
has failed for good, or is quarantined, has the time `FAILED` or `PARKED`. These times never come,
so earlier releases leave such tasks alone, too.

Each record is encoded as an array, so the order of its fields is part of the format.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

TASK_REPORT = b"\xffT1"
"""The prefix of the request in which a node reports how its attempts at tasks have ended. The
prefix is followed by `[node, [ReportedOutcome, ...]]`.

In a cluster, one node holds a lease to run tasks. Only a report about that lease names its node,
and has a `LeaseReport` as a second item.
"""
LEASE_GRANTED = b"granted"
"""The answer to a report that has taken, renewed or given up the task lease, and so has stored its
counts of deaths. No answer is stored.
"""
DEFERRED = 1
"""The verdict on an attempt that does not count as a failure, because it has raised `RetryAfter`,
or has met an unfinished deploy or a blocked event loop.
"""
FAILED, PARKED = 1 << 60, 1 << 61
"""Two times that never come. Stored as the time of a task's next attempt, `FAILED` marks it as
failed for good, and `PARKED` as quarantined. A digest of the task's code is added to `PARKED`, so
that a later edit of that code is noticed.
"""


class StoredTask(NamedTuple):
    """The row of a task. It cannot grow, because earlier releases rewrite it with six items."""

    id: str
    module: str
    name: str
    arguments: dict[str, Any]
    """The encoded arguments by name."""
    failures: int = 0
    error: str = ""
    """The error of the last attempt."""


class TaskSignature(NamedTuple):
    """The parameters that a task function had when a call of it was scheduled.

    If the arguments carry fields that the scheduling code did not have, the task's id ends with the
    first digits of the digest of these shapes.
    """

    module: str
    name: str
    namesakes: list[str]
    """The other modules that had a task of this name."""
    shapes: dict[str, Any]
    """The shape of each parameter, by its name."""


class QuarantineRetry(NamedTuple):
    """The row `TASK_RETRY`, which has the back-off of all quarantined tasks.

    They share it, so that many of them crash the process no more often than one.
    """

    due_ms: int = FAILED
    retries: int = 0
    """How often quarantined tasks were retried. The count is reset when a retry ends without a
    crash, or another task is quarantined.
    """


class StoredLease(NamedTuple):
    """The row `TASK_RUNNER`: the node that may run tasks, and until which elapsed time."""

    holder: str = ""
    until_ms: int = 0


class TaskDeaths(NamedTuple):
    """How often a process has died during a task; see `crash_loop.py`."""

    key: Any
    times: int
    code: int
    """The digest of the task's code at the last death."""


class ReportedOutcome(NamedTuple):
    """How an attempt has ended. A report may lack the items that have defaults."""

    key: Any
    error: str | None
    verdict: int = 0
    """`FAILED` (for good), `PARKED` (quarantined), `DEFERRED` (not counted) or 0."""
    pause_ms: int = 0
    """The pause before the next attempt; 0 for the default back-off."""

    @classmethod
    def decoded(cls, key: Any, *rest: Any) -> ReportedOutcome:
        """Build an outcome from the items of a decoded array."""
        return cls(task_key(key), *rest[:3])


class LeaseReport(NamedTuple):
    """Takes, renews or gives up the task lease. Reports of 0.9.0 lack the last two items."""

    deaths: list[TaskDeaths]
    """The new row `TASK_DEATHS`."""
    gives_up: bool
    replaces_ms: int
    """The end of the lease that the node replaces."""
    seen: Sequence[TaskDeaths] = ()
    """The row `TASK_DEATHS` that the node has seen."""
    survived: Sequence[Any] = ()
    """The keys of the tasks whose counts the node takes back."""

    @classmethod
    def decoded(cls, *items: Any) -> LeaseReport:
        """Build a report from the items of a decoded array."""
        report = cls(*items)
        return report._replace(
            deaths=deaths_in(report.deaths),
            seen=deaths_in(report.seen),
            survived=[*map(task_key, report.survived)],
        )


class ReportResult(NamedTuple):
    """The result of applying a task runner's report."""

    failed: dict[Any, StoredTask]
    """The tasks that have failed for good, by their new keys."""
    answer: bytes | None
    """`LEASE_GRANTED`, or None for any other report."""


def due_ms(key: Any) -> int:
    """Return the elapsed time at which the task with a key is due."""
    if type(key) is int:
        return 0
    time_ms, _ = key
    return int(time_ms)


def retry_key(key: Any, time_ms: int) -> tuple[int, int]:
    """Return the key that a task gets if its next attempt is at the elapsed time `time_ms`."""
    if type(key) is int:
        return time_ms, key
    _, number = key
    return time_ms, number


def state_of(key: Any) -> str:
    """Return the state of the task with a key."""
    if type(key) is int:
        return "pending"
    time_ms = due_ms(key)
    return "failing" if time_ms < FAILED else "failed" if time_ms < PARKED else "parked"


def task_key(decoded: Any) -> Any:
    """Return the key of a task, given that key as it is decoded from a report or a `TaskNote`."""
    return decoded if type(decoded) is int else tuple(decoded)


def deaths_in(decoded: Iterable[Sequence[Any]]) -> list[TaskDeaths]:
    """Return the records in a decoded row `TASK_DEATHS`, or in the file of a `TaskNote`."""
    return [TaskDeaths(task_key(key), int(times), int(code)) for key, times, code in decoded]


def death_counts(noted: Iterable[TaskDeaths]) -> Counter[Any]:
    """Return the counts in a row `TASK_DEATHS`, by task key."""
    return Counter({deaths.key: deaths.times for deaths in noted})

"""The stored forms of tasks, and of the reports about them.

A *report* is a request in which the node that runs tasks commits how its attempts have ended, or
takes, renews or gives up the task lease. A *death* is a crash of the process while a task runs.

A new task is a `StoredTask` in the table `NEW_TASKS`, and its *key* is its number. After a failure
it moves to the table `FAILING_TASKS`, where its key is `(time of the next attempt, number)`. A task
that has failed for good, or is quarantined, has the time `FAILED` or `PARKED`. These times never
come.

Each record is encoded as an array, so the order of its fields is part of the format.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

TASK_REPORT = b"\xffT1"
"""The prefix of the request in which a node reports how its attempts at tasks have ended. The
prefix is followed by `[node, [ReportedOutcome, ...]]`.

In a cluster, one node holds a lease to run tasks. In a report about that lease, `node` is the
node's name, and a `LeaseReport` follows as a second CBOR item. In other reports, `node` is empty.
"""
LEASE_GRANTED = b"granted"
"""The answer to a report that has succeeded in taking, renewing or giving up the task lease. It
also tells the node that the report's crash counts were stored. The answer itself is not stored.
"""
DEFERRED = 1
"""The verdict on an attempt that does not count as a failure. Such an attempt has raised
`RetryAfter`, for example, or was stopped by an unfinished deploy or a blocked event loop.
"""
FAILED = 1 << 60
"""A time that never comes. As the time of a task's next attempt, it marks the task as failed for
good.
"""
PARKED = 1 << 61
"""Another time that never comes, which marks a task as quarantined. A digest of the task's code is
added to it, so that a later edit of that code is noticed.
"""


class StoredTask(NamedTuple):
    """The row of a task. No field can be added, since nodes of 0.15.0 expect these six."""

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

    The arguments may be records with fields that the scheduling code did not declare. The task's id
    then ends with the first digits of a digest of `shapes`, which identifies this signature.
    """

    module: str
    name: str
    namesakes: list[str]
    """The other modules that had a task of this name."""
    shapes: dict[str, Any]
    """The stored description of each parameter's type, by the parameter's name."""


class QuarantineRetry(NamedTuple):
    """The row `TASK_RETRY`, which has the back-off of all quarantined tasks.

    All of them share one back-off, so that many quarantined tasks crash the process no more often
    than a single one would.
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
    """How an attempt at a task has ended. A report may lack the items that have defaults."""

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
    """A node's request to take, renew or give up the task lease."""

    deaths: list[TaskDeaths]
    """The crash counts of tasks, to be stored in the row `TASK_DEATHS` if the request succeeds."""
    gives_up: bool
    replaces_ms: int
    """The end time of the stored lease that the node wants to take over; otherwise -1."""
    seen: Sequence[TaskDeaths]
    """The crash counts that the row `TASK_DEATHS` had when the node made this request."""
    survived: Sequence[Any]
    """The keys of the tasks whose crash counts are lowered by one. The node had raised these counts
    in advance, and has since lost the lease without crashing.
    """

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
    """The result of applying a report, the request that begins with `TASK_REPORT`."""

    failed: dict[Any, StoredTask]
    """The tasks that have failed for good, by their new keys."""
    answer: bytes | None
    """`LEASE_GRANTED` if a request about the task lease has succeeded; otherwise None."""


def due_ms(key: Any) -> int:
    """Return the elapsed time at which a task is due, given its key; 0 for a new task."""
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
    """Return "pending", "failing", "failed" or "parked", given a task's key."""
    if type(key) is int:
        return "pending"
    time_ms = due_ms(key)
    return "failing" if time_ms < FAILED else "failed" if time_ms < PARKED else "parked"


def task_key(decoded: Any) -> Any:
    """Return a task's key after CBOR has decoded it, which turns a tuple into a list."""
    return decoded if type(decoded) is int else tuple(decoded)


def deaths_in(decoded: Iterable[Sequence[Any]]) -> list[TaskDeaths]:
    """Return the crash counts of tasks, given the decoded row `TASK_DEATHS` or file `TASKS`."""
    return [TaskDeaths(task_key(key), int(times), int(code)) for key, times, code in decoded]


def death_counts(noted: Iterable[TaskDeaths]) -> Counter[Any]:
    """Return how often a process has died during each task, by the task's key."""
    return Counter({deaths.key: deaths.times for deaths in noted})

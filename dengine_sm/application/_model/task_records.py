"""The stored forms of tasks, and of the reports about them.

A new task is a row of the table `NEW_TASKS`, under its number. After a failure it moves to the
table `FAILING_TASKS`, under the time of its next attempt. Its value is `[id, module, name,
arguments by name, failed attempts, error]`. A task that has failed for good, or is quarantined, has
the time `FAILED` or `PARKED`. These times never come, so earlier releases leave such tasks alone,
too.

Quarantined tasks share one back-off, so that many of them crash the process no more often than one.
The row `TASK_RETRY` has `[time of the next retry, number of retries]`. The number is reset when a
retry ends without a crash, or another task is quarantined.

Each form of a function that was scheduled has a signature: `[module, name, the other modules with a
task of this name, shapes by parameter]`. If the arguments carry fields that the scheduling code did
not have, the task's id ends with the first digits of the digest of these shapes. The task's row has
no room for the digest, because earlier releases rewrite that row with six items.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

TASK_REPORT = b"\xffT1"
"""The prefix of the request in which a node reports how its attempts at tasks have ended. The
prefix is followed by `[node, [[task key, error or null, verdict, pause], ...]]`.

The verdict is `FAILED` (for good), `PARKED` (quarantined), `DEFERRED` (not counted) or 0. The pause
before the next attempt is in ms; without one, the default back-off applies.

In a cluster, one node holds a lease to run tasks. Only a report about that lease names its node,
and has a second item: `[the new row TASK_DEATHS, whether the node gives up its lease, the end of
the lease that it replaces, the row TASK_DEATHS that it has seen, the keys of the tasks whose counts
it takes back]`. Reports of 0.9.0 lack the last two; see `crash_loop.py`.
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


def state_of(key: Any) -> str:
    """Return the state of the task with a key."""
    if type(key) is int:
        return "pending"
    return "failing" if key[0] < FAILED else "failed" if key[0] < PARKED else "parked"


def task_key(decoded: Any) -> Any:
    """Return the key of a task, given that key as it is decoded from a report or a note."""
    return decoded if type(decoded) is int else tuple(decoded)


def death_counts(noted: Iterable[Sequence[Any]]) -> Counter[Any]:
    """Return the counts in a row `TASK_DEATHS`, by task key."""
    return Counter({task_key(key): count for key, count, _ in noted})

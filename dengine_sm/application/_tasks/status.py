"""Describes the tasks for a node's status, at a cost that suits a health check."""

from __future__ import annotations

from collections import Counter
from typing import Any

from dengine_sm.application._model.task_records import state_of
from dengine_sm.application._model.task_tables import Tasks
from dengine_sm.application._runtime.state import ApplicationState

_MOST_STEPS = 40
"""The node counts its stored tasks by function in steps, after each start. While that count is
unfinished, one status request advances it by at most this many steps.
"""


def describe_tasks(state: ApplicationState, tasks: Tasks) -> dict[str, Any]:
    """Return the counts of the tasks by state and by function; nothing if there is no task.

    If the node has not finished counting them by function, the result says how many are left.
    """
    described = tasks.describe()
    described |= state.waiting_counts["tasks"].describe(
        {**state.waiting_tasks}, lambda key: key in tasks.table_of(key), described.get("pending", 0)
    )
    if not described:
        return {}

    for _ in range(_MOST_STEPS):
        if state.backlog.is_counted:
            return described | {"functions": _by_function(state, tasks)}
        state.backlog.read()

    total = described["states"]["pending"] + described["states"]["failing"]
    return described | {"uncounted": total - state.backlog.counts().total()}


def _by_function(state: ApplicationState, tasks: Tasks) -> dict[str, dict[str, int | None]]:
    """Return how many tasks of each function are running and waiting, by the function's name.

    `running` is None if another node of the cluster runs the tasks.
    """
    waiting = state.backlog.counts()
    taken = state.taken_tasks()
    is_elsewhere = taken is None and tasks.runner().until_ms > state.progress.elapsed_ms
    running = Counter(filter(None, (taken or {}).values()))
    for key in taken or ():
        if state_of(key) != "parked" and (stored := tasks.table_of(key).get(key)):
            waiting[stored.name] -= 1
    return {
        name: {"running": None if is_elsewhere else running[name], "waiting": max(0, waiting[name])}
        for name in sorted({*waiting, *running})
    }

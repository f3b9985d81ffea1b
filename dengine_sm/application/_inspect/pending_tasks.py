"""Describes the pending tasks of an application as JSON."""

from __future__ import annotations

from dengine_sm.application._inspect.browse import PAGE_ITEMS, Json, _cut, _shown
from dengine_sm.application._model.scope import Scope
from dengine_sm.application._model.task_lookup import stored_call
from dengine_sm.application._model.task_records import StoredTask, TaskSignature, state_of
from dengine_sm.application._model.task_tables import Tasks
from dengine_sm.application._types.secret import secret_parameters


def tasks(scope: Scope, after: str) -> Json:
    """Return the number of tasks and a page of them, the failing ones first.

    Raises:
        Rejected: `after` is not a cursor.
    """
    stored = Tasks(scope.rows)
    rows, cursor = stored.page(PAGE_ITEMS, after)
    signatures = stored.signatures()
    counts = {"pending": len(stored.new) + len(stored.failing), "failing": len(stored.failing)}
    items = [_task(row, signatures) | {"state": state_of(key)} for key, row in rows]
    return counts | {"items": items, "cursor": cursor}


def _task(stored: StoredTask, signatures: list[TaskSignature]) -> Json:
    try:
        task, given = stored_call(stored, signatures)
        secrets = secret_parameters(task.function, task._names)
        arguments = {
            name: _shown(task._types[name], value, name in secrets) for name, value in given.items()
        }
    except Exception:  # The function has changed or is gone, as the task's error will say.
        arguments = dict.fromkeys(stored.arguments, "(unknown type)")

    failed = {"failures": stored.failures, "error": _cut(stored.error)}
    return {"id": stored.id, "name": stored.name, "arguments": arguments, **failed}

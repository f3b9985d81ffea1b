"""Describes the pending tasks of an application as JSON."""

from __future__ import annotations

from dengine_sm.application._inspect.browse import PAGE_ITEMS, Json, _cut, _shown, marks_at
from dengine_sm.application._model.hidden_text import class_only
from dengine_sm.application._model.marks import Marks
from dengine_sm.application._model.scope import Scope
from dengine_sm.application._model.task_lookup import stored_call
from dengine_sm.application._model.task_records import StoredTask, TaskSignature, state_of
from dengine_sm.application._model.task_tables import Tasks


def tasks(scope: Scope, after: str) -> Json:
    """Return the number of tasks and a page of them, the failing ones first.

    Raises:
        Rejected: `after` is not a cursor.
    """
    stored = Tasks(scope.rows)
    rows, cursor = stored.page(PAGE_ITEMS, after)
    signatures = stored.signatures()
    counts = {"pending": len(stored.new) + len(stored.failing), "failing": len(stored.failing)}
    marks = marks_at(scope)
    items = [_task(row, signatures, marks) | {"state": state_of(key)} for key, row in rows]
    return counts | {"items": items, "cursor": cursor}


def _task(stored: StoredTask, signatures: list[TaskSignature], marks: Marks) -> Json:
    try:
        task, given = stored_call(stored, signatures)
        marks |= task._marks
        arguments = {
            name: _shown(task._types[name], value, task._place_of(name), marks)
            for name, value in given.items()
        }
    except Exception:  # The function has changed or is gone, as the task's error will say.
        arguments = dict.fromkeys(stored.arguments, "(unknown type)")

    # The error may have been stored before the first mark.
    error = class_only(stored.error) if marks else stored.error
    failed = {"failures": stored.failures, "error": _cut(error)}
    return {"id": stored.id, "name": stored.name, "arguments": arguments, **failed}

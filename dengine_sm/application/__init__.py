"""Applications: a replicated state machine as a typed Python class.

    call ─▶ evaluate on an overlay ─▶ append the changed rows ─▶ apply rows ─▶ result
            user code, on one node                               no user code, on every node

machine.py, definition.py, operations.py   the class that users write
values.py, records.py, scalars.py          its types
layout.py, containers.py, timers.py        its rows
_table.py, _tree.py, _indexes.py, ...      tables
_tasks.py, _runner.py, _idempotency.py     tasks after commit, idempotency keys
schema.py, scope.py, _loans.py             a class bound to stored rows
calls.py, evaluation.py, evaluator.py      from a request to a committed effect
effects.py, state.py, host.py              the state machine that applies effects
"""

from __future__ import annotations

from dengine_sm._compat import tables
from dengine_sm._compat.names import old_names
from dengine_sm.application._idempotency import IdempotencyKeyReused
from dengine_sm.application._selection import Index, Page, Selection
from dengine_sm.application._table import IndexNotReady, Table, UniqueViolation, table
from dengine_sm.application._tasks import (
    PendingTask,
    Task,
    after_commit,
    cancel_task,
    current_task,
    pending_tasks,
    run_tasks,
    task,
)
from dengine_sm.application.failures import SchemaError
from dengine_sm.application.host import Application, result_of
from dengine_sm.application.machine import (
    Command,
    CommandFailed,
    Machine,
    Operation,
    Query,
    Rejected,
    Timer,
    command,
    query,
    require,
)

__all__ = [
    "Application",
    "Command",
    "CommandFailed",
    "IdempotencyKeyReused",
    "Index",
    "IndexNotReady",
    "Machine",
    "Operation",
    "Page",
    "PendingTask",
    "Query",
    "Rejected",
    "SchemaError",
    "Selection",
    "Table",
    "Task",
    "Timer",
    "UniqueViolation",
    "after_commit",
    "cancel_task",
    "command",
    "current_task",
    "pending_tasks",
    "query",
    "require",
    "result_of",
    "run_tasks",
    "table",
    "task",
]


old_names(__name__, tables.APPLICATION)

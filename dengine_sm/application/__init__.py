"""Applications: a replicated state machine as a typed Python class.

    call ─▶ evaluate on an overlay ─▶ append the changed rows ─▶ apply rows ─▶ result
            user code, on one node                               no user code, on every node

machine.py, definition.py, operations.py   the class that users write
values.py, records.py, scalars.py          its types
layout.py, containers.py, timers.py        its rows
schema.py, scope.py                        a class bound to stored rows
calls.py, evaluation.py, evaluator.py      from a request to a committed effect
effects.py, state.py, host.py              the state machine that applies effects
"""

from __future__ import annotations

from dengine_sm._compat import tables
from dengine_sm._compat.names import old_names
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
    "Machine",
    "Operation",
    "Query",
    "Rejected",
    "SchemaError",
    "Timer",
    "command",
    "query",
    "require",
    "result_of",
]


old_names(__name__, tables.APPLICATION)

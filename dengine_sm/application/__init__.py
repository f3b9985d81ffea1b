"""Applications: a replicated state machine as a typed Python class."""

from __future__ import annotations

from dengine_sm._compat import tables
from dengine_sm._compat.names import old_names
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
    "Timer",
    "command",
    "query",
    "require",
    "result_of",
]


old_names(__name__, tables.APPLICATION)

"""Runs the tasks of a machine without a node, for unit tests."""

from __future__ import annotations

import asyncio
import inspect
from contextvars import copy_context
from decimal import localcontext
from typing import Any

from dengine_sm.application._model.task_lookup import stored_call
from dengine_sm.application._model.task_records import StoredTask
from dengine_sm.application._model.task_tables import Tasks
from dengine_sm.application._model.tasks import CURRENT, PendingTask


def run_tasks(machine: Any) -> None:
    """Run and delete the tasks of a machine without a node, in a test; an error propagates.

    `RetryAfter` propagates too. Limits, retries and `on_failure` need a node, as in a `sandbox`.
    """
    tasks = Tasks(machine.__scope__.rows)

    def run(key: Any, stored: StoredTask) -> None:
        call, arguments = stored_call(stored, tasks.signatures())
        CURRENT.set(PendingTask._of(key, stored))
        with localcontext():
            if inspect.iscoroutine(result := call(**arguments)):
                asyncio.run(result)

    for key, stored in [*tasks.items()]:
        if key in tasks.table_of(key):  # an earlier task may have cancelled it
            copy_context().run(run, key, stored)
        if key in tasks.table_of(key):
            tasks.delete(key)

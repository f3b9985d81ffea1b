"""One attempt at a task, from the moment when it gets a slot to its outcome."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import Any, NamedTuple

import attrs

from dengine_sm._base.unawaited import TaskCalls
from dengine_sm.application._model.task_records import TaskSignature
from dengine_sm.application._model.tasks import PendingTask, Task
from dengine_sm.application._runtime.backlog import Lane


class Stage(Enum):
    """How far an attempt has come. Before it runs, it can still lose its slot."""

    UNANNOUNCED = auto()
    """The attempt may kill the process, so it waits until a report has recorded it in the log."""
    ANNOUNCED = auto()
    QUEUED = auto()
    """The attempt was handed to a thread or an event loop."""
    RUNNING = auto()


class Outcome(NamedTuple):
    """How an attempt has ended; see `TASK_REPORT`."""

    error: str | None = None
    verdict: int = 0
    """`DEFERRED`, `FAILED`, or `PARKED` plus a code digest; 0 if the usual retry applies."""
    pause_ms: int = 0
    """The pause before the next attempt; 0 for the default back-off."""


@attrs.define(eq=False)
class Attempt:
    """A task that has a slot."""

    key: Any
    lane: Lane
    task: Task[Any, Any] | None
    """The function under whose limits the attempt got its slot; None if it is not imported yet."""
    stage: Stage
    is_recorded: bool
    """Whether the reports of a cluster name the attempt as running."""
    began_s: float = math.inf
    clock_lead_s: float | None = None
    """How far a test's clock was ahead when the node's event loop first saw the attempt."""
    timeout_s: float = math.inf
    is_past_grace: bool = False
    """Whether the attempt has outlasted the grace of all running attempts, in a stop or exit."""
    pending: PendingTask | None = None
    """What `current_task` returns, once the task's row is read."""
    signatures: Sequence[TaskSignature] = ()
    """The stored signatures of tasks, which are read after the row so that they cover it."""
    calls: TaskCalls | None = None
    """Watches the calls that the task makes, once its function is called."""
    waits_for_loop: bool = False
    """Whether the task's coroutine has yet to begin; another task may block the event loop."""
    is_repeat: bool = False
    """Whether the function has succeeded, and a `sandbox` runs it again in the same slot."""
    cancel: Callable[[], object] = lambda: None
    """Cancels the task's coroutine, from any thread."""

    @property
    def code(self) -> int:
        """The digest of the function's code, as `code_in` returns it."""
        return code_of_lane(self.lane)

    def skipped_s(self, clock_lead_s: float) -> float:
        """Return the time that a test has skipped during the attempt; it counts for the timeout."""
        if self.clock_lead_s is None:
            self.clock_lead_s = clock_lead_s
        return max(0.0, clock_lead_s - self.clock_lead_s)


def code_of_lane(lane: Lane) -> int:
    """Return the digest of the code of a lane's function; 0 if that is not imported."""
    task = Task._known.get(lane.name, {}).get(lane.module)
    return task._code if task else 0

"""One attempt at a task, from the moment when it gets a slot to its outcome."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import Any, NamedTuple

import attrs

from dengine_sm._base.concurrency.unawaited import TaskCalls
from dengine_sm.application._model.task_records import TaskSignature
from dengine_sm.application._model.tasks import PendingTask, Task
from dengine_sm.application._runtime.backlog import Lane


class Stage(Enum):
    """How far an attempt has come. Until the stage `RUNNING`, it can still lose its slot."""

    UNANNOUNCED = auto()
    """The attempt may kill the process, so it waits until a commit has recorded that it begins."""
    ANNOUNCED = auto()
    QUEUED = auto()
    """The attempt was handed to a thread or an event loop."""
    RUNNING = auto()


class Outcome(NamedTuple):
    """How an attempt has ended, to be committed as a `ReportedOutcome`; no error means success."""

    error: str | None = None
    verdict: int = 0
    """`DEFERRED`, `FAILED`, or `PARKED` plus a code digest; 0 if the usual retry applies."""
    pause_ms: int = 0
    """The pause before the next attempt; 0 for the default back-off."""


@attrs.define(eq=False)
class Attempt:
    """One try to run a stored task, from when it gets a slot until it ends."""

    key: Any
    lane: Lane
    task: Task[Any, Any] | None
    """The task's function, which has the limits for the slot; None if it is not imported yet."""
    stage: Stage
    is_recorded: bool
    """Whether the node records in the log that the attempt runs, so that a crash is counted."""
    began_s: float = math.inf
    clock_lead_s: float | None = None
    """How far a test had moved the clock ahead when the node's event loop first saw the attempt."""
    timeout_s: float = math.inf
    is_past_grace: bool = False
    """Whether a stop or exit has waited out the longest `shutdown_grace` of the running attempts,
    and this attempt still ran. If it fails after that, its task stays pending, and the attempt does
    not count as failed.
    """
    pending: PendingTask | None = None
    """What `current_task` returns, once the task's row is read."""
    signatures: Sequence[TaskSignature] = ()
    """The stored parameter types of all task functions. They are read after the task's row, so that
    they include the types with which this task was stored.
    """
    calls: TaskCalls | None = None
    """Notices the calls of the connection that the task never awaits. It is None until the task's
    function is called.
    """
    waits_for_loop: bool = False
    """Whether the task's coroutine has yet to begin; another task may block the event loop."""
    is_repeat: bool = False
    """Whether the function has succeeded, and a `sandbox` runs it again in the same slot."""
    has_secrets: bool = False
    """Whether the text of the attempt's error may quote a `Secret`; set when it has failed."""
    cancel: Callable[[], object] = lambda: None
    """Cancels the task's coroutine, from any thread."""

    @property
    def code(self) -> int:
        """A digest of the bytecode of the task's function; 0 if the function is not imported."""
        return code_of_lane(self.lane)

    def skipped_s(self, clock_lead_s: float) -> float:
        """Return by how many seconds a test has moved the clock ahead during this attempt.

        That time counts towards the timeout. `clock_lead_s` is how far the clock is ahead now.
        """
        if self.clock_lead_s is None:
            self.clock_lead_s = clock_lead_s
        return max(0.0, clock_lead_s - self.clock_lead_s)


def code_of_lane(lane: Lane) -> int:
    """Return a digest of the bytecode of a lane's task function; 0 if it is not imported."""
    task = Task._known.get(lane.name, {}).get(lane.module)
    return task._code if task else 0

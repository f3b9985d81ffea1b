"""Carries out an operator's request to retry or cancel tasks or timers."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache

from dengine_sm._base.codec import decode_prefix
from dengine_sm.application._model import failed_timers, periodic
from dengine_sm.application._model.failed_timers import Failure
from dengine_sm.application._model.scope import Scope
from dengine_sm.application._model.task_records import state_of
from dengine_sm.application._model.task_tables import Tasks
from dengine_sm.application._model.timer_records import ELAPSED, Scheduled, TimerCall
from dengine_sm.application._model.timers import Timers, why_not_runnable
from dengine_sm.application._runtime.calls import ORDER
from dengine_sm.storage._overlay import Overlay

DELETED = "was deleted when it failed, since 0.4.0 kept no arguments; 'cancel' dismisses it"
_NEEDS_CODE = "cannot run on the service's code ({}); start code that can run it, or cancel it"


def execute(scope: Scope, request: bytes) -> tuple[bool, bytes | None]:
    """Retry or cancel all tasks or timers that an operator's request names.

    If any of them cannot be changed, none is, and the answer gives the reasons.
    """
    kind, action, ids = decode_prefix(request[len(ORDER) :])
    if kind == "tasks":
        problems = _change_tasks(scope, action, ids)
    else:
        failed = failed_timers.failures_in(scope.rows)
        problems = change_timers(scope.rows, action, ids, failed, retry_check(scope))
    if problems:
        return False, "; ".join([*problems, "nothing was changed"]).encode()
    return True, None


def _change_tasks(scope: Scope, action: str, ids: list[str]) -> list[str]:
    tasks = Tasks(scope.rows)
    keys = tasks.keys_of(ids)
    problems = []
    for id in ids:
        if id not in keys:
            problems.append(f"no task {id!r:.80}")
        elif action == "retry" and state_of(keys[id]) == "pending":
            problems.append(f"task {id} has not failed")

    for key in () if problems else keys.values():
        if action == "retry":
            tasks.retry(key, scope.elapsed_ms)
        else:
            tasks.delete(key)

    return problems


def change_timers(
    rows: Overlay,
    action: str,
    ids: list[str],
    failed: dict[int, Failure],
    problem_of: Callable[[bytes], str] = lambda id: "",
) -> list[str]:
    timers = Timers(rows)
    schedules = periodic.in_force(rows)
    numbers = set()
    problems = []
    crashed = timers.crashed.by_number

    for id in ids:
        number = int(id) if id.isdecimal() and len(id) < 19 else 0
        numbers.add(number)
        if crashed_timer := crashed.get(number):
            if action == "retry":
                signature_id = TimerCall.of(crashed_timer.call).signature_id
                if problem := problem_of(signature_id):
                    problems.append(f"timer {id} {problem}")
        elif number in failed and number not in timers.parked:
            if action == "retry" and number not in timers:
                problems.append(f"timer {id} {DELETED}")
        elif number not in timers:
            problems.append(f"no timer {id!r:.80}")
        elif action == "retry" and number not in timers.parked:
            problems.append(f"timer {id} is not parked, and has not failed")
        elif action == "cancel" and number in schedules:
            problems.append(f"timer {id} is periodic: remove its schedule from the code")

    for number in () if problems else sorted(numbers):
        if action == "cancel" and number in failed:
            failed_timers.dismiss(rows, number)
        elif action == "cancel":
            timers.pop(number, None)
        elif number in crashed:
            timers.retry(number)
        elif number in timers.parked:
            timers.resume(number)
        else:
            # The periodic timer is due at once, and its run sets the next time.
            timers[number] = Scheduled(ELAPSED, 0, timers[number].call)

    return problems


def retry_check(scope: Scope) -> Callable[[bytes], str]:
    """Return a function that tells why the crashed timers of a signature cannot be retried.

    The function takes the signature's id, and returns "" if they can be retried.
    """
    cls = scope.binding.cls
    crashed = scope.timers.crashed

    @cache
    def problem_of(id: bytes) -> str:
        if cls.operations:
            problem = why_not_runnable(cls, crashed.signature(id))
        # A tool without the application's code uses a stand-in class, which has no commands. It
        # cannot check the signature, so it uses the reason that a node has stored.
        else:
            problem = crashed.noted_problem(id)
        return problem and _NEEDS_CODE.format(problem)

    return problem_of

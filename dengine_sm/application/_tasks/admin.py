"""What operators do with tasks and timers: list, retry and cancel them."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from typing import Any

from dengine_sm._base.codec import decode_prefix, encode
from dengine_sm.application._inspect import browse, pending_tasks
from dengine_sm.application._inspect.browse import Json
from dengine_sm.application._model import failed_timers, periodic
from dengine_sm.application._model.crashed_timers import Crashed, crashes_of
from dengine_sm.application._model.failed_timers import Failure
from dengine_sm.application._model.scope import Scope
from dengine_sm.application._model.tasks import Tasks, state_of
from dengine_sm.application._model.timers import (
    MILLISECOND,
    ArgumentReader,
    Scheduled,
    Timers,
    name_in,
    why_not_runnable,
)
from dengine_sm.application._runtime.calls import ORDER
from dengine_sm.application._runtime.effects import Effect, Progress
from dengine_sm.application._types.scalars import EPOCH
from dengine_sm.entries import EntryBlock
from dengine_sm.storage._overlay import Overlay
from dengine_sm.storage._rows import STATE, Rows

KINDS, ACTIONS = ("tasks", "timers"), ("retry", "cancel")
_PAGE_ITEMS = 100
_MOST_POSITIONS = 10_000
_AMONG_CRASHED = "crashed "
"""The prefix of a page cursor whose position is among the crashed timers."""
_DELETED = "was deleted when it failed, since 0.4.0 kept no arguments; 'cancel' dismisses it"
_NEEDS_CODE = "cannot run on the service's code ({}); start code that can run it, or cancel it"


def page(scope: Scope, kind: str, after: str) -> tuple[list[Json], str | None]:
    """Return some tasks or timers, and the cursor of the next ones.

    Raises:
        Rejected: `after` is no cursor.
    """
    if kind == "timers":
        return _timers_page(scope, after)
    tasks = Tasks(scope.rows)
    (rows, cursor), signatures = tasks.page(_PAGE_ITEMS, after), tasks.signatures()
    return [
        pending_tasks._task(row, signatures) | _next_attempt(scope, key) for key, row in rows
    ], cursor


def _next_attempt(scope: Scope, key: Any) -> Json:
    state = state_of(key)
    return {"state": state, "due": _time(scope, 0, key[0]) if state == "failing" else None}


def _timers_page(scope: Scope, after: str) -> tuple[list[Json], str | None]:
    """Return a page of timers, and the cursor of the next page.

    The crashed timers come before the pending timers. The first page begins with failures that
    release 0.4.0 has recorded, whose timers no longer exist because that release deleted them.
    """
    timers, failures = scope.timers, failed_timers.failures_in(scope.rows)
    shown = [
        {"id": str(number), "name": one.name, "arguments": {}} | _ended(scope, one, _DELETED)
        for number, one in failures.items()
        if not (after or number in timers)
    ]
    if not after or after.startswith(_AMONG_CRASHED):
        start = browse._position(after.removeprefix(_AMONG_CRASHED))
        crashed, resume = timers.crashed.by_number._page(start, _MOST_POSITIONS, _PAGE_ITEMS)
        problem_of = _retry_check(scope)
        for number, one in crashed:
            id = decode_prefix(one.call)[3]
            call = _call(scope, number, one.call, timers.crashed.signature(id))[0]
            shown.append(call | _ended(scope, one, problem_of(id)))
        if resume is not None:
            return shown, f"{_AMONG_CRASHED}{resume}"
        after = ""
    items, resume = timers._page(browse._position(after), _MOST_POSITIONS, _PAGE_ITEMS)
    schedules = periodic.in_force(scope.rows)
    shown += [_timer(scope, n, one, schedules.get(n), failures.get(n)) for n, one in items]
    return shown, None if resume is None else str(resume)


def _retry_check(scope: Scope) -> Callable[[bytes], str]:
    """Return a function that tells why the crashed timers of a signature cannot be retried.

    The function takes the signature's id, and returns "" if they can be retried.
    """
    cls, crashed = scope.binding.cls, scope.timers.crashed

    @cache
    def problem_of(id: bytes) -> str:
        if cls.operations:
            problem = why_not_runnable(cls, crashed.signature(id))
        # A tool's stand-in for the class has no commands, so the reason that a node stored is used.
        else:
            problem = crashed.noted_problem(id)
        return problem and _NEEDS_CODE.format(problem)

    return problem_of


def _ended(scope: Scope, failure: Failure | Crashed, problem: str) -> Json:
    shown = {"state": "failed", "due": None, "schedule": None} | _crashes(scope, failure)
    return shown | {"cannot_retry": problem} if problem else shown


def _crashes(scope: Scope, failure: Failure | Crashed) -> Json:
    at = _time(scope, 1, failure.time_ms)
    return {"failures": failure.failures, "error": failure.error, "failed_at": at}


def _call(scope: Scope, number: int, call: bytes, signature: list[Any]) -> tuple[Json, bool]:
    """Describe a timer's call; also tell whether this class can read its arguments."""
    _, name, values, _ = decode_prefix(call)
    reader = ArgumentReader.of(scope.binding.cls, signature, [])
    arguments = dict.fromkeys(signature[2], "(unknown type)")
    with suppress(Exception):  # the class was edited; constructors may raise anything
        if reader is not None:
            command = scope.binding.cls.operations[name]
            arguments = browse.shown_arguments(command, reader.decode(values))
    return {"id": str(number), "name": name, "arguments": arguments}, reader is not None


def _timer(
    scope: Scope, number: int, timer: Scheduled, schedule: object, failure: Failure | None
) -> Json:
    signature = scope.timers.signatures[decode_prefix(timer[2])[3]]
    shown, can_run = _call(scope, number, timer[2], signature)
    # A tool's stand-in for the class has no commands, and cannot tell.
    can_run |= not scope.binding.cls.operations
    state = "failed" if failure else "pending" if can_run else "waiting"
    shown["state"] = "parked" if number in scope.timers.parked else state
    shown |= {"due": _time(scope, *timer[:2]), "schedule": schedule and str(schedule)}
    if failure:
        return shown | _crashes(scope, failure)
    return shown | {"failures": crashes_of(timer[2]), "error": "", "failed_at": None}


def _time(scope: Scope, by_wall_clock: int, due_ms: int) -> str | None:
    time_ms = due_ms if by_wall_clock else due_ms - scope.elapsed_ms + scope.time_ms
    try:
        return (EPOCH + time_ms * MILLISECOND).isoformat(timespec="seconds")
    except OverflowError:
        return None


def pending_in(rows: Rows) -> dict[str, list[Json]]:
    """Name the tasks and timers that a node would run on some rows; needs no application code."""
    overlay = Overlay(rows)
    tasks, timers = Tasks(overlay), Timers(overlay)
    waiting = [*tasks.new.items(), *tasks.failing.items()]
    return {
        "tasks": [
            {"id": row[0], "name": row[2]}
            for key, row in waiting
            if state_of(key) in ("pending", "failing")
        ],
        "timers": [
            {"id": str(number), "name": name_in(timer)}
            for number, timer in timers.items()
            if number not in timers.parked
        ],
    }


def cancelling(rows: Rows, ids: Sequence[str]) -> EntryBlock:
    """Return a log entry that cancels the timers `ids` in the state `rows`.

    The entry has the log index after the last entry that `rows` has applied. The function raises
    ValueError if a timer cannot be cancelled.
    """
    overlay, progress = Overlay(rows), Progress.unpack(rows.get(STATE))
    if problems := _change_timers(overlay, "cancel", [*ids], {}):
        raise ValueError("; ".join(problems))
    times = progress.time_ms, progress.elapsed_ms
    notes = encode((*times, [order("timers", "cancel", ids)]))
    entries = Effect(progress.base, os.urandom(12), overlay.changes, notes).entries("")
    return EntryBlock(progress.index + 1, progress.term, [times], [*entries])


def order(kind: str, action: str, ids: Sequence[str]) -> bytes:
    """Encode an operator's request to retry or cancel tasks or timers, for `execute`."""
    return ORDER + encode([kind, action, [*dict.fromkeys(ids)]])


def execute(scope: Scope, request: bytes) -> tuple[bool, bytes | None]:
    """Retry or cancel all tasks or timers that an operator's request names.

    If any of them cannot be changed, none is, and the answer gives the reasons.
    """
    kind, action, ids = decode_prefix(request[len(ORDER) :])
    if kind == "tasks":
        problems = _change_tasks(scope, action, ids)
    else:
        failed = failed_timers.failures_in(scope.rows)
        problems = _change_timers(scope.rows, action, ids, failed, _retry_check(scope))
    if problems:
        return False, "; ".join([*problems, "nothing was changed"]).encode()
    return True, None


def _change_tasks(scope: Scope, action: str, ids: list[str]) -> list[str]:
    tasks = Tasks(scope.rows)
    keys, problems = tasks.keys_of(ids), []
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


def _change_timers(
    rows: Overlay,
    action: str,
    ids: list[str],
    failed: dict[int, Failure],
    problem_of: Callable[[bytes], str] = lambda id: "",
) -> list[str]:
    timers, schedules, numbers, problems = Timers(rows), periodic.in_force(rows), set(), []
    crashed = timers.crashed.by_number
    for id in ids:
        numbers.add(number := int(id) if id.isdecimal() and len(id) < 19 else 0)
        if one := crashed.get(number):
            if action == "retry" and (problem := problem_of(decode_prefix(one.call)[3])):
                problems.append(f"timer {id} {problem}")
        elif number in failed and number not in timers.parked:
            if action == "retry" and number not in timers:
                problems.append(f"timer {id} {_DELETED}")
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
            timers[number] = 0, 0, timers[number][2]
    return problems

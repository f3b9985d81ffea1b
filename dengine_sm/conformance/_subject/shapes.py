"""What each method of a plugin must return, with the advice for an author who returns another type.

The kit tests the type of a result before it uses the result. Otherwise its own code would raise,
and the finding would blame the wrong clause.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from types import CoroutineType
from typing import Any

from dengine_sm._adapters.deadline_values import whole_deadline
from dengine_sm._base.reporting.source_lines import defined_at
from dengine_sm.contract import Entry, LogId, Outcome
from dengine_sm.entries import Results
from dengine_sm.errors import ContractViolationError
from dengine_sm.storage._model import MismatchError, brief

_BYTES = bytes | bytearray | memoryview


def _is_list(value: object) -> bool:
    return isinstance(value, Collection) and not isinstance(value, Mapping | str | _BYTES)


def _is_value(value: object) -> bool:
    return value is None or isinstance(value, _BYTES)


def _is_deadline(result: object) -> bool:
    try:
        whole_deadline(result, None)
    except ContractViolationError:
        return False
    return True


def _is_scan(found: Any) -> bool:
    if not (hasattr(found, "is_cut") and isinstance(getattr(found, "last_applied", 0), LogId)):
        return False
    return isinstance(found.entries, tuple) and all(
        _is_list(row) and len(row) == 2 and all(isinstance(part, _BYTES) for part in row)
        for row in found.entries[:1]
    )


_RESULTS: Mapping[str, tuple[str, str, Callable[[Any], bool]]] = {
    "apply_chunk": (
        "APPLY-1",
        "a list with one result for each entry, also for a rejected or an empty entry, such as "
        "ApplyResult(entry.index, Outcome.APPLIED), whose value is bytes or None",
        lambda results: _is_list(results) and all(map(_is_result, results)),
    ),
    "last_applied": (
        "APPLY-2",
        "a LogId: LogId.ZERO at first, and then chunk[-1].log_id",
        lambda last: isinstance(last, LogId),
    ),
    "len": ("APPLY-2", "the number of items, as an int", lambda size: hasattr(size, "__index__")),
    "next_deadline": (
        "DET-3",
        "the elapsed_ms of the next expiry, or None",
        _is_deadline,
    ),
    "get": ("READ-3", "bytes, or None for an absent key", _is_value),
    "get_many": (
        "READ-2",
        "a list with bytes or None for each key, in the order of the keys",
        lambda values: _is_list(values) and all(map(_is_value, values)),
    ),
    "scan_prefix": (
        "READ-2",
        "ScanResult(entries, last_applied), with a tuple of pairs of bytes, and a LogId",
        _is_scan,
    ),
    "handle_query": (
        "READ-5",
        "bytes; for a malformed query, raise QueryError",
        lambda answer: isinstance(answer, _BYTES),
    ),
    "generate_snapshot_data": (
        "SNAP-1",
        "dengine_sm.snapshots.checksum_of(new_snapshot_dir), of the finished files",
        lambda checksum: isinstance(checksum, _BYTES),
    ),
}
"""For each method of a state machine: the clause that a wrong type breaks, a description of the
right type, and a function that tests a returned value.
"""
_COROUTINES = {
    "apply_chunk": "APPLY-1",
    "generate_snapshot_data": "SNAP-1",
    "apply_snapshot_from_file": "SNAP-2",
    "reset": "SNAP-2",
    "flush_async": "APPLY-2",
}
"""The methods that must be coroutines, each with the clause whose check calls it first."""

OF_ENGINES: Mapping[str, str] = {
    "get": "bytes, or None for an absent key",
    "get_many": "a list with bytes or None for each key, in the order of the keys",
    "scan": "an iterator of (key, value) pairs of bytes",
}
"""What the reads of an engine and of its views must return."""


class ShapeError(MismatchError):
    """A method has returned the wrong type. That breaks `clause`, whichever check is running."""

    clause = ""

    def __str__(self) -> str:
        return "{}: expected {}, observed {}".format(*self.args)


def _error(machine: object, method: str, clause: str, expected: str, observed: str) -> ShapeError:
    error = ShapeError(f"what {method}() returns", expected, observed + defined_at(machine, method))
    error.clause = clause
    return error


def _is_result(result: Any) -> bool:
    return (
        isinstance(getattr(result, "outcome", None), Outcome)
        and isinstance(getattr(result, "index", None), int)
        and _is_value(getattr(result, "value", 0))
    )


def returned(machine: object, method: str, value: Any) -> Any:
    """Check the type of a value that a machine's method has returned, and return that value.

    Raise `ShapeError` if the type is wrong.
    """
    clause, expected, is_right = _RESULTS[method]
    if is_right(value):
        return value

    observed = brief(value)
    if inspect.iscoroutine(value):
        value.close()  # Python would warn that it was never awaited
        remedy = "await that call" if method in _COROUTINES else "use def, not async def"
        observed = f"a coroutine; {remedy}"
    elif method == "scan_prefix":
        # A wrong id in a scan usually comes from `last_applied`. If so, this raises the error for
        # that method instead.
        read(machine, "last_applied")
    elif method == "apply_chunk" and _is_list(value):
        observed = (
            f"a list with {brief(next(result for result in value if not _is_result(result)))}"
        )

    raise _error(machine, method, clause, expected, observed)


def results_of(machine: object, entries: Sequence[Entry], results: Any) -> list[Any]:
    """Return the results of `apply_chunk` as a list.

    Raise `ShapeError` if their type is wrong, or if there is not one result for each entry.
    """
    if type(results) is not Results:  # The library builds a `Results`, so its types need no test.
        returned(machine, "apply_chunk", results)
    listed = [*results]
    if len(listed) != len(entries):
        clause, expected, _ = _RESULTS["apply_chunk"]
        observed = f"{len(listed)} results for a chunk of {len(entries)}"
        raise _error(machine, "apply_chunk", clause, expected, observed)
    return listed


def coroutine_of(machine: object, method: str, *arguments: object) -> Awaitable[Any]:
    """Call a method that must be a coroutine; raise `ShapeError` if its result is not awaitable."""
    call = getattr(machine, method)(*arguments)
    if not inspect.isawaitable(call):
        expected = "a coroutine; use async def, not def"
        raise _error(machine, method, _COROUTINES[method], expected, brief(call))
    return call


def refuse_coroutine(machine: object, answer: object) -> None:
    """Raise `ShapeError` if a workload's read has called a method that is wrongly `async def`."""
    if type(answer) is CoroutineType and answer.__name__ in _RESULTS:
        returned(machine, answer.__name__, answer)


def read(machine: object, method: str, *arguments: object, **named: object) -> Any:
    """Call a method that reads, and return its answer; raise `ShapeError` if its type is wrong."""
    return returned(machine, method, getattr(machine, method)(*arguments, **named))

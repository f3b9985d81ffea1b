"""What a state machine offers beyond the twenty methods, resolved once when it opens."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NoReturn, Protocol

import attrs

from dengine_sm._compat import arguments
from dengine_sm.contract import (
    EvaluationHost,
    Evaluator,
    ScanResult,
    StateMachine,
    SupportsDeadlines,
    SupportsEvaluation,
    SupportsOperations,
    SupportsPreparing,
    SupportsSettings,
)
from dengine_sm.errors import DEngineError
from dengine_sm.kv import Event, KeyValue, Lease, Range, RangeAnswer

CALLED_BY_THE_NODE = (SupportsPreparing, SupportsDeadlines, SupportsSettings, SupportsEvaluation)
"""The loader checks these: the node calls them without being asked."""
_OPERATIONS = ("open_evaluator", "machine_class", "request_for", "run_query", "describe_machine")


class SupportsMultiGet(Protocol):
    """A machine that reads several keys at one point in time."""

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the values, in the order of the keys."""
        ...


class SupportsRevisions(Protocol):
    """A machine with etcd's model; `KeyValueStateMachine` documents each method."""

    def range(self, request: Range, max_bytes: int | None) -> RangeAnswer: ...
    def entry_at_once(self, key: bytes) -> tuple[int, KeyValue | None] | None: ...
    def revisions(self) -> tuple[int, int]: ...
    def events(self, revision: int, key: bytes, end: bytes) -> tuple[int, list[Event]]: ...
    def leases(self) -> list[int]: ...
    def lease(self, lease: int) -> Lease | None: ...


@attrs.frozen
class Capabilities:
    """A machine's optional methods. A missing read raises; any other missing method is None."""

    machine: StateMachine
    get_many: Callable[[Sequence[bytes]], list[bytes | None]]
    scan_prefix: Callable[..., ScanResult]
    range: Callable[[Range, int | None], RangeAnswer]
    revisions: Callable[[], tuple[int, int]]
    events: Callable[[int, bytes, bytes], tuple[int, list[Event]]]
    leases: Callable[[], list[int]]
    lease: Callable[[int], Lease | None]
    query: Callable[[bytes], Any]
    """Of release d706cf8."""
    entry_at_once: Callable[[bytes], tuple[int, KeyValue | None] | None] | None
    prepare: Callable[[Any], None] | None
    next_deadline: Callable[[], int | None] | None
    times: Callable[[], tuple[int, int]] | None
    settings_command: Callable[[str], bytes | None] | None
    users: Callable[[], bytes] | None
    open_evaluator: Callable[[EvaluationHost], Evaluator] | None
    operations: SupportsOperations | None
    is_key_value: bool

    @classmethod
    def of(cls, machine: Any, name: str) -> Capabilities:
        """Look the methods up; `name` is for messages."""

        def optional(method: str) -> Any:
            found = getattr(machine, method, None)
            return found if callable(found) else None

        def read(method: str, *old_names: str) -> Any:
            found = filter(None, map(optional, (method, *old_names)))
            return next(found, partial(_lacks, name, method))

        scan_prefix = read("scan_prefix")
        if arguments.lacks_max_bytes(optional("scan_prefix")):
            scan_prefix = partial(_without_max_bytes, scan_prefix)
        return cls(
            machine,
            read("get_many", "get_multi"),
            scan_prefix,
            *map(read, ("range", "revisions", "events", "leases", "lease", "query")),
            **{
                one: optional(one) for one in ("entry_at_once", "prepare", "next_deadline", "times")
            },
            **{one: optional(one) for one in ("settings_command", "users", "open_evaluator")},
            operations=machine if all(map(optional, _OPERATIONS)) else None,
            is_key_value=getattr(machine, "snapshot_format", "").startswith("kv/"),
        )  # type: ignore[misc]  # mypy does not count the positional arguments


def _lacks(name: str, method: str, *_: object, **__: object) -> NoReturn:
    raise DEngineError(f"the state machine {name!r} has no {method}")


def _without_max_bytes(
    scan: Any, prefix: bytes, max_bytes: object, **options: Mapping[str, Any]
) -> Any:
    return scan(prefix, **options)

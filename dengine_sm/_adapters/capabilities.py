"""The optional methods of a state machine, which a node looks up once when the machine opens."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NoReturn, Protocol

from dengine_sm._adapters.deadline_values import whole_deadline
from dengine_sm._base.signatures import (
    ONLY_A_STUB,
    attribute,
    class_of,
    methods_of,
    mismatches,
    offered,
    stubs_in,
)
from dengine_sm._base.watched_rows import WatchedRows
from dengine_sm.contract import (
    EvaluationContext,
    Evaluator,
    ScanResult,
    StateMachine,
    SupportsAnswerLimit,
    SupportsDeadlines,
    SupportsDestroy,
    SupportsEngine,
    SupportsEvaluation,
    SupportsGetMany,
    SupportsMetrics,
    SupportsOperations,
    SupportsPreparing,
    SupportsQueries,
    SupportsScan,
    SupportsSettings,
    SupportsUsers,
    destroy_method,
)
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import UnsupportedError

_Events = tuple[int, list[Any]]
_PUBLIC_READS = ("get", "scan_prefix", "handle_query")
_OPERATIONS = ("open_evaluator", *methods_of(SupportsOperations))


class _SupportsRevisions(Protocol):
    """A key-value machine with revisions and leases, as in etcd.

    `KeyValueStateMachine` documents each method. The requests and answers are classes of
    `dengine_sm.kv`, which the node only passes on.
    """

    def range(self, request: Any, max_bytes: int | None) -> Any: ...
    def entry_at_once(self, key: bytes) -> tuple[int, Any] | None: ...
    def revisions(self) -> tuple[int, int]: ...
    def events(self, revision: int, key: bytes, end: bytes) -> _Events: ...
    def range_page(self, request: Any, max_bytes: int) -> Any: ...
    def read_transaction(self, transaction: Any, max_bytes: int) -> Any: ...
    def events_at_once(self, revision: int, key: bytes, end: bytes) -> _Events | None: ...
    def events_page(self, revision: int, key: bytes, end: bytes, max_bytes: int) -> _Events: ...
    def leases(self) -> list[int]: ...
    def lease(self, lease: int) -> Any: ...


class Renewals(Protocol):
    """Answers requests to renew a lease early, while a slow chunk before them is being applied.

    The leases are those of the key-value store.
    """

    def answers(self, block: EntryBlock) -> Iterator[tuple[int, bytes]]:
        """Yield the offset in `block` and the answer of each lease renewal that is sure to succeed.

        The caller has to pass the blocks in the order of the log.
        """


class _SupportsRenewals(Protocol):
    """A machine that answers lease renewals early; `KeyValueStateMachine` documents the method."""

    def renewals_during(self, chunk: EntryBlock) -> Renewals | None: ...


class SupportsReadSets(Protocol):
    """A `SupportsOperations` that records which data a query reads.

    For a client that watches a query, the node can then skip reruns while that data is unchanged.
    """

    def run_query(self, call: Any, args: Any, kwargs: Any, read: dict[Any, Any]) -> Any:
        """Run a query, and record in `read` what it has read."""

    def has_changed(self, read: dict[Any, Any]) -> bool:
        """Tell whether anything that `run_query` has recorded in `read` has changed since."""

    def changed_watches(self, watched: WatchedRows[Any]) -> list[Any]:
        """Return the waiting watches for which `has_changed` would be true."""


_STRICT = (SupportsPreparing, SupportsDeadlines, SupportsSettings, SupportsEvaluation)
"""The optional protocols that a node cannot ignore.

The node refuses a machine that has one of their methods with a wrong signature.
"""
_LENIENT = (
    SupportsScan,
    SupportsGetMany,
    SupportsQueries,
    _SupportsRevisions,
    _SupportsRenewals,
    SupportsUsers,
    SupportsOperations,
    SupportsAnswerLimit,
    SupportsDestroy,
    SupportsMetrics,
)
"""The optional protocols whose methods a node ignores if their signatures do not fit.

A machine may use names such as `events` or `users` for methods of its own.
"""
OPTIONAL_METHODS = methods_of(*_STRICT, *_LENIENT)


def check_capabilities(machine: object) -> tuple[list[str], list[str]]:
    """Compare a machine's optional methods with their protocols.

    Returns:
        The mismatches that break the contract, and the mismatches of methods that the node ignores.
        If the machine's class inherits from a protocol, every mismatch with that protocol breaks
        the contract.
    """
    broken: list[str] = []
    ignored: list[str] = []
    for protocol in (*_STRICT, *_LENIENT):
        is_strict = protocol in _STRICT or protocol in class_of(machine).__mro__
        for name in methods_of(protocol):
            method = attribute(machine, name)
            if callable(method):
                (broken if is_strict else ignored).extend(
                    mismatches(OPTIONAL_METHODS[name], method)
                )

        # A stub is a method that the machine only inherits from the protocol. A stub of
        # `SupportsEvaluation` breaks the contract: without the machine's evaluator, the bytes that
        # clients send would become log entries.
        for name in stubs_in(machine, protocol):
            (broken if protocol is SupportsEvaluation else ignored).append(f"{name}: {ONLY_A_STUB}")

    # This method has no caller but the node, so nothing else would reveal the mistake.
    metrics = inspect.getattr_static(class_of(machine), "prometheus_metrics", None)
    if isinstance(metrics, property) and not callable(attribute(machine, "prometheus_metrics")):
        ignored.append("prometheus_metrics: expected a method, observed a property")

    return broken, ignored


class Capabilities(_SupportsRevisions):
    """Holds a state machine and its optional methods, which are looked up once.

    If the machine lacks one of the `_PUBLIC_READS` or a method of `_SupportsRevisions`, the
    attribute is a function that raises `UnsupportedError`, unless `of` supplies a fallback. For any
    other missing method, the attribute is None.
    """

    machine: StateMachine
    get: Callable[[bytes], bytes | None]
    scan_prefix: Callable[..., ScanResult]
    handle_query: Callable[[bytes], bytes]
    get_many: Callable[[Sequence[bytes]], list[bytes | None]] | None
    prepare: Callable[[Any], None] | None
    next_deadline: Callable[[], int | None] | None
    times: Callable[[], tuple[int, int]] | None
    settings_command: Callable[[str], bytes | None] | None
    prometheus_metrics: Callable[[], object] | None
    users: Callable[[], bytes] | None
    open_evaluator: Callable[[EvaluationContext], Evaluator] | None
    limit_answers: Callable[[int], None] | None
    operations: SupportsOperations | None
    renewals_during: Callable[[EntryBlock], Renewals | None] | None
    is_on_server: bool
    """Whether the state is on a database server, where any read may wait for a slow write."""
    has_fast_get: bool
    """Whether `get` may run on the event loop."""
    may_be_bound: bool
    """Whether the machine's reads might work only in the thread that applies entries, as with a
    SQLite connection. If a read fails in another thread, the node then tests for that cause.

    This is assumed unless the machine declares `has_fast_get`, or has `open_evaluator`.
    """
    repeats_settings: bool
    """Whether the node calls the machine's `settings_command` every minute, and not only at its
    start. That method returns a command that puts the machine's settings into the log.
    """

    @classmethod
    def of(cls, machine: Any, name: str) -> Capabilities:
        """Look up the optional methods of a machine; error messages call the machine `name`."""
        stubs = stubs_in(machine, StateMachine, *_STRICT, *_LENIENT)

        def optional(method: str) -> Any:
            """Return a method; None if it is missing or a stub, or has a wrong signature."""
            candidate = attribute(machine, method)
            fits = method not in OPTIONAL_METHODS or not mismatches(
                OPTIONAL_METHODS[method], candidate
            )
            return candidate if fits and callable(candidate) and method not in stubs else None

        members = {method: optional(method) for method in inspect.get_annotations(cls)}
        for read in (*_PUBLIC_READS, *methods_of(_SupportsRevisions)):
            missing = read if read in _PUBLIC_READS else f"key-value revisions or leases ({read})"
            members[read] = optional(read) or partial(_raise_missing, name, missing)

        if "get" not in stubs:
            # The method is looked up at each call, because a running machine may rebind it.
            members["get"] = lambda key: machine.get(key)

        if (next_deadline := members["next_deadline"]) is not None:
            members["next_deadline"] = lambda: whole_deadline(next_deadline(), machine)

        events = members["events"]

        declares_fast = attribute(machine, "has_fast_get") is True
        # Only a machine that stores its state outside its directory has `destroy_state`. Such a
        # state is on a server, which can be slow.
        is_on_server = destroy_method(machine) is not None
        is_fast = declares_fast and not is_on_server
        members.update(
            is_on_server=is_on_server,
            has_fast_get=is_fast,
            may_be_bound=not (declares_fast or members["open_evaluator"]),
            machine=machine,
            entry_at_once=(is_fast and optional("entry_at_once")) or (lambda key: None),
            read_transaction=optional("read_transaction") or _not_implemented,
            events_at_once=optional("events_at_once") or events,
            events_page=optional("events_page")
            or (lambda revision, key, end, _: events(revision, key, end)),
            operations=machine if all(map(optional, _OPERATIONS)) else None,
            repeats_settings=attribute(machine, "repeats_settings") is not False,
        )

        capabilities = cls()
        vars(capabilities).update(members)
        return capabilities


def is_offered(read: object) -> bool:
    """Tell whether a read of `Capabilities` is the machine's, and does not only raise for it."""
    return not (isinstance(read, partial) and read.func is _raise_missing)


def engine_of(machine: object) -> Any:
    """Return a machine's storage engine; None without `SupportsEngine`."""
    owner = offered(machine, SupportsEngine)
    return None if owner is None else owner.storage_engine


def length_of(machine: Any) -> int | None:
    """Return a machine's `len()`; None if that fails, since a node can run without it."""
    try:
        return int(machine.len())
    except Exception:
        return None


def is_reproducible(machine: object) -> bool:
    """Tell whether a machine declares that equal states give identical snapshots."""
    return attribute(machine, "has_reproducible_snapshots") is True


def _not_implemented(*_: object) -> NoReturn:
    raise NotImplementedError("the state machine answers transactions only through the log")


def _raise_missing(name: str, method: str, *_: object, **__: object) -> NoReturn:
    raise UnsupportedError(f"the state machine {name!r} has no {method}")

"""Compares the methods of a state machine or a log with its protocol, and calls none of them."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any

from dengine_sm._base.signatures import (
    ONLY_A_STUB,
    attribute,
    class_of,
    methods_of,
    mismatches,
    stubs_in,
)
from dengine_sm._base.source_lines import defined_at
from dengine_sm._capabilities import check_capabilities
from dengine_sm.contract import StateMachine
from dengine_sm.errors import ContractViolationError
from dengine_sm.log.contract import CommitLog, SharedCommitLog
from dengine_sm.log.store import LogStore
from dengine_sm.storage.engine import SupportsSharedReaders

_STORE_ATTRIBUTES: Mapping[str, tuple[str, Callable[[Any], bool]]] = {
    "name": ("text that is not empty", lambda one: isinstance(one, str) and one != ""),
    "max_record_bytes": (
        "an int of at least 32768",
        lambda one: isinstance(one, int) and one >= 32 << 10,
    ),
    "max_bytes": (
        "at least 32768, or math.inf",
        lambda one: isinstance(one, int | float) and one >= 32 << 10,
    ),
}

_SNAPSHOT_METHODS = "generate_snapshot_data", "apply_snapshot_from_file"
_NEEDED: Mapping[type, str] = {
    StateMachine: "apply_chunk last_applied generate_snapshot_data apply_snapshot_from_file",
    SupportsSharedReaders: "open_shared_reader",
    CommitLog: "append follow bytes_since",
    SharedCommitLog: "read_barrier",
    LogStore: "open append read tail write_blob read_blob read_manifest swap_manifest members",
}
"""For each protocol, the methods that a class must implement rather than inherit as stubs.

`Engine` needs no entry, because its required methods are abstract.
"""

logger = logging.getLogger("dengine_sm.node")


def check_instance(name: str, machine: object) -> None:
    """Check the methods of a machine that may hold data; none of them is called.

    Raises:
        PluginError: `findings` has everything that was found.
    """
    findings = check_and_warn(name, machine)
    if findings == [f"{one}: {ONLY_A_STUB}" for one in _SNAPSHOT_METHODS]:
        # Release 0.4.0 runs an instance whose two snapshot methods are stubs. It writes no
        # snapshot, so its log stays whole.
        _warn_of_stubs(machine, StateMachine)
    else:
        refuse("state machine", name, findings, machine)


def check_can_install(machine: object) -> None:
    """Raise `PluginError` if `apply_snapshot_from_file` is a stub, which would lose the state."""
    if (name := "apply_snapshot_from_file") in stubs_in(machine, StateMachine):
        refuse("state machine", type(machine).__name__, [f"{name}: {ONLY_A_STUB}"], machine)


def check_shared_reader(name: str, engine: object) -> None:
    """Check the signature of an engine's `open_shared_reader`, without calling it.

    Raises:
        PluginError: `findings` has everything that was found.
    """
    refuse("state machine", name, missing_in(engine, SupportsSharedReaders), engine)


def check_log(name: str, log: object, *, is_open: bool = False) -> None:
    """Check the methods of a commit log and of its store, and their attributes once it is open.

    Raises:
        PluginError: `findings` has everything that was found.
    """
    protocols = (CommitLog, SharedCommitLog) if attribute(log, "is_shared") else (CommitLog,)
    findings = missing_in(log, *protocols)
    names = [
        name for of in protocols for name, one in vars(of).items() if isinstance(one, property)
    ]
    has_store = attribute(type(log), "has_log_store")
    if has_store and (of_store := _store_findings(attribute(log, "store"), is_open)):
        findings += [f"store.{finding}" for finding in of_store]
        names = []  # the log's properties are derived from the store's attributes
    for one in names if is_open else ["is_shared"]:
        value = attribute(log, one)
        if value is None or callable(value):
            findings.append(f"{one}: {'missing' if value is None else 'expected a property'}")
    refuse("commit log", name, findings, log)
    if not is_open:
        _warn_of_stubs(log, *protocols)
        _warn_of_stubs(attribute(log, "store"), LogStore)


def check_store(store: object, *, is_open: bool = False) -> None:
    """Check the methods of a `LogStore`, and its limits once it is open.

    Raises:
        PluginError: `findings` has everything that was found.
    """
    refuse("log store", type(store).__name__, _store_findings(store, is_open), store)


def _store_findings(store: object, is_open: bool) -> list[str]:
    findings = missing_in(store, LogStore)
    for name, (expected, is_valid) in _STORE_ATTRIBUTES.items():
        value = attribute(store, name)
        if (is_open or name == "name") and not is_valid(value):
            # Only numbers are quoted, because another value may reveal the store's options.
            shown = repr(value) if isinstance(value, int | float) else type(value).__name__
            problem = "missing" if value is None else f"expected {expected}, observed {shown}"
            findings.append(f"{name}: {problem}")
    return findings


def check_structure(machine: Any) -> list[str]:
    """Compare a machine's methods with the contract's; return what differs."""
    return check_capabilities(machine)[0] + missing_in(machine, StateMachine)


def check_and_warn(name: str, machine: object) -> list[str]:
    """Return the findings of `check_structure`, and log what the node will tolerate."""
    for finding in check_capabilities(machine)[1]:
        located = _located(finding, machine)
        logger.warning("the node ignores a method of the state machine %r: %s", name, located)
    if not (findings := check_structure(machine)):
        _warn_of_stubs(machine, StateMachine)
    return findings


def _warn_of_stubs(owner: object, *protocols: type) -> None:
    if stubs := stubs_in(owner, *protocols):
        logger.warning(
            "%s%s inherits only the protocol's stub, which does nothing, for: %s",
            *(class_of(owner).__name__, defined_at(owner, ""), ", ".join(stubs)),
        )


def missing_in(owner: object, *protocols: type) -> list[str]:
    """Return a finding for each method that is missing, does not fit, or is only a stub."""
    return [
        finding
        for name, expected in methods_of(*protocols).items()
        for finding in mismatches(expected, attribute(owner, name))
    ] + [
        f"{name}: {ONLY_A_STUB}"
        for protocol in protocols
        for name in stubs_in(owner, protocol)
        if name in _NEEDED.get(protocol, "").split()
    ]


def _located(finding: str, owner: object) -> str:
    """Add the file and line of the member that a finding begins with, such as `store.read`."""
    part, _, name = finding.partition(":")[0].rpartition(".")
    return finding + defined_at(attribute(owner, part) if part else owner, name)


def refuse(kind: str, name: str, findings: list[str], owner: object = None) -> None:
    """Raise a `ContractViolationError` that lists the findings, unless there are none.

    Each finding names a member of `owner`, the checked object, and gets that member's file and
    line.
    """
    if findings:
        places = "1 place" if len(findings) == 1 else f"{len(findings)} places"
        text = f"the {kind} {name!r} breaks the contract in {places}:"
        lines = [text, *(_located(finding, owner) for finding in findings)]
        raise ContractViolationError("\n  - ".join(lines), name=name, findings=findings)

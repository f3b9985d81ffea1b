"""Finds the lines of the plugin's source code that a finding points to."""

from __future__ import annotations

import linecache
import re
from collections.abc import Iterable

from dengine_sm._adapters.simple.adapter import Adapter
from dengine_sm._base.reporting.source_lines import defined_at
from dengine_sm.conformance._harness.findings import Finding
from dengine_sm.conformance._subject.subject import engine_of
from dengine_sm.kv import KeyValueStateMachine

_PLACE = re.compile(r"(?:^|\()(/[^()\n]+\.py):(\d+)")
_METHODS = {
    "START-1": ("__init__", "__init__", "__init__"),
    "START": ("__init__", "start stop", "open close"),
    "CRASH-2": ("", "flush start", "flush write"),
    "CRASH-3": ("", "flush", "flush"),
    "CRASH": ("", "apply_chunk flush", "write"),
    "SNAP-1": ("save", "generate_snapshot_data", "view"),
    "SNAP-3": ("save", "generate_snapshot_data", "view"),
    "SNAP": ("save load", "generate_snapshot_data apply_snapshot_from_file", "view"),
    "READ-1": ("get", "apply_chunk get", "write get"),
    "READ-2": ("scan_prefix", "scan_prefix", "view"),
    "READ-5": ("query", "handle_query", ""),
    "READ-6": ("prometheus_metrics", "prometheus_metrics", ""),
    "READ": ("get", "get", "get"),
    "SHARE": ("", "", "open_shared_reader"),
    "DET-3": ("next_deadline on_deadline", "apply_chunk", "write"),
    "DET-1": ("apply query", "apply_chunk", "write"),
    "": ("apply", "apply_chunk", "write"),
}
"""The methods whose source a finding points to, by a prefix of the id of the broken clause. Each
value has three lists of names, separated by spaces: for a `SimpleStateMachine`, for a full
`StateMachine`, and for an engine.
"""
_OF_SNAPSHOTS = "the node's snapshot", "checksum of a snapshot after an install"
"""The findings that point to saving and loading, whichever clause they break."""
_CLAUSES_OF_CALLS = {
    "START-2": "__init__ start stop open close",
    "APPLY-1": "write",
    "APPLY-5": "apply apply_chunk flush flush_async last_applied len next_deadline on_deadline",
    "SNAP-1": "save generate_snapshot_data",
    "SNAP-2": "load apply_snapshot_from_file reset",
    "READ-1": "get get_many scan_prefix view scan",
    "READ-5": "query handle_query",
    "READ-6": "prometheus_metrics",
}
"""For each clause, the methods of a machine or an engine whose hang counts as breaking it."""


def clause_of_hang(hang: Finding) -> str:
    """Return the clause that a hang breaks, judging by the names of the methods that hang.

    The result is empty if those methods belong to no clause, or to several, as when they block each
    other.
    """
    names = re.findall(r"(?:^|meanwhile, )\S*?(\w+)\(", f"{hang.what} {hang.observed}")
    clauses = [
        clause for clause, methods in _CLAUSES_OF_CALLS.items() if {*methods.split()} & {*names}
    ]
    return clauses[0] if len(clauses) == 1 else ""


def source_of(finding: Finding, clause: str, machine: object) -> str:
    """Return the source lines to show with a finding, each as `file:line: text`.

    These are the lines that the finding's text names. If it names none, they are the first lines of
    the methods that are responsible for the clause.
    """
    if named := finding.source or lines_at([finding.what, *finding.observed.splitlines()]):
        return named
    if finding.what.startswith(_OF_SNAPSHOTS):
        clause = "SNAP-2"

    of_simple, of_full, of_engine = next(
        _METHODS[prefix] for prefix in _METHODS if clause.startswith(prefix)
    )
    if isinstance(machine, Adapter):
        owner = machine.runner.cls
        names = of_simple.split()
    elif type(machine) is KeyValueStateMachine:
        owner = engine_of(machine)
        names = of_engine.split()
    else:
        owner = type(machine)
        names = of_full.split()

    if (call := re.match(r"(\w+)\(", finding.what)) and hasattr(owner, call[1]):
        names.insert(0, call[1])
    return lines_at(defined_at(owner, name) for name in names)


def lines_at(texts: Iterable[str]) -> str:
    """Return the source lines that some texts refer to, each as `file:line: text`.

    A text refers to a line by a location such as `(/path/file.py:12)`. Only its last one counts.
    """
    places = dict.fromkeys(place for text in texts for place in _PLACE.findall(text)[-1:])
    return "\n".join(
        f"{file}:{line}: {linecache.getline(file, int(line)).strip()}" for file, line in places
    )

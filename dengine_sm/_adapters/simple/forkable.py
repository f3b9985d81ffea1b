"""Reads and checks the declaration `has_forkable_state`."""

from __future__ import annotations

from typing import TypeGuard

from dengine_sm._adapters.simple import sqlite
from dengine_sm._adapters.simple.adapter import Adapter
from dengine_sm._adapters.simple.attributes import slots_of
from dengine_sm._adapters.simple.runner import Runner
from dengine_sm._base.signatures import attribute

_NAME = "has_forkable_state"


def is_forkable(machine: object) -> TypeGuard[Adapter]:
    """Tell whether a machine has four methods, and declares `has_forkable_state`."""
    return isinstance(machine, Adapter) and attribute(machine, _NAME) is True


def declaration_findings(machine: object) -> list[str]:
    """Return a message if a machine declares `has_forkable_state`, and a node would ignore that."""
    declared = attribute(machine, _NAME)
    if declared is None or declared is False:
        return []

    if not isinstance(machine, Adapter):
        return [
            f"{_NAME}: a node forks only a class with apply, query, save and load. Remove the "
            "declaration; generate_snapshot_data can pin the state, and write it while commands go "
            "on"
        ]
    if declared is not True:
        return [f"{_NAME}: expected True or False, observed {type(declared).__name__}"]
    if attribute(machine.generate_snapshot_data, "__func__") is not Adapter.generate_snapshot_data:
        return [f"{_NAME}: a child calls save, but generate_snapshot_data has been replaced"]
    return []


def file_findings(machine: object) -> list[str]:
    """Return a message if a running machine declares `has_forkable_state`, and keeps a file."""
    if not is_forkable(machine):
        return []

    runner = machine.runner
    if not (name := runner.thread.call(lambda: kept_file(runner))):
        return []
    return [
        f"{_NAME}: the machine keeps the file {name!r}, which commands could change while a forked "
        "child saves. Keep the whole state in memory, or remove the declaration"
    ]


def kept_file(runner: Runner) -> str:
    """Return the name of a file that a machine keeps, or ""; call this in the machine's thread."""
    files = [*runner.directory.iterdir()]

    # The file that `load` has got is outside the directory, and `load` may have kept it open.
    for db in sqlite.connections_of(runner.machine(), slots_of(runner.cls)).values():
        files += sqlite.files_of(db)
    return min(files).name if files else ""

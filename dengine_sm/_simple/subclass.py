"""Runs a subclass of `SimpleStateMachine`, whose one object gets a new state at each start.

Nothing is stored in the machine: its attributes are the author's, whose `save` may write all of
`vars(self)`. So two tables have the rest, by the id of the machine, which need not be hashable.
"""

from __future__ import annotations

import copy
import copyreg
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

from dengine_sm._base.signatures import mismatches
from dengine_sm._simple.definition import DECLARATIONS, violation
from dengine_sm._simple.runner import Runner

T = TypeVar("T")

RUNNERS: dict[int, SubclassRunner] = {}
"""For the machines whose class was called with a directory."""
_SUPPLIED: dict[int, dict[str, Any]] = {}
"""For plain objects and copies: their `entry`, `directory` and `loaded_format`."""


class SubclassRunner(Runner):
    """The runner of one machine, for as long as that exists.

    Args:
        machine: has no state yet.
        directory: the one that its class was called with.
        init: gives a machine the empty state.
    """

    def __init__(self, machine: Any, directory: Path, init: Callable[[Any], object]) -> None:
        super().__init__(type(machine), directory)
        self.machine, self._init = weakref.ref(machine), init
        self.patches: dict[str, Any] = {}
        """The methods that a program has assigned to the machine; see `names.py`."""
        _keep(RUNNERS, machine, self)

    def _initialize(self) -> None:
        self._init(machine := self.machine())
        # The node reads these before a start, and would miss them.
        if late := sorted(DECLARATIONS & vars(machine).keys() - self._not_state):
            raise violation(self.cls, *(f"{name}: expected a class attribute" for name in late))

    def _release(self) -> None:
        machine = self.machine()
        try:
            # The author's own `close`, such as one that closes a ticket, takes arguments.
            (self.close if mismatches(Runner.close, machine.close) else machine.close)()
        finally:
            for name in vars(machine).keys() - self._not_state:
                del vars(machine)[name]


def runner_of(machine: object) -> SubclassRunner | None:
    """Return the runner of a machine; that of a copy is the one whose thread uses it."""
    return RUNNERS.get(id(machine)) or next(
        (one for one in [*RUNNERS.values()] if one.thread.is_current), None
    )


def supplied_to(machine: object) -> dict[str, Any]:
    """Return what a test or its original has given an object; the caller may add to that."""
    if id(machine) not in _SUPPLIED:
        _keep(_SUPPLIED, machine, {})
    return _SUPPLIED[id(machine)]


def copy_of(machine: T, inherited: Callable[[], T] | None) -> T:
    """Copy a machine as `copy.copy` would, together with what a node or a test has given it."""
    if inherited is not None:
        duplicate = inherited()
    else:
        reduce = copyreg.dispatch_table.get(type(machine))
        parts = reduce(machine) if reduce else machine.__reduce_ex__(4)
        if isinstance(parts, str):  # the name of a global
            return machine
        duplicate = vars(copy)["_reconstruct"](machine, None, *parts)  # it has no public form
    supplied = supplied_to(duplicate)
    supplied.update(supplied_to(machine))
    if runner := runner_of(machine):
        supplied.update(
            entry=runner.entry, directory=runner.directory, loaded_format=runner.loaded_format
        )
    return duplicate


def _keep(table: dict[int, T], machine: object, value: T) -> None:
    table[id(machine)] = value
    weakref.finalize(machine, table.pop, id(machine)).atexit = False

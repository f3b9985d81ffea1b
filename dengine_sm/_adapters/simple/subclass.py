"""Runs a subclass of `SimpleStateMachine`; the same object gets a new state at each start.

This package stores nothing in the machine: its attributes are the author's, whose `save` may write
all of `vars(self)`. Two tables hold this package's data instead. They are keyed by `id(machine)`,
because a machine need not be hashable.
"""

from __future__ import annotations

import copy
import copyreg
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

from dengine_sm._adapters.simple.definition import DECLARATIONS, violation
from dengine_sm._adapters.simple.runner import Runner
from dengine_sm._base.signatures import mismatches

T = TypeVar("T")

RUNNERS: dict[int, SubclassRunner] = {}
"""The runner of each machine whose class was called with a directory, by `id(machine)`."""
_SUPPLIED: dict[int, dict[str, Any]] = {}
"""The `entry`, `directory` and `loaded_format` of each object without a runner, by its `id`.

Such an object was built for a unit test, or is a copy of a machine.
"""


class SubclassRunner(Runner):
    """Calls the methods of one `SimpleStateMachine` object, and lives as long as that object.

    Args:
        machine: the author's object, which has no state yet.
        directory: the directory with which the machine's class was called.
        init: gives a machine the empty state.
    """

    def __init__(self, machine: Any, directory: Path, init: Callable[[Any], object]) -> None:
        super().__init__(type(machine), directory)
        self.machine = weakref.ref(machine)
        self._init = init
        self.patches: dict[str, Any] = {}
        """The functions that were assigned to the machine from outside its thread, by name.

        An example is a test's `machine.flush = fake`. The node calls them in place of the methods.
        """
        _keep(RUNNERS, machine, self)

    def _initialize(self) -> None:
        machine = self.machine()
        self._init(machine)
        # The node reads declarations such as `snapshot_format` before the start, so it would miss
        # any that `__init__` sets.
        if late := sorted(DECLARATIONS & vars(machine).keys() - self._not_state):
            raise violation(self.cls, *(f"{name}: expected a class attribute" for name in late))

    def _release(self) -> None:
        machine = self.machine()
        try:
            # A `close` that needs arguments has another purpose, such as closing a ticket.
            (self.close if mismatches(Runner.close, machine.close) else machine.close)()
        finally:
            for name in vars(machine).keys() - self._not_state:
                del vars(machine)[name]


def runner_of(machine: object) -> SubclassRunner | None:
    """Return the `SubclassRunner` that runs a `SimpleStateMachine` object, or None.

    An object may have no runner of its own, such as a copy that `apply` has made. If the caller is
    in a machine's thread, the result is then the runner of that thread.
    """
    return RUNNERS.get(id(machine)) or next(
        (runner for runner in [*RUNNERS.values()] if runner.thread.is_current), None
    )


def supplied_to(machine: object) -> dict[str, Any]:
    """Return the dict with `entry`, `directory` and `loaded_format` of a machine that no node runs.

    A node normally supplies these attributes. Here a unit test has set them, or they were copied
    from another machine. The caller sets one by writing to the dict.
    """
    if id(machine) not in _SUPPLIED:
        _keep(_SUPPLIED, machine, {})
    return _SUPPLIED[id(machine)]


def copy_of(machine: T, inherited: Callable[[], T] | None) -> T:
    """Return a shallow copy of a `SimpleStateMachine`, as `copy.copy` would.

    The copy also gets the machine's `entry`, `directory` and `loaded_format`, which are stored
    outside the object. `inherited` is the `__copy__` of a base class, if there is one.
    """
    if inherited is not None:
        duplicate = inherited()
    else:
        reduce = copyreg.dispatch_table.get(type(machine))
        parts = reduce(machine) if reduce else machine.__reduce_ex__(4)
        if isinstance(parts, str):  # the name of a global
            return machine
        # `copy` has no public function that builds an object from the result of `__reduce_ex__`.
        duplicate = vars(copy)["_reconstruct"](machine, None, *parts)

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

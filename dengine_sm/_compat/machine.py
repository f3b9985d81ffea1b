"""Methods that `Machine` had in the second 0.1 preview. A command or field may shadow each."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from copy import deepcopy
from typing import Any

from dengine_sm.application._containers.containers import copied
from dengine_sm.application._model import schema_change
from dengine_sm.application._model.binding import Binding
from dengine_sm.application._model.scope import BareScope, OwnRows
from dengine_sm.storage._overlay import Overlay


def run(
    self: Any,
    function: Callable[..., Any],
    args: Any,
    kwargs: Any,
    *,
    read_only: bool,
    finish: Callable[[Any], Any] | None = None,
) -> Any:
    """Call a method, and roll back what it changed if it raises."""
    # A query's result may hold containers of the state, which the scope expects `finish` to copy.
    finish_copy = (lambda result: finish(copied(result))) if finish and read_only else finish
    return self.__scope__.run(function, args, kwargs, read_only, finish_copy, machine=self)


def commit(self: Any) -> None:
    """Make the changes that were made outside of any command final."""
    if isinstance(scope := self.__scope__, BareScope) and not scope.rows.has_savepoint:
        scope.commit()


def seed(self: Any, seed: tuple[int, ...]) -> None:
    """Choose the random numbers of the next command."""
    self.__scope__.seed = seed


def set_times(self: Any, time_ms: int, elapsed_ms: int) -> None:
    """Set the times for the commands that follow."""
    self.__scope__.set_times(time_ms, elapsed_ms)


def pinned(self: Any) -> Any:
    """Return a machine that keeps showing the present state."""
    return deepcopy(self)


def unpin(self: Any, view: Any) -> None:
    """Do nothing: the `view` that `pinned` returns is a plain copy, which needs no release."""


def upgraded(self: Any, target: Any) -> Any:
    """Return a copy of the machine, converted to `target`, a later version of its class."""
    rows = Overlay(OwnRows(self.__scope__.rows.scan(b"", None)))
    schema_change.adopt(rows, target, target.version)
    schema_change.build_indexes(rows, Binding(target, rows))
    machine = object.__new__(target)
    BareScope(machine, dict(rows.scan(b"", None)))
    machine.__scope__.set_times(self.__scope__.time_ms, self.__scope__.elapsed_ms)
    return machine


def settle(self: Any) -> Iterator[None]:
    """Do nothing, and return an empty iterator.

    This method used to convert stored values after an upgrade. They are now converted when read.
    """
    return iter(())

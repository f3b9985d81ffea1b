"""Decides what a program has given, and returns a machine that has the twenty methods.

The loader, `connect` and the kit get their machines here, so no other code meets an author's names.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, cast

from dengine_sm._simple import SimpleStateMachine, sqlite
from dengine_sm._simple.adapter import Adapter
from dengine_sm._simple.names import SubclassAdapter
from dengine_sm._simple.plain import PlainAdapter, is_plain, plain_class_of, with_keywords
from dengine_sm._simple.subclass import RUNNERS
from dengine_sm.contract import Entry, StateMachine
from dengine_sm.errors import ContractViolationError


def construct(factory: Any, directory: Path, *options: object) -> StateMachine:
    """Return the `StateMachine` of a factory. A plain class is not called before the start."""
    if cls := plain_class_of(factory):
        return PlainAdapter(cls, directory, with_keywords(cls, factory, *options))
    made = factory(directory, *options)
    if not is_plain_object(made):
        return cast("StateMachine", made)
    sqlite.close_all(made)  # it only shows what the function returns

    def create(files: Path) -> object:
        if (machine := factory(files, *options)) is made:
            raise _not_new(made)
        return machine

    return PlainAdapter(type(made), directory, create)


def adapter_of(machine: Any) -> Any:
    """Return the adapter of a `SimpleStateMachine`, and any other `StateMachine` as it is.

    Raises:
        PluginError: it is a plain object, whose empty state a node could not create again.
    """
    if runner := RUNNERS.get(id(machine)):
        return SubclassAdapter(runner)
    if SimpleStateMachine in type(machine).__mro__ or is_plain_object(machine):
        raise _not_new(machine)
    return machine


def adapted(factory: Any) -> Callable[[Path], Any]:
    """Return a factory whose machines have the twenty methods, and none of an author's."""
    return partial(_create_adapted, factory)


def _create_adapted(factory: Any, directory: Path) -> Any:
    return adapter_of(construct(factory, directory))


def authors_object(machine: Any) -> Any:
    """Return the object whose attributes hold the state of a running machine."""
    return machine.runner.machine() if isinstance(machine, Adapter) else machine


def entry_that_raised(machine: Any, error: BaseException) -> Entry | None:
    """Return the `self.entry` of an `apply` that has raised; None if its class has no such name."""
    if not isinstance(machine, SubclassAdapter) or machine.runner.thread.failure is not error:
        return None
    has_entry = getattr(machine.runner.cls, "entry", None) is SimpleStateMachine.entry
    return machine.runner.failed_entry if has_entry else None


def read_as_author(read: Callable[[Any], Any], machine: Any) -> Any:
    """Call an author's function with the author's object, where that is safe."""
    if isinstance(machine, PlainAdapter):  # a subclass's reads find the thread by themselves
        return machine.runner.thread.call(lambda: read(authors_object(machine)))
    return read(authors_object(machine))


def is_plain_object(machine: object) -> bool:
    """Tell whether an object has the four methods, and does not forward the twenty."""
    has_twenty = hasattr(machine, "apply_chunk") and hasattr(machine, "last_applied")
    return not has_twenty and is_plain(type(machine))


def _not_new(machine: object) -> ContractViolationError:
    name = type(machine).__name__
    finding = (
        f"expected the class {name}, observed an object of it: a node creates the empty state at "
        f"each start. To pass arguments, use functools.partial({name}, name=value)"
    )
    return ContractViolationError(finding, name=name, findings=[finding])

"""Remembers the trial runs that have passed in this process, so that a further start skips them.

A trial is skipped if the machine has equal options and unchanged code. Its code is unchanged while
each attribute of its classes, and of their modules, is still the same object. For an installed
plugin, all modules in the packages of those classes count.

A change inside an attribute's value, such as a new item of a dict, therefore goes unnoticed.
"""

from __future__ import annotations

import os
import sys
import weakref
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from importlib.metadata import EntryPoint
from types import ModuleType
from typing import NamedTuple

from dengine_sm._base.signatures import class_of
from dengine_sm.contract import StateMachine, Survives
from dengine_sm.plugins._loader.outage import as_written
from dengine_sm.plugins._loader.structure import storage_engine_of

_REMEMBERED = 16
"""The number of passed trials that a process remembers."""
_HELD_TYPES = (str, bytes, int, float, property, classmethod, staticmethod)
"""The types of the attributes that are kept alive, because they allow no weak reference."""


class Observations(NamedTuple):
    """What a trial run has learnt about a state machine that it accepts."""

    shares_state: bool = False
    """Whether two machines from the same factory share their state."""
    empty_len: int | None = None
    """The `len()` of a new machine, if it is known."""


class Recipe(NamedTuple):
    """How the machines of a trial are constructed."""

    origin: object
    """The `EntryPoint` of a plugin, or else the class or function that the program has given."""
    options: object


class _Passed(NamedTuple):
    """A trial that has passed."""

    settings: object
    code: _Code
    observations: Observations


class _Code:
    """The identities of some objects, which this keeps from being garbage-collected only if needed.

    A module's variable may be a connection or large data, which the program must be able to drop.
    """

    def __init__(self, objects: list[object]) -> None:
        self._ids = [*map(id, objects)]

        # A new object may get the id of a freed one, so an id counts only while its object lives.
        self._held = [value for value in objects if type(value) in _HELD_TYPES]
        self._references = [
            weakref.ref(value) for value in objects if type(value).__weakrefoffset__
        ]

    def consists_of(self, objects: list[object]) -> bool:
        """Tell whether `objects` are the very same objects."""
        is_alive = all(reference() is not None for reference in self._references)
        return is_alive and self._ids == [*map(id, objects)]


_passed: deque[_Passed] = deque(maxlen=_REMEMBERED)


def recall(recipe: Recipe, survives: Survives, sample: StateMachine) -> Observations | None:
    """Return what an earlier trial of the same machine has observed; None if none has passed.

    `sample` is a machine that was just constructed by the recipe.
    """
    if not _passed:
        return None

    objects = _code_of(recipe, sample)
    for passed in _passed.copy():  # another thread may add one meanwhile
        with suppress(Exception):  # an option may be unset, or may refuse a comparison
            if passed.code.consists_of(objects) and passed.settings == _settings(recipe, survives):
                return passed.observations
    return None


def remember(
    recipe: Recipe, survives: Survives, sample: StateMachine, observations: Observations
) -> None:
    """Note that a machine has just passed its trial."""
    code = _Code(_code_of(recipe, sample))
    with suppress(Exception):  # an option may be unset, or may refer to itself
        _passed.append(_Passed(_settings(recipe, survives), code, observations))


def _settings(recipe: Recipe, survives: Survives) -> object:
    """Return a copy of the values that have to be equal for a trial to count again."""
    origin = recipe.origin
    entry_point = (origin.name, origin.value) if isinstance(origin, EntryPoint) else ()
    arguments = (origin.args, origin.keywords) if isinstance(origin, partial) else ()

    # A forked child needs a trial of its own, because a database may hang without its threads.
    return os.getpid(), entry_point, survives, as_written(arguments), as_written(recipe.options)


def _code_of(recipe: Recipe, sample: StateMachine) -> list[object]:
    """Return a machine's factory and classes, and the attributes of its classes and modules."""
    classes = [*class_of(sample).__mro__, *type(recipe.options).__mro__]
    if (engine := storage_engine_of(sample)) is not None:
        classes += type(engine).__mro__

    objects: list[object] = [*classes]
    module_names = [cls.__module__ for cls in classes]
    if isinstance(recipe.origin, EntryPoint):
        modules = _modules_beside([*module_names, recipe.origin.module])
    else:
        factory = recipe.origin.func if isinstance(recipe.origin, partial) else recipe.origin
        objects.append(factory)
        # A program's own package may be so large that looking at it costs more than the trial.
        modules = _modules_named([*module_names, getattr(factory, "__module__", "")])

    return objects + _attributes_of([*classes, *modules])


def _modules_named(names: Iterable[str]) -> list[ModuleType]:
    """Return these modules, without those of the standard library and of dengine-sm."""
    modules = (sys.modules.get(name) for name in dict.fromkeys(names) if _package_of(name))
    return [module for module in modules if isinstance(module, ModuleType)]


def _modules_beside(names: Iterable[object]) -> list[ModuleType]:
    """Return the loaded modules of the packages that have the named modules."""
    packages = {_package_of(name) for name in names} - {""}
    return [
        module
        for name, module in sys.modules.copy().items()
        if name.partition(".")[0] in packages and isinstance(module, ModuleType)
    ]


def _package_of(module_name: object) -> str:
    """Return the top-level package of a module; empty for the standard library and dengine-sm."""
    package = str(module_name).partition(".")[0]
    return "" if package == "dengine_sm" or package in sys.stdlib_module_names else package


def _attributes_of(owners: list[type | ModuleType]) -> list[object]:
    """Return the attributes of classes and modules, and of the classes and modules among these."""
    attributes = [value for owner in owners for value in _namespace_of(owner).values()]

    imported = {id(value): value for value in attributes if _has_code(value)}
    for owner in owners:
        imported.pop(id(owner), None)

    return attributes + [
        value for owner in imported.values() for value in _namespace_of(owner).values()
    ]


def _has_code(value: object) -> bool:
    """Tell whether a value is a class, or a module outside the standard library and dengine-sm."""
    # `isinstance` would wake a lazy proxy, such as Django's settings.
    if issubclass(type(value), ModuleType):
        return bool(_package_of(_namespace_of(value).get("__name__", "")))
    return issubclass(type(value), type)


def _namespace_of(owner: object) -> dict[str, object]:
    """Return a copy of the attributes of a class or a module; this loads no lazy module."""
    namespace: dict[str, object] = object.__getattribute__(owner, "__dict__").copy()
    return namespace

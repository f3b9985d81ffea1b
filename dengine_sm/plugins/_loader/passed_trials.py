"""Remembers the trial runs that have passed in this process, so that a further start skips them.

A trial is skipped if the machine has the same factory and classes, and equal options. A class that
is patched after its trial gets no second one, although its methods are checked again.
"""

from __future__ import annotations

import os
from collections import deque
from contextlib import suppress
from functools import partial
from importlib.metadata import EntryPoint
from typing import NamedTuple

from dengine_sm._base.signatures import class_of
from dengine_sm.contract import StateMachine, Survives
from dengine_sm.plugins._loader.outage import as_written
from dengine_sm.plugins._loader.structure import storage_engine_of

_REMEMBERED = 16
"""The number of passed trials that a process remembers."""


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

    key: object
    observations: Observations


_passed: deque[_Passed] = deque(maxlen=_REMEMBERED)


def recall(recipe: Recipe, survives: Survives, sample: StateMachine) -> Observations | None:
    """Return what an earlier trial of the same machine has observed; None if none has passed.

    `sample` is a machine that was just constructed by the recipe.
    """
    for passed in _passed.copy():  # another thread may add one meanwhile
        with suppress(Exception):  # an option may be unset, or may refuse a comparison
            if passed.key == _key_of(recipe, survives, sample):
                return passed.observations
    return None


def remember(
    recipe: Recipe, survives: Survives, sample: StateMachine, observations: Observations
) -> None:
    """Note that a machine has just passed its trial."""
    with suppress(Exception):  # an option may be unset, or may refer to itself
        _passed.append(_Passed(_key_of(recipe, survives, sample), observations))


def _key_of(recipe: Recipe, survives: Survives, sample: StateMachine) -> object:
    """Return a copy of the values that have to be equal for a trial to count again."""
    origin = recipe.origin
    if isinstance(origin, EntryPoint):
        origin = origin.name, origin.value
    elif isinstance(origin, partial):
        origin = origin.func, as_written(origin.args), as_written(origin.keywords)

    classes = class_of(sample), type(storage_engine_of(sample)), type(recipe.options)

    # A forked child needs a trial of its own, because a database may hang without its threads.
    return os.getpid(), classes, origin, survives, as_written(recipe.options)

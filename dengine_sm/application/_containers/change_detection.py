"""Notices changes in the indexed fields of a loaded value, without encoding the value."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import chain
from sys import getrefcount
from typing import Any
from weakref import getweakrefcount

from dengine_sm.application._containers.undo import UndoLog


class Watch:
    """The objects on the paths from a value to its indexed fields, at one point in time.

    Args:
        value: a row of a table.
        paths: the indexed fields; an empty path stands for the whole value.
    """

    __slots__ = ("_parts", "_steps")

    def __init__(self, value: Any, paths: Iterable[Sequence[str]]) -> None:
        self._steps: list[tuple[Any, Any, str, Any]] = []
        """For each step: the function that reads it, the owner, the name, and the result."""
        self._parts = UndoLog()
        for path in paths:
            part = value
            for name in path:
                read: Any = dict.get if isinstance(part, dict) else getattr
                self._steps.append((read, part, name, part := read(part, name, None)))
            if not path or isinstance(part, list | set | dict):
                self._parts.record([part])

    def has_changed(self) -> bool:
        """Tell whether an indexed field may have another value now."""
        for read, owner, name, part in self._steps:
            if read(owner, name, None) is not part:
                return True
        return bool(self._parts and self._parts.changed())

    def is_held(self, fewest: int) -> bool:
        """Tell whether a command can still change an indexed field without reading the table.

        That takes a reference to one of the objects, or to its `__dict__`, other than those from
        its owner and from this watch. `fewest` is the count of an object that has only an owner.
        """
        owners = [step[1] for step in self._steps] + [one[0] for one in self._parts.values()]
        owners += [vars(one) for one in owners if hasattr(one, "__dict__")]
        recorded = (chain([one], contents) for one, contents in self._parts.values())
        ours = [*map(id, chain(owners, *self._steps, *recorded))]
        return any(
            getrefcount(owners[at]) > fewest + ours.count(id(owners[at]))
            or getweakrefcount(owners[at])
            for at in range(len(owners))
            if owners[at] is not None
        )

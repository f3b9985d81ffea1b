"""Notices changes in the indexed fields of a loaded value, without encoding the value."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import chain
from sys import getrefcount
from typing import Any
from weakref import getweakrefcount

from dengine_sm.application._containers.undo import UndoLog


class Watch:
    """Notices whether a command changes the indexed fields of a table's value in place.

    It remembers the objects on the paths from the value to these fields, to compare them later.

    Args:
        value: a row of a table.
        paths: the indexed fields; an empty path stands for the whole value.
    """

    __slots__ = ("_parts", "_steps")

    def __init__(self, value: Any, paths: Iterable[Sequence[str]]) -> None:
        self._steps: list[tuple[Any, Any, str, Any]] = []
        """One tuple `(read, owner, name, value)` for each step from a row to an indexed field.

        An index on `address.city` has two steps. A step has changed if `read(owner, name, None)` no
        longer returns the same `value`.
        """
        self._parts = UndoLog()
        for path in paths:
            part = value
            for name in path:
                owner = part
                read: Any = dict.get if isinstance(owner, dict) else getattr
                part = read(owner, name, None)
                self._steps.append((read, owner, name, part))
            if not path or isinstance(part, list | set | dict):
                self._parts.record([part])

    def has_changed(self) -> bool:
        """Tell whether an indexed field may have another value now."""
        for read, owner, name, part in self._steps:
            if read(owner, name, None) is not part:
                return True
        return bool(self._parts and self._parts.changed())

    def is_held(self, fewest: int) -> bool:
        """Tell whether the command still holds an object that lets it change an indexed field.

        For an index on `address.city`, that is the row, its `address`, or the `__dict__` of either.
        The answer comes from reference counts, less this watch's own references; a weak reference
        counts as holding too. `fewest` is the reference count of an object that only its owner
        refers to.
        """
        owners = [step[1] for step in self._steps] + [record[0] for record in self._parts.values()]
        owners += [vars(owner) for owner in owners if hasattr(owner, "__dict__")]
        recorded = (chain([part], contents) for part, contents in self._parts.values())
        own_references = [*map(id, chain(owners, *self._steps, *recorded))]
        return any(
            getrefcount(owners[index]) > fewest + own_references.count(id(owners[index]))
            or getweakrefcount(owners[index])
            for index in range(len(owners))
            if owners[index] is not None
        )

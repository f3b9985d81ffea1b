"""An undo log of the contents of mutable objects, so that a rollback can restore them in place.

The rollback then shows through every reference to an object: an argument, another field, or a part
of a value.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from itertools import chain
from operator import is_
from types import MemberDescriptorType
from typing import Any

from dengine_sm.application._types import pydantic_support, records
from dengine_sm.application._types.base import dict_contents

_UNSET: Any = object()
_ATOMS = frozenset([int, str, float, bool, bytes, type(None)])


class UndoLog(dict[int, tuple[Any, tuple[Any, ...]]]):
    """Maps the id of each recorded object to the object and its earlier contents."""

    def record(self, values: Iterable[Any]) -> None:
        """Record the contents of each mutable object in `values`, unless it is recorded already."""
        waiting = [*values]
        while waiting:
            value = waiting.pop()
            if id(value) not in self and (contents := _contents(value)) is not None:
                self[id(value)] = value, contents
                waiting += [part for part in contents if type(part) not in _ATOMS]

    def changed(self) -> UndoLog:
        """Return the present contents of the objects that have changed."""
        changed = UndoLog()
        for key, (value, before) in self.items():
            now = _contents(value) or ()
            if len(now) != len(before) or not all(map(is_, now, before)):
                changed[key] = value, now
        return changed

    def changed_beyond_caches(self) -> set[int]:
        """Return the ids of the changed objects, except records that only gained an attribute.

        A new attribute is taken for a cache, such as the value of a `cached_property`.
        """
        changed = self.changed()
        if not changed:
            return set()

        records = {key for key, (value, _) in self.items() if _slots(type(value))}  # type: ignore[arg-type]  # classes are hashable
        dicts = {id(getattr(self[key][0], "__dict__", None)) for key in records}
        for key, (value, now) in [*changed.items()]:
            before = self[key][1]
            if key in dicts:
                half = len(before) // 2
                now = tuple(value.get(name, _UNSET) for name in before[:half])
                before = before[half:]
            elif key not in records:
                continue

            if all(old is new or old is _UNSET for old, new in zip(before, now, strict=True)):
                del changed[key]

        return {*changed}

    def restore(self, keys: Iterable[int]) -> None:
        """Restore the recorded contents of the objects with these ids."""
        for value, contents in map(self.__getitem__, keys):
            if isinstance(value, list):
                value[:] = contents
            elif isinstance(value, dict | set):
                value.clear()
                half = len(contents) // 2
                pairs = zip(contents[:half], contents[half:], strict=False)
                value.update(pairs if isinstance(value, dict) else contents)
            else:
                for name, part in zip(_slots(type(value)) or (), contents, strict=True):  # type: ignore[arg-type]  # classes are hashable
                    if part is not _UNSET:
                        object.__setattr__(value, name, part)
                    else:
                        with suppress(AttributeError):
                            object.__delattr__(value, name)


def _contents(value: Any) -> tuple[Any, ...] | None:
    cls: Any = type(value)
    if cls is dict:
        return dict_contents(value)
    if cls is list or cls is set or isinstance(value, tuple):
        return tuple(value)
    if (names := _slots(cls)) is None:
        return None
    return tuple(_attribute(value, name) for name in names)


def _attribute(value: Any, name: str) -> Any:
    try:
        return object.__getattribute__(value, name)
    except AttributeError:
        return _UNSET


@lru_cache(1024)
def _slots(cls: type) -> tuple[str, ...] | None:
    """Return the names of the attributes that hold the contents of a record class's instances.

    These are the class's slots, and `__dict__` if the instances have one. The result is None for a
    class that is neither a record nor a pydantic model.
    """
    if not (records.has_fields(cls) or pydantic_support.is_model(cls)):
        return None
    members = chain.from_iterable(vars(base).items() for base in cls.__mro__)
    names = [name for name, member in members if isinstance(member, MemberDescriptorType)]
    return (*dict.fromkeys(names), *(["__dict__"] if cls.__dictoffset__ else []))

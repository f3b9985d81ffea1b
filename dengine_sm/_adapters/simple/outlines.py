"""Tells cheaply whether a loaded state looks like the saved one, so that it needs no second save.

The *outline* of an attribute describes its *levels*: the value itself, the parts of that value,
their parts, and so on. Small levels count with their values. Of a large level, only the size and
the types count, and only its first values are looked into.

Outlines that differ prove no fault, because a correct machine may have a cache or a start time.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from itertools import chain, islice
from typing import Any, NamedTuple

from dengine_sm._adapters.simple.attributes import Kind, fields_of, is_scalar, kind_of

_SAMPLE = 2000
"""How many values of one level are looked into."""
_MOST_LEVELS = 32
_TEXT_SAMPLE = 4096
"""How many characters or bytes of one text count, besides its length."""


class _Level(NamedTuple):
    """Describes some values, whatever their order."""

    classes: frozenset[type]
    size: int | None
    """The number of values; None after a large level, where that depends on the sample."""
    digest: int | None
    """The sum of the hashes of the scalars; None in a large level, and after one."""


Outline = dict[str, list[_Level]]
"""The levels of each attribute of a machine."""


class _HiddenStateError(Exception):
    """A value may hold state that an outline does not show, as a connection or an array does."""


def outline_of(machine: object) -> Outline | None:
    """Return the outline of all attributes of a machine; None if one of them may hide state."""
    try:
        return {name: _levels_of(value, machine) for name, value in fields_of(machine).items()}
    except Exception:  # also, another thread may change a container meanwhile
        return None


def has_come_back(saved: Outline | None, loaded: Outline | None, empty: Outline | None) -> bool:
    """Tell whether a load has evidently turned the empty state into the saved one."""
    if loaded is None or empty is None or loaded != saved or loaded == empty:
        return False

    # An attribute that is large from the start may have changed in values that no outline shows.
    return not any(
        levels[-1].digest is None and levels == empty.get(name) for name, levels in loaded.items()
    )


def _levels_of(attribute: object, machine: object) -> list[_Level]:
    levels: list[_Level] = []
    seen = {id(machine)}
    groups: list[Collection[object]] = [[attribute]]
    is_whole = True
    while groups:
        classes: frozenset[type] = frozenset(map(type, chain.from_iterable(groups)))
        is_visible = all(is_scalar(cls) or kind_of(cls) for cls in classes)
        if not is_visible or len(levels) == _MOST_LEVELS:
            raise _HiddenStateError

        size = sum(map(len, groups)) if is_whole else None
        is_whole = size is not None and size <= _SAMPLE

        # Each group gets its share of the sample, so that a large one does not hide the others.
        share = None if is_whole else 1 + _SAMPLE // len(groups)
        values = [value for group in groups for value in islice(group, share)]
        levels.append(_Level(classes, size, _digest_of(values) if is_whole else None))

        groups = []
        for value in values:
            cls: type = type(value)
            if (kind := kind_of(cls)) and id(value) not in seen:
                seen.add(id(value))
                groups += _parts_of(value, kind)
    return levels


def _parts_of(holder: Any, kind: Kind) -> list[Collection[object]]:
    """Return the keys, items, names and attributes of a container or an object, in groups."""
    groups: list[Collection[object]] = []
    if kind is Kind.MAPPING:
        # A subclass of `dict` may change when it is read, as an LRU cache does.
        groups += dict.keys(holder), dict.values(holder)
    elif kind is not Kind.OBJECT:
        groups.append(holder)

    fields = fields_of(holder)
    groups += fields.keys(), fields.values()
    return [group for group in groups if len(group)]


def _digest_of(values: Iterable[object]) -> int:
    digest = 0
    for value in values:
        cls: type = type(value)
        if isinstance(value, str | bytes):
            digest += hash((len(value), value[:_TEXT_SAMPLE]))
        elif is_scalar(cls):
            digest += hash((value,))  # the sum of bare integers would not change with a transfer
    return digest

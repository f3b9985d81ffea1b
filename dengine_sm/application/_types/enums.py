"""Enums whose members equal their values, as those of `IntEnum` and `StrEnum` do.

Such an enum is called *mixed*. Its members are stored by name, but sort by value. Each table
stores the member values that its sort keys were made with, so that all versions of the code make
the same sort keys. If a member's value is edited, the table's sort keys are rebuilt. A table that
release 0.2.0 has left without these values sorts all members by name.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from enum import Enum
from functools import reduce
from itertools import product
from operator import itemgetter, or_
from typing import Any, TypeAlias

from dengine_sm.application._types.base import Type
from dengine_sm.application._types.shapes import ChoiceShape, Shape
from dengine_sm.application._types.sort_keys import Member

SortValues: TypeAlias = dict[str, dict[str, Any]]
"""What enum members sort as, by class name and member name: `{"Priority": {"LOW": 1}}`.

A list such as `["RED Color"]` means that the member sorts by the text in the list, instead of by
its name. This distinguishes members with the same name in two enums of one union.
"""

_BASES = (int, float, str, bytes)


def is_mixed(cls: type) -> bool:
    """Tell whether a class is an enum whose members equal plain values."""
    return issubclass(cls, Enum) and issubclass(cls, _BASES)


def value_of(member: Any) -> Any:
    """Return the plain value that a member of an enum such as `IntEnum` or `StrEnum` equals."""
    base = next(cls for cls in _BASES if isinstance(member, cls))
    return str.__str__(member) if base is str else base(member)


def classes_in(types: Iterable[Type]) -> list[Any]:
    """Return the enum classes within the given types, sorted by name."""
    parts = [part for type_ in types for part in type_.reachable()]
    classes = {cls for part in parts for cls in part.classes}
    return sorted((cls for cls in classes if issubclass(cls, Enum)), key=lambda cls: cls.__name__)


def sort_values(types: Iterable[Type]) -> SortValues:
    """Return what enum members sort as, for the enums in `types` that do not sort by member name.

    These are the mixed enums, and the enums that share a member's name with another enum in a
    union.
    """
    values_by_class: dict[type, dict[str, Any]] = {}
    for part in (part for type_ in types for part in type_.reachable()):
        enums = [cls for cls in part.classes if issubclass(cls, Enum)]
        # In a union, members of two classes may have the same name.
        names = Counter(name for cls in enums if not is_mixed(cls) for name in cls.__members__)
        for cls in enums:
            members = cls.__members__
            if is_mixed(cls):
                values_by_class[cls] = {name: value_of(member) for name, member in members.items()}
            elif any(names[name] > 1 for name in members):
                values_by_class[cls] = {name: [f"{name} {cls.__name__}"] for name in members}
            else:
                values_by_class.setdefault(cls, dict.fromkeys(members))

    # A shape names an enum only by its class name, and two classes may have the same name. Such
    # classes share one entry, or get none if they disagree about a member.
    values: SortValues = {}
    for name in sorted({cls.__name__ for cls in values_by_class}):
        pairs = [
            pair
            for cls in values_by_class
            if cls.__name__ == name
            for pair in values_by_class[cls].items()
        ]
        merged = dict(sorted(pairs, key=itemgetter(0)))
        if all(merged[member] == value for member, value in pairs):
            values[name] = {member: value for member, value in merged.items() if value is not None}

    return {name: known for name, known in values.items() if known}


def sortable(member: Member, values: SortValues) -> Any:
    """Return what to put into a sort key for an enum member.

    That is the member's plain value if `values` has it, as for an `IntEnum`. Otherwise it is a
    `Member`, which sorts by name.
    """
    known = values.get(member.of, {})
    if isinstance(member.names, str):
        value = known.get(member.names, member)
        return Member(value[0]) if type(value) is list else value

    rest, *names = member.names
    if not known or not all(name in known for name in names):
        return member
    if type(next(iter(known.values()))) is list:
        return Member((*member.names, member.of))
    return reduce(or_, map(known.get, names), rest)


def names_in(shape: Shape) -> Iterator[str]:
    """Yield the names of the enums within a shape."""
    for part in shape.reachable():
        if isinstance(part, ChoiceShape) and part.kind == "literal":
            yield from (name.partition(".")[0] for name in part.members)
        elif isinstance(part, ChoiceShape):
            yield part.name


def ambiguous_in(type_: Type) -> list[Any]:
    """Return the enum members that may equal a value of another type in the same union.

    For example, in `Priority | int` each member of the `IntEnum` `Priority` equals some `int`.
    """
    unions = [part for part in type_.reachable() if part.kind == "union"]
    ambiguous: list[Any] = []
    for union in unions:
        mixed_classes = [cls for cls in classes_in([union]) if is_mixed(cls)]
        for cls, base in product(mixed_classes, _BASES):
            if not issubclass(cls, base):
                continue
            if sum(issubclass(member_class, base) for member_class in union.classes) > 1:
                ambiguous.extend(cls)
    return ambiguous


def twins(value: Any, members: Sequence[Any]) -> list[Any]:
    """Return a dict key, followed by all keys that equal it but are stored differently.

    For example, `1` equals the `IntEnum` member `Priority.LOW`, which is stored by its name.
    `members` are the enum members to consider, as returned by `ambiguous_in`.
    """
    if isinstance(value, tuple):
        combinations = product(*(twins(item, members) for item in value))
        return [tuple.__new__(type(value), items) for items in combinations]
    plain = [value_of(value)] if is_mixed(type(value)) else []
    return [
        value,
        *plain,
        *(member for member in members if member is not value and member == value),
    ]

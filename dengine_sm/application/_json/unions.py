"""Tells the members of a union apart in JSON, where a value has no tag that names its member.

The *rivals* of a member are the later members of the union that may accept the same JSON. Nothing
here runs a constructor or a validator.
"""

from __future__ import annotations

from collections.abc import Collection as Keys
from decimal import Decimal
from functools import lru_cache
from types import NoneType
from typing import Any, TypeAlias

from dengine_sm.application._json.keys import keys_of, names_of
from dengine_sm.application._json.writing import _order, json_of, stored_json_of
from dengine_sm.application._types.base import Type
from dengine_sm.application._types.kinds import Choice, Collection, Document, OneOf, Scalar
from dengine_sm.application._types.pydantic_rules import rules_of
from dengine_sm.application._types.pydantic_support import EXTRA
from dengine_sm.application._types.structures import Model, NamedItems, Record, Structure

Seen: TypeAlias = dict[tuple[Type, int], bool]

_NUMBERS = frozenset([int, float, Decimal])
_ARRAYS = (list, tuple, set, frozenset)
_SETS = (set, frozenset)
_ANY_FORM = _NUMBERS | {NoneType, bool, str, list, dict}
_FORMS: dict[str, frozenset[type]] = {
    **{cls.__name__: frozenset([cls]) for cls in (NoneType, bool, int)},
    **dict.fromkeys(("float", "Decimal"), _NUMBERS | {str}),
    "bytes": frozenset([str, dict]),
}


def rivals_of(union: OneOf, member: Type, value: Any) -> list[Type]:
    """Return the later members of a union that may also accept the JSON `value`.

    They come after `member`, and might read the JSON as a different value than `member` does.
    """
    rivals: list[Type] = []
    for tag, group in _rivals_by_tag(union, member):
        if tag is None or type(value) is not dict or tag not in value:
            rivals += [rival for rival in group if _may_fit(rival, value)]
    return rivals


@lru_cache(1024)
def has_rivals(type_: Type) -> bool:
    """Tell whether a type contains a union that can be ambiguous in JSON.

    The JSON is assumed to have all fields. So two records are not ambiguous if a `Literal` field
    tells them apart, even if that field has a default.
    """
    unions = [part for part in type_.reachable() if isinstance(part, OneOf)]
    for union in unions:
        for member in union.parts:
            for tag, _ in _rivals_by_tag(union, member):
                if tag is None:
                    return True
    return False


@lru_cache(4096)
def _rivals_by_tag(union: OneOf, member: Type) -> list[tuple[str | None, list[Type]]]:
    """Return the union's members after `member` whose JSON may look like that of `member`.

    They are grouped by their tag: the JSON key of a `Literal` field, such as `kind`, whose value
    distinguishes them from `member`. Members without such a field have the tag None.

    A later `str` or `JSON` is left out, because it is meant for what `member` does not take. So is
    a later numeric type after `int` or `Decimal`.
    """
    groups: dict[str | None, list[Type]] = {}
    for other in union.parts[union.parts.index(member) + 1 :]:
        takes_the_rest = isinstance(other, Document) or other.kind == "str"
        are_equal = member.kind in ("int", "Decimal") and other.kind in ("int", "float", "Decimal")
        if takes_the_rest or are_equal or not _forms_of(member) & _forms_of(other):
            continue
        if not (_has_fields(member) and _has_fields(other)):
            groups.setdefault(None, []).append(other)
        elif _may_have_fields(member, other) and _may_have_fields(other, member):
            groups.setdefault(_tag_between(member, other), []).append(other)
    return [*groups.items()]


def _has_fields(type_: Type) -> bool:
    """Tell whether the JSON of a type is always an object of its fields."""
    return isinstance(type_, Structure) and _forms_of(type_) == {dict}


def _may_have_fields(type_: Any, other: Any) -> bool:
    """Tell whether JSON input for the record `type_` can have all fields that `other` requires."""
    return EXTRA in type_.attributes or _lacks_none(other, names_of(type_))


def _tag_between(first: Any, second: Any) -> str | None:
    for name, key in keys_of(first).items():
        field = first.fields[name]
        other = second.fields.get(names_of(second).get(key))
        are_literals = other and field.kind == other.kind == "literal"
        if are_literals and {*_choices(field)}.isdisjoint(_choices(other)):
            return key
    return None


def _choices(literal: Any) -> list[str]:
    return [repr(json_of(choice)) for choice in literal.members.values()]


@lru_cache(4096)
def _forms_of(type_: Type) -> frozenset[type]:
    """Return the classes of JSON values that a type may accept."""
    if isinstance(type_, Scalar):
        return _FORMS.get(type_.kind, frozenset([str]))
    if isinstance(type_, Choice):
        forms = {type(json_of(choice)) for choice in type_.members.values()}
        return frozenset(forms | ({Decimal} if float in forms else set()))
    if isinstance(type_, Collection):
        return frozenset([dict, list] if type_.cls is dict else [list])
    if isinstance(type_, Structure) and not (isinstance(type_, Model) and type_.is_root):
        return frozenset([dict, list] if isinstance(type_, NamedItems) else [dict])
    return _ANY_FORM


def _may_fit(type_: Type, value: Any) -> bool:
    if type(value) not in _forms_of(type_):
        return False
    return not _has_fields(type_) or _lacks_none(type_, value)


def _lacks_none(type_: Any, keys: Keys[str]) -> bool:
    """Tell whether the JSON keys `keys` cover all fields that the record `type_` requires."""
    return _required(type_).issubset(map(names_of(type_).get, keys))


@lru_cache(1024)
def _required(type_: Structure) -> frozenset[str]:
    return frozenset(filter(type_.is_required, type_.fields))


@lru_cache(1024)
def _always_written(type_: Structure) -> frozenset[str]:
    omitted = {*type_.optional, *type_.exclusions}
    if rules := rules_of(type_.cls):
        omitted |= {
            name for name, field in rules.fields.items() if field.is_excluded or field.exclude_if
        }
    given = type_.arguments if isinstance(type_, Record) else type_.fields
    return frozenset(given.keys() - omitted)


def is_complete(type_: Type, value: Any, seen: Seen) -> bool:
    """Tell whether JSON has every field, at any depth, that `json_of` would write for the type.

    Each value must also be of a JSON kind that its type accepts. `seen` caches the results.
    """
    if type(value) is not dict and type(value) is not list:
        return type(value) in _forms_of(type_)
    key = type_, id(value)
    if key not in seen:
        seen[key] = type(value) in _forms_of(type_) and _has_all_parts(type_, value, seen)
    return seen[key]


def _has_all_parts(type_: Type, value: Any, seen: Seen) -> bool:
    if isinstance(type_, OneOf):
        return any(is_complete(member, value, seen) for member in type_.parts)

    if isinstance(type_, Collection):
        if type_.cls is dict:
            pairs = value.items() if type(value) is dict else value
            items = [pair[-1] if type(pair) in (list, tuple) and pair else None for pair in pairs]
            return all(is_complete(type_.parts[1], item, seen) for item in items)
        parts = [*type_.parts] * (len(value) if type_.is_open else 1)
        return len(parts) == len(value) and all(map(is_complete, parts, value, [seen] * len(value)))

    if not isinstance(type_, Structure):
        return True

    rules = rules_of(type_.cls)
    names = names_of(type_)
    if rules and rules.is_serialized:  # a serializer may write any form
        return True
    if rules and rules.is_root:
        return is_complete(type_.fields["root"], value, seen)
    if type(value) is not dict or not _always_written(type_).issubset(map(names.get, value)):
        return False
    return all(
        is_complete(type_.fields[names[key]], value[key], seen) for key in value if key in names
    )


def is_form_of(found: Any, value: Any) -> bool:
    """Tell whether writing the Python value `found` as JSON would give the JSON scalar `value`.

    Numbers are compared without regard to their classes. A `SecretStr` always gives True, because
    its JSON is masked.
    """
    if type(value) in _NUMBERS and type(found) in _NUMBERS:
        return is_same(found, value)
    is_masked = hasattr(found, "get_secret_value")
    return is_masked or is_same(value, stored_json_of(found))


def is_same(first: Any, later: Any) -> bool:
    """Tell whether two members of a union have read the same JSON as equivalent values.

    `first` and `later` are the values read as the earlier and as the later member. If they are
    equivalent, the union is not ambiguous, and `first` is used.

    Numbers are compared without regard to their classes, and so are lists, tuples and sets. A later
    `str`, `bytes` or `dict` is equivalent to a value of any other class, because such a member of a
    union is meant for the values that the first member does not take.
    """
    cls = type(first)
    other = type(later)
    if cls in _NUMBERS and other in _NUMBERS:
        return bool(first == later if int in (cls, other) else float(first) == float(later))
    if other in (str, bytes, dict) and cls is not other:
        return True
    if cls is str:
        return bool(isinstance(later, str) and first == later)

    if cls is other is dict:
        first = [*first.items()]
        later = [*later.items()]
    elif other in _ARRAYS and isinstance(first, _ARRAYS):
        if other in _SETS or cls in _SETS:
            first = _as_set(first)
            later = _as_set(later) if other in _SETS else later
    else:
        return cls is other and bool(first == later)

    return len(first) == len(later) and all(map(is_same, first, later))


def _as_set(items: Any) -> list[Any]:
    """Return the items without repeats, in the order in which a set is written."""
    by_order = {_order(stored_json_of(item)): item for item in items}
    return [by_order[key] for key in sorted(by_order)]

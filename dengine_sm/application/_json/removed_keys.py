"""Refuses JSON input with a field that a migration has removed, which pydantic would ignore."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import cycle
from typing import Any

from dengine_sm.application._json.keys import input_keys_of, names_of
from dengine_sm.application._types.moved_fields import moved_in
from dengine_sm.application._types.pydantic_rules import rules_of
from dengine_sm.application._types.tombstones import migrated_records
from dengine_sm.application._types.values import Collection, Model, OneOf, Structure, Type


def refuse_removed_keys(type_: Type, given: object, read: object) -> None:
    """Raise TypeError if JSON has, at any depth, the key of a field that a migration has removed.

    The key is allowed if it now belongs to another field. `given` is the JSON. `read` is the Python
    value that was made from the JSON, and shows which member of a union the JSON holds.
    """
    if isinstance(type_, Structure) and type(given) is dict:
        for removed in moved_in(type_.cls).removed.values():
            for key in sorted(given.keys() & removed.json_keys):
                if not _is_current(type_, key, given):
                    raise TypeError(
                        f"{type_.name} has no field {key}: the migration {removed.migration} has "
                        "moved it; send the present fields"
                    )

    for part, inner, value in _parts(type_, given, read):
        if migrated_records(part):
            refuse_removed_keys(part, inner, value)


def _is_current(record: Structure, key: str, given: dict[str, object]) -> bool:
    if any(key in input_keys_of(record, name) for name in record.fields):
        return True

    # The removed field may now be a computed field, which a caller may send back as part of an
    # earlier result. Such a result is recognised by having all fields that migrations have filled.
    rules = rules_of(record.cls)
    sent = {record.keys[name] for json_key, name in names_of(record).items() if json_key in given}
    return bool(rules and key in rules.computed and sent.issuperset(moved_in(record.cls).filled))


def _parts(type_: Type, given: Any, read: Any) -> Iterable[tuple[Type, object, object]]:
    """Return the type, the JSON and the value of each direct part."""
    if isinstance(type_, OneOf):
        return [(member, given, read) for member in type_.parts if type(read) in member.classes]
    if isinstance(type_, Model) and type_.is_root:
        return [(type_.fields["root"], given, getattr(read, "root", None))]
    if isinstance(type_, Structure):
        if type(given) is list:  # A named tuple may be an array.
            given = dict(zip(type_.fields, given, strict=False))

        parts: list[tuple[Type, object, object]] = []
        for name, part in type_.fields.items():
            if migrated_records(part):
                for inner in _given_for(type_, name, given):
                    value = read.get(name) if type(read) is dict else getattr(read, name, None)
                    parts.append((part, inner, value))
        return parts

    if not isinstance(type_, Collection) or not isinstance(read, Iterable):
        return []
    if isinstance(read, dict) and type(given) in (dict, list):
        items = given.values() if type(given) is dict else [_at(pair, [1]) for pair in given]
        return zip(cycle(type_.parts[1:]), items, read.values())
    return zip(cycle(type_.parts), given, read) if type(given) is list else []


def _given_for(record: Structure, name: str, given: object) -> list[object]:
    """Return what the JSON of a record has under each name, alias and alias path of a field."""
    paths: set[tuple[str | int, ...]] = {
        (key,) for key, field in names_of(record).items() if field == name
    }
    if (rules := rules_of(record.cls)) and name in rules.fields:
        paths.update(map(tuple, rules.fields[name].paths))
    found = [_at(given, path) for path in paths]
    return [value for value in found if value is not None]


def _at(given: Any, path: Iterable[str | int]) -> object:
    try:
        for step in path:
            given = given[step]
    except (LookupError, TypeError):
        return None
    return given

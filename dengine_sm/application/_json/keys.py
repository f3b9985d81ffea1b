"""The keys that the fields of a record have in JSON input."""

from __future__ import annotations

from functools import lru_cache

from dengine_sm.application._types import pydantic_support
from dengine_sm.application._types.pydantic_rules import rules_of
from dengine_sm.application._types.structures import Model, Structure


def keys_of(type_: Structure) -> dict[str, str]:
    """Return the key that each field of a record has in JSON input: its alias, or its name."""
    keys = {name: name for name in type_.fields}
    if rules := rules_of(type_.cls):
        for name, field in rules.fields.items():
            keys[name] = next((path[0] for path in field.paths if len(path) == 1), name)
    return keys


@lru_cache(1024)
def names_of(type_: Structure) -> dict[str, str]:
    """Map each key that JSON input may have to the name of the record's field.

    If two fields claim one key, an input alias wins over a field's name, and a name over an alias
    for output.
    """
    names = {name: name for name in type_.fields}
    if rules := rules_of(type_.cls):
        fields = [(name, rules.fields[name]) for name in type_.fields if name in rules.fields]
        names = {field.key: name for name, field in fields} | names
        if isinstance(type_, Model):
            names |= {pydantic_support.key_of(type_.cls, name): name for name in type_.fields}
        if not rules.has_overlaps:
            names |= {
                path[0]: name for name, field in fields for path in field.paths if len(path) == 1
            }
    return names


def input_keys_of(type_: Structure, name: str) -> set[str]:
    """Return all keys from which a field may be read, also the first key of an alias path."""
    keys = {key for key, field in names_of(type_).items() if field == name}
    if (rules := rules_of(type_.cls)) and name in rules.fields:
        keys.update(path[0] for path in rules.fields[name].paths)
    return keys

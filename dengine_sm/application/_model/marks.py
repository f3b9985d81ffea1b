"""Finds the places that `Secret` marks in a class and in a state; see `secret.py`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import lru_cache
from typing import TypeAlias

from dengine_sm._base.codec import decode_prefix, encode
from dengine_sm.application._containers import layout
from dengine_sm.application._containers.layout import SCHEMA
from dengine_sm.application._model.definition import MachineClass
from dengine_sm.application._types.field_paths import paths_of, records_at
from dengine_sm.application._types.pydantic_support import is_secret
from dengine_sm.application._types.secret import SECRETS, TYPE_MARK, secret_parameters
from dengine_sm.application._types.shapes import Shape, parse_shape
from dengine_sm.application._types.values import Structure, Type
from dengine_sm.storage._overlay import Overlay
from dengine_sm.storage._rows import Rows

Marks: TypeAlias = frozenset[str]
FieldShapes: TypeAlias = Iterable[tuple[str, Shape]]
"""The shapes of keys and values of a machine's fields, each with its place, as in a mark."""


def marks_in(*types: Type) -> set[str]:
    """Return the `Secret` fields of all records within some types, each as "Class.field"."""
    records = [part for type_ in types for part in type_.reachable() if isinstance(part, Structure)]
    return {f"{record.name}.{key}" for record in records for key in record.secrets}


def marks_of(*types: Type) -> set[str]:
    """Return the marks to store for some types: `marks_in`, and one for any `SecretStr` in them."""
    marks = marks_in(*types)

    parts = [part for type_ in types for part in type_.reachable()]
    if any(is_secret(cls) for part in parts for cls in part.classes):
        marks.add(TYPE_MARK)
    return marks


@lru_cache(256)
def declared_marks(newest: MachineClass) -> Marks:
    """Return everything that is marked in a `Machine` class, or in its earlier versions."""
    marks: set[str] = set()
    for cls in newest.versions.values():
        for field in cls.fields.values():
            marks |= {field.stored_as + part for part in field.secrets}
            marks |= marks_of(*field.types)
        for operation in cls.operations.values():
            names = secret_parameters(operation.function, operation.names)
            marks |= {f"{operation.name}({name})" for name in names}
            marks |= marks_of(*operation.types)
    return frozenset(marks)


def marks_for(cls: MachineClass, rows: Rows | Mapping[bytes, bytes | None]) -> Marks:
    """Return the marks that apply when a class reads a state: its own, and the stored ones."""
    stored = rows.get(SECRETS)
    if stored is None and not declared_marks(cls):
        return frozenset()
    return _joined(cls, stored, rows.get(SCHEMA))


@lru_cache(64)
def _joined(cls: MachineClass, stored: bytes | None, schema: bytes | None) -> Marks:
    marks = declared_marks(cls).union(decode_prefix(stored) if stored else ())
    shapes = [*shapes_in(schema)]
    for version in cls.versions.values():
        for field in version.fields.values():
            shapes += _placed(field.stored_as, [type_.graph({}) for type_ in field.types])
    return across_renames(marks, shapes)


def shapes_in(schema: bytes | None) -> FieldShapes:
    """Yield the shapes in a value of the row `SCHEMA`."""
    for name, entry in decode_prefix(schema)["fields"].items() if schema else ():
        yield from _placed(name, [*map(parse_shape, entry["types"])])


def _placed(name: str, shapes: list[Shape]) -> Iterator[tuple[str, Shape]]:
    return zip((name, f"{name} key"), reversed(shapes), strict=False)


def across_renames(marks: Collection[str], shapes: FieldShapes) -> Marks:
    """Extend the marks of records' fields to the other names that their classes have had.

    A class counts as renamed if one shape has it at a path, and another shape has a different class
    there instead.
    """
    classes_at: defaultdict[tuple[str, ...], set[frozenset[str]]] = defaultdict(set)
    for place, shape in shapes if marks else ():
        for *path, key in paths_of(shape):
            records = [record for record in records_at(shape, path) if key in record.fields]
            classes_at[place, *path, key].add(frozenset(record.name for record in records))

    renames = {
        (f"{name}.{path[-1]}", f"{other_name}.{path[-1]}")
        for path, variants in classes_at.items()
        for names in variants
        for other_names in variants
        for name in names - other_names
        for other_name in other_names - names
    }
    found = {*marks}
    while more := {other for mark, other in renames if mark in found} - found:
        found |= more
    return frozenset(found)


def store_marks(rows: Overlay, marks: Marks) -> None:
    """Add marks to the stored ones. None is ever removed."""
    stored = layout.read(rows, SECRETS, ())
    if not marks.issubset(stored):
        rows.update({SECRETS: encode(sorted(marks.union(stored)))})

"""Finds the fields of records by a path of stored names, such as `home.street`.

A path passes through unions and collections without naming them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from dengine_sm.application._types.shapes import Child, RecordShape, Shape, closure


def records_at(shape: Shape, path: Sequence[str] = ()) -> list[RecordShape]:
    """Return the shapes of the outermost records in the field at `path`.

    For a field `list[User | None]`, that is the shape of `User`. With an empty path, the records
    are looked for in `shape` itself.
    """
    parts = closure(shape, lambda part: () if isinstance(part, RecordShape) else part.inner())
    records = [part for part in parts if isinstance(part, RecordShape)]
    if not path:
        return records
    fields = [record.fields[path[0]] for record in records if path[0] in record.fields]
    return [record for field in fields for record in records_at(field, path[1:])]


def has_field(shape: Shape, path: Sequence[str]) -> bool:
    """Tell whether a shape has a field at a path; the empty path stands for the shape itself."""
    return not path or any(path[-1] in record.fields for record in records_at(shape, path[:-1]))


def paths_of(shape: Shape, within: Sequence[Shape] = ()) -> Iterator[tuple[str, ...]]:
    """Yield the path of each record field within a shape, at any depth.

    `within` has the enclosing records. A record that contains itself is not entered again.
    """
    for record in records_at(shape):
        for key, field in () if record in within else record.fields.items():
            yield from ((key, *rest) for rest in [(), *paths_of(field, [*within, record])])


def has_value(shape: Shape, data: Any, path: Sequence[str]) -> bool:
    """Tell whether encoded data has a value other than None at a path."""
    return any(value is not None for _, value in values_at(shape, data, path))


def live_children(shape: Shape, data: Any) -> list[Child]:
    """Return `shape.children(data)`, but ignore the old values of a record's dropped fields.

    An old row may still hold such a value, while a new field has taken the same name.
    """
    if isinstance(shape, RecordShape) and shape.dropped and data is not None:
        data = {name: value for name, value in data.items() if name not in shape.dropped}
    return shape.children(data)


def values_at(shape: Shape, data: Any, path: Sequence[str]) -> Iterator[tuple[Shape, Any]]:
    """Yield the shape and data of each value that encoded data has at a path."""
    if not path:
        yield shape, data
        return

    parts = live_children(shape, data)
    if isinstance(shape, RecordShape):
        parts = [child for child in parts if child[0] == path[0]]
        path = path[1:]
    for _, part, inner in parts:
        yield from values_at(part, inner, path)

"""Encodes the arguments of timers and tasks, if stored records have fields that the code lacks.

Newer code has added these fields. If a command reads a record and passes it to a timer or task, the
record keeps its values in them. The stored signature of the timer or task then has the shapes of
the fields, and lists them in `RecordShape.carried`, so that code with or without the fields can
read the arguments. This module also encodes the calls that a task makes.

If a command's caller does not know an optional key of a `TypedDict`, the stored signature lacks
that key too. The timer or task then counts as older code, and cannot erase the key. The same holds
for a key that is both carried and optional: some records have passed it along, and others lack it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Any

import attrs

from dengine_sm.application._types.base import Graph, Type
from dengine_sm.application._types.copies import lost
from dengine_sm.application._types.optional_keys import OptionalKey, optional_keys_in
from dengine_sm.application._types.record_origins import (
    ORIGINS,
    PASSED_ON,
    TASK_ORIGINS,
    OlderArguments,
    Omitted,
    Origins,
)
from dengine_sm.application._types.scalars import Codec
from dengine_sm.application._types.shapes import (
    RecordShape,
    Shape,
    StoredShape,
    parse_shape,
    serialize_shape,
)
from dengine_sm.application._types.structures import Structure, TypedKeys


def passed_on(
    types: Sequence[Type], args: Sequence[Any], data: list[Any]
) -> tuple[list[Any], list[StoredShape] | None]:
    """Encode a timer's or task's arguments, including the stored fields that their classes lack.

    `data` is the encoding of `args` without such fields. The result is a pair: the data to store,
    and the shape of each argument, extended by these fields, and without the optional keys that the
    command's caller does not know. If the shapes are those of `types`, the second item is None.
    """
    if (origins := ORIGINS.get()) is None:
        return data, None
    carried = origins.carried
    carried.clear()
    data = _encoded(types, args)

    pairs = zip(types, data, strict=True)
    absent_keys = [_absent_in(type_, value, origins.unknown_keys) for type_, value in pairs]
    if not carried and not any(absent_keys):
        return data, None

    described = zip(types, data, absent_keys, strict=True)
    return data, [_shape_with(type_, value, carried, absent) for type_, value, absent in described]


def carries_fields(stored: StoredShape) -> bool:
    """Tell whether a timer's or task's argument has fields that the scheduling code lacked."""
    shapes = parse_shape(stored).reachable()
    return any(isinstance(shape, RecordShape) and shape.carried for shape in shapes)


def origins_for_task(call: Sequence[Any]) -> Origins | None:
    """Return the value of `TASK_ORIGINS` for a task, given the task's decoded arguments.

    Older or newer code may have stored the task, so that a record in the arguments has fewer or
    more fields than its class. The result tracks these fields for the calls that the task makes. It
    is None if there is no such record.
    """
    if not isinstance(call, OlderArguments):
        return None
    origins = Origins(call.incomplete)
    origins.receive(call.carriers)
    return origins


def sent_by_task(types: Sequence[Type], args: Sequence[Any]) -> list[Any]:
    """Encode the arguments of a command or query that a running task calls.

    Older code may have stored the task, so that a record in the task's arguments had no value for
    some field, and got the default. While that field still has its default, it is left out of the
    call too, so that the default does not overwrite a stored value.

    Raises:
        NewerDataError: the task's arguments have values in fields that this code's class lacks, and
            the call has a record of that class. The call would lose these values.
    """
    origins = TASK_ORIGINS.get()
    assert origins is not None
    check = origins.check
    check.inserted.clear()
    token = ORIGINS.set(origins)
    try:
        values = _encoded(types, args)
    finally:
        ORIGINS.reset(token)

    sent_classes = {shape.name for shape in check.inserted}
    for cls, key, _ in sorted(check.received):
        if cls in sent_classes:
            raise lost(cls, key, f"gets a {cls} from a task, whose call cannot carry that field")

    return values


def _encoded(types: Sequence[Type], args: Sequence[Any]) -> list[Any]:
    return [_tracing_codec(type_).encode(value) for type_, value in zip(types, args, strict=True)]


@lru_cache(1024)
def _tracing_codec(type_: Type) -> Codec:
    shapes: Graph = {}
    shape = type_.graph(shapes)
    for record, part in shapes.items():
        if isinstance(record, Structure) and isinstance(part, RecordShape):
            drawn_keys = [key for name, key in record.keys.items() if record.default_varies(name)]
            part.become(attrs.evolve(part, unknown=PASSED_ON, unshared=drawn_keys))
    return type_.codec_for(shape)


def _absent_in(type_: Type, data: object, unknown_keys: Omitted) -> list[OptionalKey]:
    """Return those of the `unknown_keys` that a record in an argument's data lacks."""
    if not unknown_keys:
        return []

    shapes: Graph = {}
    shape = type_.graph(shapes)
    keys, _ = optional_keys_in([type_])
    return [
        OptionalKey(record, key)
        for record, key in keys
        if (record.cls, key) in unknown_keys
        and _is_lacked(key, _records_of(shapes[record], shape, data))
    ]


def _is_lacked(key: str, records: Iterator[dict[str, Any]]) -> bool:
    return any(key not in values for values in records)


def _records_of(record: Shape, shape: Shape, data: Any) -> Iterator[dict[str, Any]]:
    """Yield each record with the shape `record` in encoded data, at any depth."""
    if shape is record and data is not None:
        yield data
    for _, part, inner in shape.children(data):
        yield from _records_of(record, part, inner)


def _shape_with(
    type_: Type,
    data: object,
    carried: dict[str, dict[str, StoredShape]],
    absent_keys: Sequence[OptionalKey],
) -> StoredShape:
    shapes: Graph = {}
    shape = type_.graph(shapes)
    for record, key in absent_keys:
        if any(key in values for values in _records_of(shapes[record], shape, data)):
            _carry_key(shapes[record], key)
        else:
            _remove_key(shapes[record], key)

    for part in shape.reachable():
        if isinstance(part, RecordShape) and (field_shapes := carried.get(part.name)):
            added = {
                key: parse_shape(field_shapes[key])
                for key in sorted(field_shapes.keys() - part.fields.keys())
            }
            fields = {**part.fields, **added}
            part.become(attrs.evolve(part, fields=fields, carried=[*part.carried, *added]))

            if part.kind == TypedKeys.kind:
                lacked = [key for key in added if _is_lacked(key, _records_of(part, shape, data))]
                part.become(attrs.evolve(part, optional=[*part.optional, *lacked]))
    return serialize_shape(shape)


def _carry_key(shape: Shape, key: str) -> None:
    assert isinstance(shape, RecordShape)
    shape.become(attrs.evolve(shape, carried=[*shape.carried, key]))


def _remove_key(shape: Shape, key: str) -> None:
    assert isinstance(shape, RecordShape)
    fields = {name: field for name, field in shape.fields.items() if name != key}
    compared = {name: has_function for name, has_function in shape.compared.items() if name != key}
    optional = [name for name in shape.optional if name != key]
    shape.become(attrs.evolve(shape, fields=fields, compared=compared, optional=optional))

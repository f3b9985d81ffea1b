"""Encodes the arguments of timers and tasks, and of a task's calls, while there are newer fields.

A record that the command has read carries its newer fields along. The signature of the timer or
task then has their shapes, and lists them as `carried`, so that code with or without them reads it.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import attrs

from dengine_sm.application._types.base import Type
from dengine_sm.application._types.copies import lost
from dengine_sm.application._types.record_origins import (
    ORIGINS,
    PASSED_ON,
    TASK_ORIGINS,
    OlderArguments,
    Origins,
)
from dengine_sm.application._types.scalars import Codec
from dengine_sm.application._types.shapes import (
    RecordShape,
    StoredShape,
    parse_shape,
    serialize_shape,
)


def passed_on(
    types: Sequence[Type], args: Sequence[Any], data: list[Any]
) -> tuple[list[Any], list[StoredShape] | None]:
    """Return what to store for the arguments of a timer or task, given their usual data.

    Their shapes come second; None if they are those of the types.
    """
    if (origins := ORIGINS.get()) is None:
        return data, None
    carried = origins.carried
    carried.clear()
    data = _encoded(types, args)
    return data, [_shape_with(one, carried) for one in types] if carried else None


def carries_fields(stored: StoredShape) -> bool:
    """Tell whether a shape from a signature has fields that the scheduling code did not have."""
    shapes = parse_shape(stored).reachable()
    return any(isinstance(one, RecordShape) and one.carried for one in shapes)


def origins_for_task(call: Sequence[Any]) -> Origins | None:
    """Return the value of `TASK_ORIGINS`, given a task's result of `arguments_in`."""
    if not isinstance(call, OlderArguments):
        return None
    origins = Origins(call.incomplete)
    origins.receive(call.carriers)
    return origins


def sent_by_task(types: Sequence[Type], args: Sequence[Any]) -> list[Any]:
    """Encode the arguments of a task's call; what the task's own arguments omit stays omitted.

    Raises:
        NewerDataError: the call has a record of a class whose newer fields the task carries.
    """
    origins = TASK_ORIGINS.get()
    assert origins is not None
    origins.copies.lines.clear()
    token = ORIGINS.set(origins)
    try:
        values = _encoded(types, args)
    finally:
        ORIGINS.reset(token)
    for cls, key, _ in sorted(origins.copies.received):
        if cls in origins.copies.lines:
            raise lost(cls, key, f"gets a {cls} from a task, whose call cannot carry that field")
    return values


def _encoded(types: Sequence[Type], args: Sequence[Any]) -> list[Any]:
    return [_tracing_codec(one).encode(value) for one, value in zip(types, args, strict=True)]


@lru_cache(1024)
def _tracing_codec(type_: Type) -> Codec:
    shape = type_.graph({})
    for one in shape.reachable():
        if isinstance(one, RecordShape):
            one.become(attrs.evolve(one, unknown=PASSED_ON))
    return type_.codec_for(shape)


def _shape_with(type_: Type, carried: dict[str, dict[str, StoredShape]]) -> StoredShape:
    shape = type_.graph({})
    for one in shape.reachable():
        if isinstance(one, RecordShape) and (more := carried.get(one.name)):
            added = {key: parse_shape(more[key]) for key in sorted(more.keys() - one.fields.keys())}
            one.become(attrs.evolve(one, fields={**one.fields, **added}, carried=[*added]))
    return serialize_shape(shape)

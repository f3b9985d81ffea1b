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
from dengine_sm.application._types.record_origins import ORIGINS, PASSED_ON, TASK_ORIGINS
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


def sent_by_task(types: Sequence[Type], args: Sequence[Any]) -> list[Any]:
    """Encode the arguments of a task's call; what the task's own arguments omit stays omitted."""
    token = ORIGINS.set(TASK_ORIGINS.get())
    try:
        return _encoded(types, args)
    finally:
        ORIGINS.reset(token)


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

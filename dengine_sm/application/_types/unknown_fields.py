"""Preserves the record fields that older code does not know when it rewrites a value.

A record that the command has read keeps its own unknown fields. A newly built record gets those of
the record that it replaces, as under SQL's UPDATE. The functions here work on decoded CBOR, with a
shape that a pending merge has marked. `Binding.require_kept` fails a command if these rules have
not kept a value. A field that the class has, and only the caller does not, is stored as it is.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Any

import attrs

from dengine_sm._base.codec import encode
from dengine_sm.application._types.base import NotInForceError, Type
from dengine_sm.application._types.pydantic_support import EXTRA
from dengine_sm.application._types.record_origins import (
    MAY_BE_COPY,
    ORIGIN,
    ORIGINS,
    PASSED_ON,
    TASK_ORIGINS,
    Origins,
    known_in,
    lost,
    newer_values,
)
from dengine_sm.application._types.scalars import Codec
from dengine_sm.application._types.shapes import (
    CollectionShape,
    RecordShape,
    Shape,
    UnionShape,
    member_in,
)
from dengine_sm.application._types.structures import UNSET


def kept(shape: Shape, new: Any, old: Any) -> Any:
    """Return new data with the unknown fields of the data that it replaces, which may be None.

    Raises:
        NotInForceError: a new record omits a field that is about to be dropped and has no default.
    """
    if new is None:
        return None
    if isinstance(shape, UnionShape):
        (name, data), (old_name, old_data) = member_in(new, shape.bare), member_in(old, shape.bare)
        merged = kept(shape.members[name or ""], data, old_data if name == old_name else None)
        return merged if data is new else {f"|{name}": merged}
    if isinstance(shape, RecordShape):
        return _record(shape, new, old)
    if not isinstance(shape, CollectionShape):
        return new
    if shape.kind == "dict of any":
        before = {encode(key): value for key, value in old or ()}
        values = [kept(shape.parts[1], one, before.get(encode(key))) for key, one in new]
        keys = kept_items(shape.parts[0], [one[0] for one in new], [one[0] for one in old or ()])
        return [*map(list, zip(keys, values, strict=True))]
    is_unchanged = old and "set" not in shape.kind and known_in(shape, new) == known_in(shape, old)
    if shape.is_open and not is_unchanged:
        return kept_items(shape.parts[0], new, old or [])
    olds = old if old and len(old) == len(new) else [None] * len(new)
    return [kept(part, one, olds[at]) for at, (_, part, one) in enumerate(shape.children(new))]


def _record(shape: RecordShape, new: dict[str, Any], old: dict[str, Any] | None) -> dict[str, Any]:
    origins, number = ORIGINS.get(), new.get(ORIGIN, -1)
    if origins and number >= 0:
        old = origins.data[number]
    before, fields = {} if old is None else {**shape.fills, **old}, shape.fields
    new = {key: one for key, one in new.items() if key != ORIGIN}
    data = new | {key: kept(fields[key], new[key], before.get(key)) for key in fields if key in new}
    unknown = [key for key in shape.unknown if key not in fields]
    data |= {key: before[key] for key in unknown if key in (old or ())}
    if unset := [key for key in before.get(UNSET, ()) if key in unknown]:
        data[UNSET] = sorted({*data.get(UNSET, ()), *unset})
    for key, _ in data.get(EXTRA, ()):
        if key in unknown and key in data and key not in unset:
            raise lost(shape.name, key, "stores an extra key of that name")
    for key in shape.needed:
        if key not in data:
            raise NotInForceError(f"{shape.name} without the field {key}")
    if origins and shape.unknown and number < 0:
        origins.complete(number, old)
        inserted = origins.new.setdefault(shape.name, {})
        # A record that the command has inserted is stored again after each change in place.
        if old is None or encode(old) in inserted:
            is_copy = number < -1 or not unknown or origins.copies.find(shape, data)[0] is not None
            inserted[encode(data)] = is_copy
        elif unknown and number == -1:
            _check_copy(origins, shape, data, old)
    return data


def _check_copy(origins: Origins, shape: RecordShape, new: Any, old: Any) -> None:
    """Fail if a copy of one record gets the newer values of another; warn if it may be a copy."""
    if (known := known_in(shape, new)) == known_in(shape, old):
        return
    original, equal = origins.copies.find(shape, new)
    for values in equal if original is None else [frozenset(newer_values(shape, original))]:
        if differing := values.symmetric_difference(newer_values(shape, new)):
            cls, key, _ = min(differing)
            if original is not None and known == known_in(shape, original):
                origins.error = lost(cls, key, f"overwrites a {cls} with a copy of another")
            origins.doubts.add((MAY_BE_COPY, f"{cls}.{key}"))
            return


def kept_items(shape: Shape, new: list[Any], old: list[Any]) -> list[Any]:
    """Do what `kept` does for the items of a list or set.

    Items can move, so position is no identity. A new record replaces an old one only if their
    known fields are equal, and no other item on either side has the same.
    """
    new_keys, old_keys = ([repr(known_in(shape, one)) for one in items] for items in (new, old))
    counts = Counter(new_keys + old_keys)
    before = {key: one for key, one in zip(old_keys, old, strict=True) if counts[key] == 2}
    return [kept(shape, one, before.get(key)) for key, one in zip(new_keys, new, strict=True)]


def unknown_in(shape: Shape, data: Any) -> Iterator[tuple[str, str, bytes]]:
    """Yield the `newer_values` of all records in some data."""
    if isinstance(shape, RecordShape) and data is not None:
        yield from newer_values(shape, data)
    for _, part, inner in shape.children(data):
        yield from unknown_in(part, inner)


def passed_on(type_: Type, value: Any, data: Any) -> Any:
    """Return what to store for an argument of a timer or task, given its usual data."""
    return data if ORIGINS.get() is None else _checking_codec(type_).encode(value)


def sent_by_task(types: Sequence[Type], args: Sequence[Any]) -> list[Any]:
    """Encode the arguments of a task's call; what the task's own arguments omit stays omitted."""
    token = ORIGINS.set(TASK_ORIGINS.get())
    try:
        return [_checking_codec(one).encode(value) for one, value in zip(types, args, strict=True)]
    finally:
        ORIGINS.reset(token)


@lru_cache(1024)
def _checking_codec(type_: Type) -> Codec:
    shape = type_.graph({})
    for one in shape.reachable():
        if isinstance(one, RecordShape):
            one.become(attrs.evolve(one, unknown=PASSED_ON))
    return type_.codec_for(shape)

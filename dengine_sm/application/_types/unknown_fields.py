"""Preserves the record fields that older code does not know when it rewrites a value.

A record that the command has read keeps its own unknown fields. A newly built record gets the
unknown fields of the record that it replaces, as under SQL's UPDATE. `copies.py` fails a command if
these rules have not kept a value.

The functions here work on decoded CBOR, with a shape whose records list their unknown fields in
`RecordShape.unknown`. That list also has the fields that the record's class has, but that a caller
with older code has not sent. Such a field is stored with the value that the record has.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

from dengine_sm._base.codec import encode
from dengine_sm.application._types.base import NotInForceError
from dengine_sm.application._types.copies import known_in, lost
from dengine_sm.application._types.pydantic_support import EXTRA
from dengine_sm.application._types.record_origins import ORIGIN, ORIGINS
from dengine_sm.application._types.shapes import (
    CollectionShape,
    RecordShape,
    Shape,
    UnionShape,
    member_in,
)
from dengine_sm.application._types.structures import UNSET


def kept(shape: Shape, new: Any, old: Any) -> Any:
    """Return the encoded value `new`, completed with the record fields that only newer code knows.

    A record that the command has read from the state gets back its own values of these fields. Any
    other record gets them from `old`, the encoded value that `new` overwrites, which may be None.

    Raises:
        NotInForceError: a new record lacks a stored field that has no default. This code drops the
            field, but is not deployed yet.
    """
    if new is None:
        return None

    if isinstance(shape, UnionShape):
        name, data = member_in(new, shape.bare)
        old_name, old_data = member_in(old, shape.bare)
        merged = kept(shape.members[name or ""], data, old_data if name == old_name else None)
        return merged if data is new else {f"|{name}": merged}

    if isinstance(shape, RecordShape):
        return _record(shape, new, old)
    if not isinstance(shape, CollectionShape):
        return new

    if shape.kind == "dict of any":
        before = {encode(key): value for key, value in old or ()}
        values = [kept(shape.parts[1], value, before.get(encode(key))) for key, value in new]
        keys = kept_items(
            shape.parts[0], [pair[0] for pair in new], [pair[0] for pair in old or ()]
        )
        return [*map(list, zip(keys, values, strict=True))]

    is_unchanged = old and "set" not in shape.kind and known_in(shape, new) == known_in(shape, old)
    if shape.is_open and not is_unchanged:
        return kept_items(shape.parts[0], new, old or [], is_ordered="set" not in shape.kind)

    olds = old if old and len(old) == len(new) else [None] * len(new)
    return [
        kept(part, item, olds[index]) for index, (_, part, item) in enumerate(shape.children(new))
    ]


def _record(shape: RecordShape, new: dict[str, Any], old: dict[str, Any] | None) -> dict[str, Any]:
    origins = ORIGINS.get()
    number = new.get(ORIGIN, -1)
    if origins and number >= 0:
        old = origins.data_of(number, old)

    before = {} if old is None else {**shape.fills, **old}
    fields = shape.fields
    new = {key: value for key, value in new.items() if key != ORIGIN}
    data = new | {key: kept(fields[key], new[key], before.get(key)) for key in fields if key in new}
    unknown_keys = [key for key in shape.unknown if key not in fields]
    data |= {key: before[key] for key in unknown_keys if key in (old or ())}
    if unset := [key for key in before.get(UNSET, ()) if key in unknown_keys]:
        data[UNSET] = sorted({*data.get(UNSET, ()), *unset})

    for key, _ in data.get(EXTRA, ()):
        if key in unknown_keys and key in data and key not in unset:
            raise lost(shape.name, key, "stores an extra key of that name")

    for key in shape.needed:
        if key not in data:
            raise NotInForceError(f"{shape.name} without the field {key}")

    if origins and shape.unknown and number < 0:
        origins.complete(number, old)
        copies = origins.copies
        copies.note_stored(shape.name)
        if old is None or copies.was_inserted(old):
            copies.insert(shape, data, is_argument=number < -1)
        else:
            copies.overwrite(shape, data, old, has_read_old=origins.has_read(old))

    return data


def kept_items(
    shape: Shape, new: list[Any], old: list[Any], *, is_ordered: bool = False
) -> list[Any]:
    """Return the new items of a list or set, with the unknown fields of the items they replace.

    Items can move, so a position does not identify one. A new record replaces an old one only if
    their known fields are equal, and no other new or old item has the same known fields.
    """
    new_keys, old_keys = ([repr(known_in(shape, item)) for item in items] for items in (new, old))
    counts = Counter(new_keys + old_keys)
    before = {key: item for key, item in zip(old_keys, old, strict=True) if counts[key] == 2}

    if is_ordered and len(new) == len(old) and (origins := ORIGINS.get()):
        staying_keys = {*new_keys}
        for item, key, old_item in zip(new, old_keys, old, strict=True):
            if key not in staying_keys and _is_built(shape, item):
                origins.copies.overwrite_item(shape, old_item)

    return [kept(shape, item, before.get(key)) for key, item in zip(new_keys, new, strict=True)]


def note_replaced(shape: Shape, new: list[Any], old: list[Any]) -> None:
    """Note the stored items that an assignment such as `self.users = {...}` overwrites.

    `new` and `old` are the encoded items, paired by key or position. A newly constructed item lacks
    the fields that only newer code knows. If the old item's values in these fields are lost, the
    command fails at its end.
    """
    if origins := ORIGINS.get():
        moved_items = {repr(known_in(shape, item)) for item in new if not _is_built(shape, item)}
        for item, old_item in zip(new, old, strict=True):
            if _is_built(shape, item) and repr(known_in(shape, old_item)) not in moved_items:
                origins.copies.overwrite_item(shape, old_item)


def _is_built(shape: Shape, data: Any) -> bool:
    """Tell whether encoded data has a record that was constructed, and not read from the state.

    Only records whose class lacks some stored fields count, and of nested ones only the outermost.
    """
    if isinstance(shape, RecordShape) and shape.unknown and data is not None:
        return bool(data.get(ORIGIN, -1) < 0)
    return any(_is_built(part, inner) for _, part, inner in shape.children(data))

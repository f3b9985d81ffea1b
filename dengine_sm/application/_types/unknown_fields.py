"""Preserves the record fields that older code does not know when it rewrites a value.

A record that the command has read keeps its own unknown fields. A newly built record gets those of
the record that it replaces, as under SQL's UPDATE. The functions here work on decoded CBOR, with a
shape that a pending merge has marked.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any

from dengine_sm._base.codec import encode
from dengine_sm.application._types.base import NewerDataError, NotInForceError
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
    """Return new data with the unknown fields of the data that it replaces, which may be None.

    Raises:
        NewerDataError: it is not known which new item replaces an old one that has such fields.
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
    if shape.is_open:
        return kept_items(shape.parts[0], new, old or [])
    olds = old if old and len(old) == len(new) else [None] * len(new)
    return [*map(kept, shape.parts, new, olds)]


def _record(shape: RecordShape, new: dict[str, Any], old: dict[str, Any] | None) -> dict[str, Any]:
    if ORIGIN in new and (origins := ORIGINS.get()):
        old, new = origins.data[new[ORIGIN]], {key: new[key] for key in new if key != ORIGIN}
    before, fields = {} if old is None else {**shape.fills, **old}, shape.fields
    data = {
        key: kept(fields[key], one, before.get(key)) if key in fields else one
        for key, one in new.items()
    }
    unknown = [key for key in shape.unknown if key in (old or ())]
    data |= {key: before[key] for key in unknown}
    if unset := [key for key in before.get(UNSET, ()) if key in unknown]:
        data[UNSET] = sorted({*data.get(UNSET, ()), *unset})
    for key in shape.needed:
        if key not in data:
            raise NotInForceError(f"{shape.name} without the field {key}")
    return data


def kept_items(shape: Shape, new: list[Any], old: list[Any]) -> list[Any]:
    """Do what `kept` does for the items of a list or set.

    Items can move, so a new record replaces the old one at its position only if their known
    fields are equal.
    """
    items, is_unsure = [kept(shape, one, None) for one in new], False
    lost = Counter(found for one in old for found in _unknown_in(shape, one))
    lost -= Counter(found for one in items for found in _unknown_in(shape, one))
    for at, one in enumerate(new) if lost else ():
        if not _has_new_record(shape, one):
            continue
        # The old item may only have moved; then its unknown fields are not among the lost ones.
        own = Counter(_unknown_in(shape, old[at])) if at < len(old) else None
        if own is not None and own <= lost and _known(shape, one) == _known(shape, old[at]):
            items[at], lost = kept(shape, one, old[at]), lost - own
        else:
            is_unsure = True
    if is_unsure and lost:
        raise NewerDataError(
            f"this code lacks the field {next(iter(lost))[0]}, and would lose its value if it "
            "replaced such an item of a list or set by a new record; only newer code can"
        )
    return items


def _unknown_in(shape: Shape, data: Any) -> Iterator[tuple[str, bytes]]:
    """Yield name and value of each unknown field that has another value than its default."""
    if isinstance(shape, RecordShape) and data is not None:
        for key in shape.unknown:
            if key in data and data[key] != shape.fills.get(key, data):
                yield f"{shape.name}.{key}", encode(data[key])
    for _, part, inner in shape.children(data):
        yield from _unknown_in(part, inner)


def _has_new_record(shape: Shape, data: Any) -> bool:
    if isinstance(shape, RecordShape) and shape.unknown and data is not None:
        return ORIGIN not in data
    return any(_has_new_record(part, inner) for _, part, inner in shape.children(data))


def _known(shape: Shape, data: Any) -> Any:
    """Return the known parts of some data, for comparing it without its unknown fields."""
    parts = [(place, _known(one, inner)) for place, one, inner in shape.children(data)]
    if shape.kind in ("set of any", "frozenset of any"):
        return sorted(parts, key=repr)
    return parts if parts or isinstance(shape, RecordShape) else data

"""Finds the items of the fields that an effect changes, using only the stored schema."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterator, Mapping
from itertools import chain, zip_longest
from typing import NamedTuple

from dengine_sm._base.codec import encode
from dengine_sm.application._containers.containers import _place
from dengine_sm.application._containers.layout import field_key
from dengine_sm.application._model.schema_reader import StoredField
from dengine_sm.storage._rows import Rows


class Difference(NamedTuple):
    """An item of a field that was added, replaced or deleted; keys and values are still encoded."""

    key: bytes | None
    """The item's key in a dict or table, the member of a set, or the index in a list; None for a
    single value.
    """
    before: bytes | None
    after: bytes | None
    rows: tuple[bytes, ...]
    """The keys of the rows that hold the item."""
    is_cleared: bool = False
    """Whether the effect has cleared the item's whole container."""


class Side(NamedTuple):
    """One side of a comparison: the state before or after an effect, and one field in that state.

    `field` is None if that state does not have the field.
    """

    rows: Rows
    field: StoredField | None


def prefix_of(field: StoredField | None) -> bytes:
    """Return the key prefix of the rows of a field's items; it is empty if there are none."""
    return field.item_prefix() if field else b""


def differences(
    name: str, old: Side, new: Side, changes: Mapping[bytes, bytes | None]
) -> Iterator[Difference]:
    """Yield the items of a field that the rows in `changes` add, replace or delete."""
    field = new.field or old.field
    prefixes = (prefix_of(old.field), prefix_of(new.field))
    assert field is not None
    if field.kind is None:
        key = field_key(name)
        candidates = iter([Difference(None, old.rows.get(key), new.rows.get(key), (key,))])
    elif field.kind != "list":
        candidates = _of_mapping(old, new, prefixes, changes)
    elif prefixes[0] == prefixes[1]:
        return _of_splices(old, new, prefixes[0], changes) if prefixes[0] else iter(())
    else:
        candidates = _of_replaced_list(old, new, prefixes)

    return (difference for difference in candidates if difference.before != difference.after)


def _of_mapping(
    old: Side, new: Side, prefixes: tuple[bytes, bytes], changes: Mapping[bytes, bytes | None]
) -> Iterator[Difference]:
    old_prefix, new_prefix = prefixes
    names: Iterator[bytes] = (
        key[len(new_prefix) :] for key in changes if new_prefix and key.startswith(new_prefix)
    )
    if is_cleared := bool(old_prefix) and old_prefix != new_prefix:
        earlier = (
            key[len(old_prefix) :] for key, _ in old.rows.scan(old_prefix, old_prefix[:-1] + b"l")
        )
        names = chain(
            (name for name in earlier if not new_prefix or new_prefix + name not in changes), names
        )

    for name in names:
        key, before = _item(old, old_prefix, name)
        new_key, after = _item(new, new_prefix, name)
        yield Difference(
            new_key or key, before, after, (old_prefix + name, new_prefix + name), is_cleared
        )


def _item(side: Side, prefix: bytes, name: bytes) -> tuple[bytes | None, bytes | None]:
    if side.field is None or not (row := prefix and side.rows.get(prefix + name)):
        return None, None
    item = side.field.stored_item(name, row)
    return item.key, item.value


def _span(side: Side) -> range:
    return side.field.positions() if side.field else range(0)


def _index(at: int) -> bytes:
    return b"\0" + encode(at)


def _of_replaced_list(old: Side, new: Side, prefixes: tuple[bytes, bytes]) -> Iterator[Difference]:
    old_prefix, new_prefix = prefixes
    for index, (old_place, new_place) in enumerate(zip_longest(_span(old), _span(new))):
        old_key = b"" if old_place is None else old_prefix + _place(old_place)
        new_key = b"" if new_place is None else new_prefix + _place(new_place)
        before = old.rows.get(old_key) if old_key else None
        after = new.rows.get(new_key) if new_key else None
        yield Difference(_index(index), before, after, (old_key, new_key), bool(old_prefix))


def _of_splices(
    old: Side, new: Side, prefix: bytes, changes: Mapping[bytes, bytes | None]
) -> Iterator[Difference]:
    """Yield the changes of a list, without the items that an insertion or deletion only moved."""
    places = sorted(
        int.from_bytes(key[len(prefix) :], "big", signed=True)
        for key in changes
        if key.startswith(prefix)
    )
    old_span = _span(old)
    new_span = _span(new)
    old_items = {
        place: old.rows.get(prefix + _place(place)) for place in places if place in old_span
    }
    new_items = {
        place: new.rows.get(prefix + _place(place)) for place in places if place in new_span
    }

    for place in [place for place in old_items if old_items[place] == new_items.get(place)]:
        del old_items[place], new_items[place]

    if old_span != new_span:
        moves = _moves(old_items, new_items)
        if len(moves) < max(len(old_items), len(new_items)):
            for source, target in moves:
                del old_items[source], new_items[target]

    for place in sorted({*old_items, *new_items}):
        span = new_span if place in new_items else old_span
        index = _index(place - span.start)
        yield Difference(
            index, old_items.get(place), new_items.get(place), (prefix + _place(place),)
        )


def _moves(was: dict[int, bytes | None], now: dict[int, bytes | None]) -> list[tuple[int, int]]:
    places: defaultdict[bytes | None, deque[int]] = defaultdict(deque)
    for place, row in was.items():
        places[row].append(place)
    return [(places[row].popleft(), place) for place, row in now.items() if places[row]]

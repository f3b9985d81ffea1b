"""Finds the items of the fields that an effect changes, by the stored schema alone."""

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
    """The rows and one field, before or after an effect; `field` is None if it does not exist."""

    rows: Rows
    field: StoredField | None


def prefix_of(field: StoredField | None) -> bytes:
    """Return the key prefix of the rows of a field's items; it is empty if there are none."""
    return field.item_prefix() if field else b""


def differences(
    name: str, old: Side, new: Side, changes: Mapping[bytes, bytes | None]
) -> Iterator[Difference]:
    """Yield the items of a field that some changed rows add, replace or delete."""
    field = new.field or old.field
    prefixes = (prefix_of(old.field), prefix_of(new.field))
    assert field is not None
    if field.kind is None:
        key = field_key(name)
        found = iter([Difference(None, old.rows.get(key), new.rows.get(key), (key,))])
    elif field.kind != "list":
        found = _of_mapping(old, new, prefixes, changes)
    elif prefixes[0] == prefixes[1]:
        return _of_splices(old, new, prefixes[0], changes) if prefixes[0] else iter(())
    else:
        found = _of_replaced_list(old, new, prefixes)

    return (one for one in found if one.before != one.after)


def _of_mapping(
    old: Side, new: Side, prefixes: tuple[bytes, bytes], changes: Mapping[bytes, bytes | None]
) -> Iterator[Difference]:
    was, now = prefixes
    names: Iterator[bytes] = (key[len(now) :] for key in changes if now and key.startswith(now))
    if is_cleared := bool(was) and was != now:
        earlier = (key[len(was) :] for key, _ in old.rows.scan(was, was[:-1] + b"l"))
        names = chain((name for name in earlier if not now or now + name not in changes), names)
    for name in names:
        (key, before), (new_key, after) = _item(old, was, name), _item(new, now, name)
        yield Difference(new_key or key, before, after, (was + name, now + name), is_cleared)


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
    for at, places in enumerate(zip_longest(_span(old), _span(new))):
        was, now = (
            b"" if place is None else prefix + _place(place)
            for prefix, place in zip(prefixes, places, strict=True)
        )
        before = old.rows.get(was) if was else None
        after = new.rows.get(now) if now else None
        yield Difference(_index(at), before, after, (was, now), bool(prefixes[0]))


def _of_splices(
    old: Side, new: Side, prefix: bytes, changes: Mapping[bytes, bytes | None]
) -> Iterator[Difference]:
    """Yield the changes of a list, without the items that an insertion or deletion only moved."""
    places = sorted(
        int.from_bytes(key[len(prefix) :], "big", signed=True)
        for key in changes
        if key.startswith(prefix)
    )
    spans = _span(old), _span(new)
    was, now = (
        {at: side.rows.get(prefix + _place(at)) for at in places if at in span}
        for side, span in zip((old, new), spans, strict=True)
    )
    for at in [at for at in was if was[at] == now.get(at)]:
        del was[at], now[at]

    if (
        spans[0] != spans[1]
        and (moves := _moves(was, now))
        and len(moves) < max(len(was), len(now))
    ):
        for source, target in moves:
            del was[source], now[target]

    for at in sorted({*was, *now}):
        index = _index(at - spans[at in now].start)
        yield Difference(index, was.get(at), now.get(at), (prefix + _place(at),))


def _moves(was: dict[int, bytes | None], now: dict[int, bytes | None]) -> list[tuple[int, int]]:
    places = defaultdict[bytes | None, deque[int]](deque)
    for at, row in was.items():
        places[row].append(at)
    return [(places[row].popleft(), at) for at, row in now.items() if places[row]]

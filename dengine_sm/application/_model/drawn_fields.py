"""Gives each stored record its own value of a new field whose factory gives different values.

Such a field is *drawn*. The schema has no default for it, so decoding a record without the field
runs the factory. A deploy therefore only has to read each value and store it again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, TypeAlias

from dengine_sm._base.codec import decode_prefix
from dengine_sm.application._containers.containers import StateList, StateSet, StoredItem
from dengine_sm.application._model.binding import Binding
from dengine_sm.application._model.definition import MachineClass
from dengine_sm.application._model.hidden_text import without_text
from dengine_sm.application._model.schema_reader import fields_in
from dengine_sm.application._types.values import Structure, Type
from dengine_sm.application.failures import ConversionFailed
from dengine_sm.storage._overlay import Overlay

Report: TypeAlias = Callable[[str, int, int], None]
"""A progress callback. It gets a field's name, how many of its rows are checked, and their total.
"""

_REPORTED_ROWS = 1000


def drawn_by_converters(before: MachineClass, cls: MachineClass) -> set[str]:
    """Name the fields in whose records the version `cls` adds a drawn field to the class `before`.

    A converter that leaves such a field to its factory would give another value on each read. So
    these fields cannot be converted in the background.
    """
    names = set()
    for name in cls.converters:
        old_records = _records_of(before.fields[name].types[-1])
        old_keys = {(record.name, key) for record in old_records for key in record.keys.values()}
        for record in _records_of(cls.fields[name].types[-1]):
            added = [
                field for field, key in record.keys.items() if (record.name, key) not in old_keys
            ]
            if any(map(record.default_varies, added)):
                names.add(name)
    return names


def _records_of(type_: Type) -> list[Structure]:
    return [part for part in type_.reachable() if isinstance(part, Structure)]


def draw(rows: Overlay, binding: Binding, name: str, report: Report) -> None:
    """Store all values of a field again, so that each of their records has its drawn fields.

    Raises:
        ConversionFailed: a factory or a converter has failed.
    """
    field = fields_in(rows)[binding.cls.fields[name].stored_as]
    prefix = field.item_prefix()
    items = [field.stored_item(key[len(prefix) :], row) for key, row in field.item_rows()]

    def reported() -> Iterator[StoredItem]:
        for count, item in enumerate(items, 1):
            yield item
            if not count % _REPORTED_ROWS:
                report(name, count, len(items))

    try:
        store_again(binding, name, rows, reported())
    except Exception as exc:  # A factory may raise anything.
        if rows.failure is not None:
            raise rows.failure from None
        if isinstance(exc, ConversionFailed):
            raise ConversionFailed.of([f"{name}: {exc}"]) from exc
        cause = without_text(exc) if binding.has_secrets else exc
        raise ConversionFailed.of([f"{name}: a factory fails: {cause!r}"]) from cause


def store_again(binding: Binding, name: str, rows: Overlay, items: Iterable[StoredItem]) -> None:
    """Decode some items of a field and store them again; of a set, `items` must have all."""
    *keys, column = binding.columns[name]
    kind = binding.cls.fields[name].container

    # `_unpack` bypasses the column's cache, which would give equal rows one value of a factory.
    if kind is None:
        for item in items:
            rows.update({binding.keys[name]: column.pack(column._unpack(item.value))})
    elif kind is list:
        stored_list = StateList[Any](rows, binding.keys[name], column)
        for item in items:
            stored_list[decode_prefix(item.key[1:])] = column._unpack(item.value)
    elif kind is set:
        members = [keys[0]._unpack(item.key) for item in items]
        stored_set = binding.container(name, rows)
        assert isinstance(stored_set, StateSet)
        stored_set.clear()
        stored_set.update(members)
    else:
        mapping = binding.mapping(name, rows)
        for item in items:
            mapping[keys[0].unpack(item.key)] = column._unpack(item.value)

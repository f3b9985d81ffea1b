"""Turns the stored rows of a field into the rows of its table in a mirror."""

import hmac
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import starmap, tee
from typing import Any

from dengine_sm._base.reporting.log_once import warn_once
from dengine_sm._mirror.column_types import EXACT_TEXT, InexactError
from dengine_sm._mirror.database import Database, RefusedError, logger
from dengine_sm._mirror.json_names import removed_names
from dengine_sm.application._containers.containers import StoredItem
from dengine_sm.application._containers.layout import field_key
from dengine_sm.application._inspect import tabular
from dengine_sm.application._model.schema_reader import StoredField, may_be_masked
from dengine_sm.storage._rows import Rows

Row = list[Any]
"""The values of a table's columns, with secrets masked."""


class NewColumnError(Exception):
    """A value needs a second column that its table lacks. `field.columns` has that column now."""

    def __init__(self, field: "MirroredField") -> None:
        self.field = field


class MirroredField:
    """Maps one field of a `Machine` to its SQL table.

    The table has the primary key `_id`, followed by the columns that `dengine-sm export` writes. An
    item's own key cannot be the primary key, because it can be masked, huge or ambiguous. So `_id`
    is the item's *place*, the bytes that locate it in the stored container.

    Args:
        field: the stored field.
        rows: the rows that `field` reads.
        table: the name of the table.
        database: the destination.
        order: the fields of the record, in the order in which they got their columns.
        present: the type of each column that the table has already, by the column's name.
    """

    def __init__(
        self,
        field: StoredField,
        rows: Rows,
        table: str,
        database: Database,
        *,
        order: Sequence[str],
        present: Mapping[str, str],
    ) -> None:
        self.field = field
        self._rows = rows
        self.table = table
        self._mapping = tabular.Columns(
            field, most=database.most_columns, order=order, for_sqlite=database.is_sqlite
        )
        self.order = self._mapping.fields

        warn = partial(warn_once, logger.name, "%s: %s", source=database.name)
        self._warn = warn
        if table != field.name:
            warn(field.name, f"the table is named {table!r}")
        if self._mapping.is_too_wide:
            warn(table, "the record has too many fields; 'value' has them as JSON")

        shapes = self._mapping.shapes
        types = database.types
        names = database.names(["_id", *(name for name, _ in shapes)], of_tables=False)
        self.columns = {"_id": types["bytes"][0]}
        """The type of each column, by its name."""
        self.kinds: dict[str, set[str]] = {}
        """For each column but `_id`, the kinds of values that it holds, such as `int` or `json`."""

        self.time_columns = [
            name
            for name, (_, shape) in zip(names[1:], shapes, strict=True)
            if tabular.has_times(shape)
        ]

        self._adapters = []
        for position, (name, (wanted, shape)) in enumerate(zip(names[1:], shapes, strict=True)):
            if name != wanted:
                warn(table, f"the field {wanted!r} is the column {name!r}")
            self.columns[name], adapt = types.get(tabular.kind_of(shape), types["str"])
            self.kinds[name] = tabular.member_kinds(shape)
            if adapt:
                self._adapters.append((position, adapt, partial(warn, f"{table}.{name}")))

        # A second column that one value has needed stays, because the user's SQL may name it.
        self._names = names[1:]
        self._second_names = tabular.second_names(names)[1:]
        with_text = self._mapping.with_text
        for position, name in enumerate(self._second_names):
            if present.get(name) == EXACT_TEXT and position not in with_text:
                with_text.append(position)
        self._note_second_columns()

        parts: Sequence[str | None] = self.order or [None]
        value_columns = zip(names[-len(parts) :], shapes[-len(parts) :], parts, strict=True)
        self.removed_names = {
            name: removed_names(rows, field.name, part, shape)
            for name, (_, shape), part in value_columns
            if "json" in self.kinds[name]
        }
        """For each JSON column, the names of the nested fields that were removed from it."""
        for position in with_text:
            if removed := self.removed_names.get(self._names[position]):
                self.removed_names[self._second_names[position]] = removed

        sort_key = field.kind == "Table" and field.key_shape
        self.salt = os.urandom(32) if sort_key and may_be_masked(sort_key) else b""
        """The salt for hashing the `_id` of a `Table` whose keys may be secret; otherwise empty.

        The place of an item in a `Table` is its key, so `_id` would reveal a secret key. The salt
        is never stored, because guesses of a key could then be tested.
        """
        self._prefix, self._start = self._origin()

    def _note_second_columns(self) -> None:
        for position in self._mapping.with_text:
            name = self._second_names[position]
            self.columns[name] = EXACT_TEXT
            if note := tabular.note_on_second_name(self._names[position], name):
                self._warn(self.table, note)

    def _origin(self) -> tuple[bytes, int]:
        """Return the key prefix of the items' rows, and the stored position of a list's first item.

        For a field that is not a list, the position is 0.
        """
        is_list = self.field.kind == "list"
        return self.field.item_prefix(), self.field.positions().start if is_list else 0

    def own_keys(self, keys: Iterable[bytes]) -> list[bytes]:
        """Return the row keys among `keys` that belong to the items of this field."""
        if self.field.kind is None:
            own_key = field_key(self.field.name)
            return [own_key] if own_key in keys else []
        return [key for key in keys if key.startswith(self._prefix)] if self._prefix else []

    def has_moved(self) -> bool:
        """Tell whether all items have changed their places since the last call, as by `clear()`."""
        before = self._prefix, self._start
        self._prefix, self._start = after = self._origin()
        return before != after

    def ids(self, keys: Iterable[bytes]) -> list[bytes]:
        """Return the `_id` of each item that is stored under one of these keys."""
        ids: list[bytes] = []
        for key in keys:
            if row := self._rows.get(key):
                ids.append(self._id(self._item(key, row)))
        return ids

    def all_rows(self) -> Iterator[Row]:
        """Yield the rows of the whole table."""
        return self.rows(self.field.item_rows())

    def rows(self, stored: Iterable[tuple[bytes, bytes]]) -> Iterator[Row]:
        """Yield the table's row for each stored row, which is given with its key.

        Raises:
            NewColumnError: the table has to get another column first.
            RefusedError: the type of a column cannot hold a value.
        """
        for_ids, for_items = tee(starmap(self._item, stored))
        rows = self._mapping.rows(map(self.field.decoded, for_items))
        for id, row in zip(map(self._id, for_ids), rows, strict=True):
            if len(row) >= len(self.columns):  # `columns` also has `_id`.
                self._note_second_columns()
                raise NewColumnError(self)

            try:
                for position, adapt, warn in self._adapters:
                    if row[position] is not None:
                        row[position] = adapt(row[position], warn)
            except InexactError as exc:
                place = f"{self.table}.{self._names[position]}, in {self.describe([id, *row])}"
                raise RefusedError(f"{place}: {exc}") from None
            yield [id, *row]

    def describe(self, row: Row) -> str:
        """Describe a row for a message: by its key, or else by its first four values.

        The values are used if the row has no key, or if its key may be masked.
        """
        key_shape = self.field.key_shape
        count = 1 if key_shape and not may_be_masked(key_shape) else 4
        cells = dict(zip(self.columns, row, strict=True))
        values = [
            (name, cells.get(second) or cells[name])
            for name, second in zip(self._names[:count], self._second_names, strict=False)
        ]
        return "the row with " + ", ".join(f"{name} {value!r:.80}" for name, value in values)

    def _item(self, key: bytes, row: bytes) -> StoredItem:
        return self.field.stored_item(key[len(self._prefix) :], row)

    def _id(self, item: StoredItem) -> bytes:
        return hmac.digest(self.salt, item.place, "sha256") if self.salt else item.place

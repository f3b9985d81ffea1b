"""A mutable value in the identity map, and its place in the state; see `identity_map.py`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

from dengine_sm.application._containers.layout import Column

Slot: TypeAlias = tuple[bytes, Any]
"""Where a value is in the state: the key of its field's row, and its place within the field, such
as a list position or a table's sort key.
"""
Save: TypeAlias = Callable[[Any, "Tracked"], object]
"""Writes a tracked value back to its place within a field."""


class Tracked:
    """A mutable value that a call has read or stored, and what is needed to save changes to it.

    `row` is the value's stored form, and `save(place, tracked)` writes the value back to its
    container. `is_assigned` says that the call has stored the value, and not only read it.
    """

    __slots__ = ("column", "contents", "is_assigned", "row", "save", "value")

    def __init__(
        self,
        value: Any,
        row: bytes,
        column: Column,
        save: Save,
        contents: Any = None,
        *,
        is_assigned: bool = False,
    ) -> None:
        self.value = value
        self.row = row
        self.is_assigned = is_assigned
        self.column = column
        self.save = save
        self.contents = contents or (column.contents.take(value) if column.contents else None)
        """The objects directly inside the value, such as a record's fields, when tracking began.

        Comparing them with the present ones finds a change without encoding the value. This is None
        if that comparison could miss a change.
        """

    def saved_as(self, row: bytes) -> Tracked:
        """Return what tracks the value after its changes have been saved as `row`."""
        return Tracked(self.value, row, self.column, self.save, is_assigned=True)

    def as_decoded(self, row: bytes, default: object) -> object:
        """Return a new value like the one decoded from `row`, which is faster than decoding again.

        The result is `default` unless the value is a flat record that was decoded from this row.
        """
        is_decoded = not self.is_assigned and self.row == row
        if not is_decoded or self.contents is None or self.column.contents_cache is None:
            return default
        return self.column.contents.rebuild(self.contents)  # type: ignore[misc, union-attr]  # a column with this cache has both

    def has_changed(self) -> bool:
        """Tell whether the value has changed since it was decoded from its row.

        Different bytes do not prove a change, because the row may be from an earlier schema.
        """
        contents = self.column.contents
        if contents and self.contents is not None:
            if contents.are_same(self.value, self.contents):
                return False
            if contents.differ(self.value, self.contents):
                return True
        row = self.column.pack(self.value)
        return row != self.row and row != self.column.pack(self.column.unpack(self.row))

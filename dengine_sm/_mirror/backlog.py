"""The changes that a mirror has read from the log, but has not written to its SQL tables yet.

The *replica* is the mirror's private set of the stored rows, and the *copy* is its SQL tables.
"""

from collections.abc import Iterable
from functools import partial

import attrs

from dengine_sm._mirror.database import Database
from dengine_sm._mirror.tables import MirroredField
from dengine_sm._mirror.writer import Writer
from dengine_sm._tools.application.past_rows import PastRows
from dengine_sm.application._containers import layout

_MOST_BYTES = 32 << 20
_BYTES_PER_ROW = 300
"""The approximate memory that Python needs for a row in addition to its bytes."""


@attrs.define
class _Changes:
    """The backlog of one table."""

    replaced_ids: list[bytes] = attrs.Factory(list)
    rows: dict[bytes, bytes | None] = attrs.Factory(dict)
    must_refill: bool = False


class Backlog:
    """The changed rows that have yet to be written to the copy.

    Only the latest value of each row is kept. So if the database refuses a value, a later command
    that corrects the row also removes that value from the backlog.
    """

    def __init__(self, fields: Iterable[MirroredField] = ()) -> None:
        self._tables = {field: _Changes() for field in fields}
        self._size_bytes = 0

    @property
    def is_full(self) -> bool:
        """Whether the backlog is too large to keep, so that all rows have to be copied again."""
        return self._size_bytes > _MOST_BYTES

    def refill(self, field: MirroredField) -> None:
        """Note that all rows of a table have to be written."""
        self._tables[field].must_refill = True

    def apply(self, changes: dict[bytes, bytes | None], replica: PastRows) -> None:
        """Write changed rows to the replica, and add them to the backlog of their SQL tables."""
        for field, table in self._tables.items():
            keys = field.own_keys(changes)
            first_changed = [key for key in keys if key not in table.rows]
            table.replaced_ids += field.ids(first_changed)
            self._size_bytes += sum(_BYTES_PER_ROW + len(key) for key in first_changed)
            for key in keys:
                self._size_bytes += len(changes[key] or b"") - len(table.rows.get(key) or b"")
                table.rows[key] = changes[key]

        replica.write(changes)
        for field in self._tables:
            if layout.field_key(field.field.name) in changes and field.has_moved():
                self.refill(field)

    def write(self, database: Database, writer: Writer) -> None:
        """Write the backlog to the SQL tables, within a transaction that the caller has begun."""
        for field, table in self._tables.items():
            if table.must_refill:
                writer.refill(field)
                continue

            if table.replaced_ids:
                database.delete(field.table, table.replaced_ids)
            if stored := [(key, row) for key, row in table.rows.items() if row]:
                writer.insert(field, partial(field.rows, stored))

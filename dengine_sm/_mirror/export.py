"""Writes the fields of an application, or keys and values, as SQLite tables."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing
from datetime import timedelta
from itertools import groupby
from pathlib import Path
from typing import Protocol

import attrs

from dengine_sm._base.text.sql_names import distinct, quoted
from dengine_sm._mirror.column_types import EXACT_TEXT, SQLITE
from dengine_sm._mirror.table_sql import add_column, create_table
from dengine_sm._tools.application.past_rows import rows_at
from dengine_sm._tools.history.replay import Report
from dengine_sm._tools.history.source import LogRange
from dengine_sm._tools.history.stored_keys import is_key_value, keys_of
from dengine_sm.application._inspect import sqlite_values, tabular
from dengine_sm.application._model import schema_reader
from dengine_sm.application._types.scalars import EPOCH
from dengine_sm.errors import StorageError

_ABOUT = "_export"
_PROGRESS_ROWS = 1000


class ProgressBar(Protocol):
    """Shows the progress of one step, and yields the function that advances it."""

    def __call__(
        self, description: str, total: int | None = None, *, counts_bytes: bool = True
    ) -> AbstractContextManager[Report]: ...


@attrs.frozen
class Written:
    """A summary of what `export` has written."""

    tables: dict[str, int] = attrs.field(factory=dict)
    """The number of rows of each table, by the table's name."""
    notes: list[str] = attrs.field(factory=list)
    """Notes for the user on renamed tables and columns."""


@attrs.frozen
class _Table:
    """A table to write; its names may still have to be adapted to SQLite."""

    name: str
    columns: Sequence[tuple[str, str]]
    """The name of each column, and the kind of its values; see `tabular.kind_of`."""
    rows: Iterable[Sequence[sqlite_values.SqlValue]]
    size: int | None
    with_text: Sequence[int] = ()
    """The list `tabular.Columns.with_text`, which can grow while `rows` is read."""


def write_database(
    log_range: LogRange,
    scratch: Path,
    file: Path,
    shown_as: Path,
    progress_bar: ProgressBar,
    *,
    reveals: bool,
) -> Written:
    """Export the state at the end of `log_range` as the SQLite database `file`.

    Errors call the file `shown_as`. With `reveals`, values that are marked as secret are exported
    too.
    """
    written = Written()
    version = None
    machine = None
    with ExitStack() as stack:
        if is_key_value(log_range):
            columns = [("key", "str"), ("value", "str"), ("ttl_ms", "int")]
            keys = keys_of(log_range, scratch)
            items = ((_text(key), _text(value), ttl_ms) for key, value, ttl_ms in keys)
            tables = [_Table("keys", columns, items, None)]
        else:
            reading = progress_bar("reading")
            rows = stack.enter_context(rows_at(log_range, scratch, reading, reveals=reveals))
            machine = log_range.data_name
            version = schema_reader.version_in(rows)
            fields = schema_reader.fields_in(rows).values()
            tables = [_table_of(field, written.notes, reveals=reveals) for field in fields]

        time_ms = log_range.last.time_ms
        time = sqlite_values.instant(EPOCH + timedelta(milliseconds=time_ms)) if time_ms else None
        facts = machine, version, log_range.last.index, time
        columns = [("machine", "str"), ("version", "int"), ("position", "int"), ("time", "str")]
        try:
            with closing(sqlite3.connect(file, isolation_level=None)) as database:
                about = _Table(_ABOUT, columns, [facts], 1)
                _write(database, [about, *tables], written, progress_bar)
        except (sqlite3.Error, OverflowError) as exc:  # OverflowError for a text of 2 GiB
            raise StorageError(f"{shown_as}: cannot write: {exc}", path=shown_as) from exc

    del written.tables[_ABOUT]
    return written


def _text(data: bytes) -> str | bytes:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data


def _table_of(field: schema_reader.StoredField, notes: list[str], *, reveals: bool) -> _Table:
    columns = tabular.Columns(field, reveals=reveals)
    if columns.is_too_wide:
        notes.append(f"{field.name}: has too many fields for SQLite; 'value' has them as JSON")
    kinds = [(name, tabular.kind_of(shape, reveals=reveals)) for name, shape in columns.shapes]
    return _Table(field.name, kinds, columns.rows(field.items()), field.size, columns.with_text)


def _write(
    database: sqlite3.Connection, tables: list[_Table], out: Written, progress_bar: ProgressBar
) -> None:
    database.executescript("PRAGMA journal_mode=OFF; PRAGMA synchronous=OFF")

    database.execute("BEGIN")
    names = distinct([table.name for table in tables], reserved="sqlite_")
    sizes = [table.size for table in tables if table.size is not None]
    total = sum(sizes) if len(sizes) == len(tables) else None
    with progress_bar("exporting", total, counts_bytes=False) as advance:
        for table, name in zip(tables, names, strict=True):
            if name != table.name:
                out.notes.append(f"the field {table.name!r} is the table {name!r}")
            rows = _with_progress(table.rows, advance)
            out.tables[name] = _write_table(database, quoted(name), table, rows, out.notes)

    database.execute("COMMIT")


def _write_table(
    database: sqlite3.Connection,
    quoted_name: str,
    table: _Table,
    rows: Iterable[Sequence[sqlite_values.SqlValue]],
    notes: list[str],
) -> int:
    """Create and fill one table, and return the number of its rows."""
    names = distinct([name for name, _ in table.columns])
    second_names = tabular.second_names(names)
    columns = {}
    for name, (wanted, kind) in zip(names, table.columns, strict=True):
        if name != wanted:
            notes.append(f"{table.name}: the field {wanted!r} is the column {name!r}")
        columns[name], _ = SQLITE.get(kind, SQLITE["str"])

    def add_second_columns() -> None:
        for position in table.with_text[len(columns) - len(names) :]:
            database.execute(add_column(quoted_name, second_names[position], EXACT_TEXT))
            columns[second_names[position]] = EXACT_TEXT
            if note := tabular.note_on_second_name(names[position], second_names[position]):
                notes.append(f"{table.name}: {note}")

    database.execute(create_table(quoted_name, columns))
    add_second_columns()

    size = 0
    for width, equally_long in groupby(rows, len):
        add_second_columns()
        statement = f"INSERT INTO {quoted_name} VALUES ({', '.join('?' * width)})"
        size += database.executemany(statement, equally_long).rowcount
    return size


def _with_progress(
    rows: Iterable[Sequence[sqlite_values.SqlValue]], advance: Report
) -> Iterator[Sequence[sqlite_values.SqlValue]]:
    done = 0
    for done, row in enumerate(rows, 1):
        if not done % _PROGRESS_ROWS:
            advance(_PROGRESS_ROWS)
        yield row
    advance(done % _PROGRESS_ROWS)

"""Writes the fields of an application, or keys and values, as SQLite tables."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from datetime import UTC
from pathlib import Path
from types import NoneType
from typing import Any

import attrs

from dengine_sm._base.points_in_time import shown
from dengine_sm._base.sql_names import distinct, quoted
from dengine_sm._history.source import LogRange
from dengine_sm.application._hosted.admin.past_rows import rows_at
from dengine_sm.application._inspect import tabular
from dengine_sm.application._model import schema_reader
from dengine_sm.cli._dump import is_key_value
from dengine_sm.cli._load import keys_of
from dengine_sm.cli._output import progress_bar
from dengine_sm.errors import StorageError

_ABOUT = "_export"
_PROGRESS_ROWS = 1000
_DECLARED = {int: "INTEGER", float: "REAL", str: "TEXT", bytes: "BLOB"}


@attrs.frozen
class Written:
    """A summary of what `export` has written."""

    tables: dict[str, int] = attrs.field(factory=dict)
    """The number of rows of each table, by the table's name."""
    notes: list[str] = attrs.field(factory=list)
    """Notes for the user on renamed tables and columns, and on values of unusual types."""


def write_database(
    log_range: LogRange, scratch: Path, file: Path, shown_as: Path, *, reveals: bool
) -> Written:
    """Export the state at the end of `log_range` as the SQLite database `file`.

    `file` must be in an empty directory. Errors call the file `shown_as`. With `reveals`, values
    that are marked as secret are exported too.
    """
    written = Written()
    version = None
    machine = None
    with ExitStack() as stack:
        if is_key_value(log_range):
            columns = [("key", str), ("value", str), ("ttl_ms", int)]
            keys = keys_of(log_range, scratch)
            items = ((_text(key), _text(value), ttl_ms) for key, value, ttl_ms in keys)
            tables = [tabular.Flat("keys", columns, items, None)]
        else:
            rows = stack.enter_context(rows_at(log_range, scratch, progress_bar("reading")))
            machine = log_range.data_name
            version = schema_reader.version_in(rows)
            fields = schema_reader.fields_in(rows).values()
            tables = [tabular.flattened(field, written.notes, reveals=reveals) for field in fields]

        time_ms = log_range.last.time_ms
        facts = machine, version, log_range.last.index, shown(time_ms, UTC) if time_ms else None
        columns = [("machine", str), ("version", int), ("position", int), ("time", str)]
        try:
            with closing(sqlite3.connect(file, isolation_level=None)) as database:
                _write(
                    database, file, [tabular.Flat(_ABOUT, columns, [facts], 1), *tables], written
                )
        except (sqlite3.Error, OverflowError) as exc:  # OverflowError for a text of 2 GiB
            raise StorageError(f"{shown_as}: cannot write: {exc}", path=shown_as) from exc

    del written.tables[_ABOUT]
    return written


def _text(data: bytes) -> str | bytes:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data


def _write(
    database: sqlite3.Connection, file: Path, tables: list[tabular.Flat], out: Written
) -> None:
    database.execute("ATTACH ? AS staged", [os.fsencode(file.with_name("staged"))])
    for schema in ("main", "staged"):
        database.executescript(f"PRAGMA {schema}.journal_mode=OFF; PRAGMA {schema}.synchronous=OFF")

    database.execute("BEGIN")
    names = distinct([table.name for table in tables], reserved="sqlite_")
    sizes = [table.size for table in tables if table.size is not None]
    total = sum(sizes) if len(sizes) == len(tables) else None
    with progress_bar("exporting", total, counts_bytes=False) as advance:
        for table, name in zip(tables, names, strict=True):
            if name != table.name:
                out.notes.append(f"the field {table.name!r} is the table {name!r}")
            size, classes = _stage(database, table, advance)
            columns = ", ".join(_declarations(table, classes, out.notes))
            database.execute(f"CREATE TABLE main.{quoted(name)} ({columns})")
            database.execute(f"INSERT INTO main.{quoted(name)} SELECT * FROM staged.rows")  # noqa: S608 - quoted
            database.execute("DROP TABLE staged.rows")
            out.tables[name] = size

    database.execute("COMMIT")


def _stage(
    database: sqlite3.Connection, table: tabular.Flat, report: Callable[[int], object]
) -> tuple[int, list[set[type]]]:
    """Write a table's rows into an untyped staging table, and note the classes of its values.

    Return the number of rows, and the classes in each column. The caller declares a column's type
    only once its values are known, because a column of type INTEGER would round a number that needs
    more than 64 bits.
    """
    width = len(table.columns)
    seen: set[tuple[type, ...]] = set()
    size = 0

    def noted() -> Iterator[Sequence[Any]]:
        nonlocal size
        for size, row in enumerate(table.rows, 1):
            seen.add(tuple(map(type, row)))
            if not size % _PROGRESS_ROWS:
                report(_PROGRESS_ROWS)
                note_classes()
            yield row

    def note_classes() -> None:
        for known, column in zip(classes, zip(*seen, strict=True), strict=False):
            known.update(column)
        seen.clear()

    classes: list[set[type]] = [set() for _ in table.columns]
    database.execute(f"CREATE TABLE staged.rows ({', '.join(f'c{n}' for n in range(width))})")
    database.executemany(f"INSERT INTO staged.rows VALUES ({', '.join('?' * width)})", noted())  # noqa: S608 - no data
    note_classes()
    report(size % _PROGRESS_ROWS)
    return size, classes


def _declarations(table: tabular.Flat, classes: list[set[type]], notes: list[str]) -> Iterator[str]:
    names = distinct([name for name, _ in table.columns])
    for name, (wanted, usual), column_classes in zip(names, table.columns, classes, strict=True):
        if name != wanted:
            notes.append(f"{table.name}: the field {wanted!r} is the column {name!r}")
        first, *others = sorted(_DECLARED[cls] for cls in column_classes - {NoneType} or [usual])
        if others:
            notes.append(f"{table.name}: the column {name!r} has {' and '.join([first, *others])}")
        yield quoted(name) if others else f"{quoted(name)} {first}"

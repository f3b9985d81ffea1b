"""`export`: the state as an SQLite database."""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing, suppress
from pathlib import Path

import click

from dengine_sm._base.text import inputs
from dengine_sm._base.text.points_in_time import Moment
from dengine_sm.cli._app import command
from dengine_sm.cli._history_options import past_options, read_range
from dengine_sm.cli._moment_options import moment_option
from dengine_sm.cli._node_client import Ask
from dengine_sm.cli._output import print_result, progress_bar
from dengine_sm.cli._target import json_option
from dengine_sm.cli._types import OutputFile, as_typed, replacing
from dengine_sm.errors import ConfigError

_WAYS_TO_OTHER_FORMATS = {
    "csv tsv tab psv txt xls xlsx xlsm xlsb ods numbers": (
        "write a table as CSV, which spreadsheets open: "
        "sqlite3 -header -csv FILE.sqlite 'SELECT * FROM TABLE' > TABLE.csv"
    ),
    "json jsonl ndjson": "read that, or write JSON lines with 'dengine-sm dump'",
    "sql ddl dump pgdump": "write it as SQL: sqlite3 FILE.sqlite .dump > FILE.sql",
    "gz gzip tgz bz2 tbz2 xz txz lz lz4 lzma zst zstd br z zip 7z rar": "compress that file",
    "tar": "archive that file; for a backup, use 'dengine-sm backup'",
    "parquet pq arrow feather orc avro duckdb mdb accdb dbf h5 hdf5 pkl pickle cbor msgpack bson "
    "xml yaml yml toml html htm md pdf doc docx": "convert it with a tool that reads SQLite",
}
"""The endings of names that promise another format than SQLite, and the way to such a file."""


@command(
    "dengine-sm export shop.sqlite", "dengine-sm export shop.sqlite --target ./data --at '10m ago'"
)
@click.argument("file", type=OutputFile(dir_okay=False), metavar="FILE.sqlite")
@moment_option("--at", "Export an earlier state.")
@click.option(
    "--reveal-secrets",
    is_flag=True,
    help="Write the values of Secret and SecretStr fields, unmasked.",
)
@past_options
@json_option
def export(file: Path, at: Moment | None, reveal_secrets: bool, ask: Ask, as_json: bool) -> None:
    """Write the state at one point in time as an SQLite database.

    Each field of an application becomes a table, with a column for each field of its records; its
    code is not needed. A key-value store becomes the table `keys`. An earlier export in FILE is
    replaced when the new one is complete.

    The table `_export` has the machine, its version, the log index as `position`, and the time. The
    table `keys` has `key`, `value` and `ttl_ms`; bytes are TEXT if they are UTF-8, and otherwise
    BLOB. The page "Tables in SQL" of the reference describes the other tables. For a live copy, see
    `mirror`.

    Secrets are masked. Only its owner can read the file, and it replaces no file except an earlier
    export. A name that promises another format, such as `.csv`, is refused. On a server, it needs
    the role root.

    TMPDIR needs room for three times a backup, and the directory of FILE for the file. Memory
    is bounded, except that a key-value store's log after the snapshot is replayed in memory. It
    refuses a custom state machine, and a log index at which a conversion is running; `dump
    --machine` reads the latter.
    """
    from dengine_sm._mirror.export import write_database

    _check_ending(file)
    _remove_side_files(file)
    _check_replaceable(file)
    with replacing(file) as temporary, read_range(ask, None, at) as (log_range, scratch):
        written = write_database(
            log_range, scratch, temporary, file, progress_bar, reveals=reveal_secrets
        )
        _check_replaceable(file)

    for note in written.notes:
        click.echo(f"note: {inputs.printable(note)}", err=True)
    name = as_typed(file)
    index = log_range.last.index
    tables = written.tables
    print_result(
        as_json,
        {"file": name, "last_applied": index, "tables": tables},
        f"{name}: log index {index}, tables: {len(tables)}, rows: {sum(tables.values())}",
    )


def _check_ending(file: Path) -> None:
    _, dot, ending = file.name.lower().rpartition(".")
    for endings, way in _WAYS_TO_OTHER_FORMATS.items():
        if dot and ending in endings.split():
            raise ConfigError(
                f"{as_typed(file)}: 'export' writes an SQLite database, and no .{ending} file; "
                f"export to FILE.sqlite, and then {way}"
            )


def _remove_side_files(file: Path) -> None:
    """Remove the `-wal` and `-shm` files that a stopped mirror has left beside a deleted `file`.

    They are removed only if `file` does not exist and the `-wal` file is empty.
    """
    file = file.resolve()
    wal = Path(f"{file}-wal")
    with suppress(OSError):  # `_check_replaceable` reports a `-wal` that stays
        if not file.exists() and wal.stat().st_size == 0:
            wal.unlink()
            Path(f"{file}-shm").unlink()


def _check_replaceable(file: Path) -> None:
    file = file.resolve()
    # SQLite would apply an old journal to the new file.
    for journal in (f"{file}-wal", f"{file}-journal"):
        if os.path.exists(journal):
            raise ConfigError(f"{journal}: exists; close the database, or choose another name")
    if os.path.exists(file) and file.stat().st_size:
        try:
            with closing(sqlite3.connect(f"{file.as_uri()}?immutable=1", uri=True)) as database:
                database.execute("SELECT position FROM _export")
        except sqlite3.Error:
            raise ConfigError(f"{file}: exists, and is no export; choose another name") from None

"""`export`: the state as an SQLite database."""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

import click

from dengine_sm._base import inputs
from dengine_sm._base.points_in_time import Moment
from dengine_sm.cli._app import example
from dengine_sm.cli._history_options import Past, moment_option, past_options
from dengine_sm.cli._output import print_result
from dengine_sm.cli._target import json_option
from dengine_sm.cli._types import OutputFile, as_typed
from dengine_sm.errors import ConfigError
from dengine_sm.files import storage_errors, sync_path


@click.command(
    epilog=example(
        "dengine-sm export shop.sqlite",
        "dengine-sm export shop.sqlite --from ./data --at '10m ago'",
    )
)
@click.argument("file", type=OutputFile(dir_okay=False), metavar="FILE.sqlite")
@moment_option("--at", "Export an earlier state.")
@click.option("--reveal-secrets", is_flag=True, help="Write each SecretStr in place of its mask.")
@past_options
@json_option
def export(file: Path, at: Moment | None, reveal_secrets: bool, past: Past, as_json: bool) -> None:
    """Write the state at one point in time as an SQLite database.

    Each field of an application becomes a table, with a column for each field of its records; its
    code is not needed. A key-value store becomes the table `keys`. An earlier export in FILE is
    replaced when the new one is complete.
    """
    from dengine_sm.cli._sql import write_database

    if "stdout" in click.get_current_context().meta and os.isatty(1):
        raise click.UsageError("standard output is a terminal; expected a pipe or a file")
    target = file.resolve()  # a link stays one
    with storage_errors(file, "write"):
        _check_replaceable(target)
        directory = TemporaryDirectory(".new", f"{file.name:.50}.", target.parent)
    with directory, past.log_range(None, at) as (log_range, scratch):
        aside = Path(directory.name, "export")
        written = write_database(log_range, scratch, aside, file, reveals=reveal_secrets)
        with storage_errors(file, "write"):
            aside.chmod(0o600)  # others may not read the data directory either
            sync_path(aside)
            _check_replaceable(target)
            os.replace(aside, target)
            sync_path(target.parent)
    for note in written.notes:
        click.echo(f"note: {inputs.printable(note)}", err=True)
    name, index, tables = as_typed(file), log_range.last.index, written.tables
    print_result(
        as_json,
        {"file": name, "last_applied": index, "tables": tables},
        f"{name}: position {index}, tables: {len(tables)}, rows: {sum(tables.values())}",
    )


def _check_replaceable(file: Path) -> None:
    for journal in (f"{file}-wal", f"{file}-journal"):  # SQLite would apply it to the new file
        if os.path.exists(journal):
            raise ConfigError(f"{journal}: exists; close the database, or choose another name")
    if file.exists() and file.stat().st_size:
        try:
            with closing(sqlite3.connect(f"{file.as_uri()}?immutable=1", uri=True)) as database:
                database.execute("SELECT position FROM _export")
        except sqlite3.Error:
            raise ConfigError(f"{file}: exists, and is no export; choose another name") from None

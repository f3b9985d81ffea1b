"""What a `SimpleStateMachine` does with its attributes that are `sqlite3` connections."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from sqlite3 import Connection


def end_transactions(connections: Iterable[Connection], verb: str) -> None:
    """Leave no transaction open: `save` would wait for it, or miss its changes."""
    for db in connections:
        try:
            if not db.in_transaction:
                continue
        except db.ProgrammingError:  # it is closed
            continue
        if getattr(db, "autocommit", None) is True:  # then the two methods do nothing
            db.execute(verb)
        else:
            getattr(db, verb)()


def checkpoint(connections: Iterable[Connection]) -> None:
    """Empty the write-ahead logs, because `save` may copy a database's main file."""
    for db in connections:
        with suppress(db.Error):  # it is closed, or an authorizer forbids this
            db.execute("PRAGMA wal_checkpoint(TRUNCATE)").close()


def files_of(db: Connection) -> list[Path]:
    """Return the files that a connection has opened, as far as it tells."""
    try:
        cursor = db.cursor()
        cursor.row_factory = None
        files = [Path(os.fsdecode(row[2])) for row in cursor.execute("PRAGMA database_list")]
    except db.Error:  # it is closed, or has an authorizer, which could not be put back
        return []
    # A database in memory can have a name too.
    return [file for file in files if file.is_absolute() and file.exists()]

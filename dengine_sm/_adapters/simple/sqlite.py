"""Finds, commits and closes the `sqlite3` connections among a four-method machine's attributes."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from dengine_sm._adapters.simple.attributes import slots_of

if TYPE_CHECKING:
    from sqlite3 import Connection


def connections_of(machine: object, slots: Iterable[str]) -> dict[str, Connection]:
    """Return an object's attributes that are `sqlite3` connections, by name.

    This looks at the attributes in `__dict__`, and at the named `slots`.
    """
    connections = {}
    if kind := getattr(sys.modules.get("sqlite3"), "Connection", None):
        # Loops are faster than comprehensions, and this runs for each entry.
        for name, value in getattr(machine, "__dict__", {}).items():
            if isinstance(value, kind):
                connections[name] = value
        for name in slots:
            if isinstance(value := getattr(machine, name, None), kind):
                connections[name] = value
    return connections


def close_all(machine: object) -> None:
    """Close the attributes of an object that are `sqlite3` connections.

    This is for an object that no node runs, such as one in a unit test.
    """
    for db in connections_of(machine, slots_of(type(machine))).values():
        db.close()


def commit_all(machine: object) -> None:
    """Commit the `sqlite3` connections of an object that no node runs."""
    end_transactions(connections_of(machine, slots_of(type(machine))).values(), "commit")


def end_transactions(connections: Iterable[Connection], verb: str) -> None:
    """Commit or roll back each open transaction, as `verb` says.

    `save` would otherwise wait for the transaction, or miss its changes.
    """
    for db in connections:
        try:
            if not db.in_transaction:
                continue
        except db.ProgrammingError:  # it is closed
            continue
        if getattr(db, "autocommit", None) is True:  # `commit` and `rollback` then do nothing
            db.execute(verb)
        else:
            getattr(db, verb)()


def checkpoint(connections: Iterable[Connection]) -> None:
    """Move each database's write-ahead log into its main file, since `save` may copy only that."""
    for db in connections:
        with suppress(db.Error):  # it is closed, or an authorizer forbids this
            db.execute("PRAGMA wal_checkpoint(TRUNCATE)").close()


def files_of(db: Connection) -> list[Path]:
    """Return the files that a connection has opened; an empty list if it refuses to list them."""
    try:
        cursor = db.cursor()
        cursor.row_factory = None
        files = [Path(os.fsdecode(row[2])) for row in cursor.execute("PRAGMA database_list")]
    except db.Error:
        # The connection is closed, or an authorizer forbids the query. The authorizer is not lifted
        # for the query, because `sqlite3` offers no way to read it and put it back.
        return []

    # A database in memory can have a name too, so only existing files count.
    return [file for file in files if file.is_absolute() and file.exists()]

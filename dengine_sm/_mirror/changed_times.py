"""Names the user's views and triggers on times, before a copy in SQLite gets a new format.

The formats before `mirror/3` have times in ISO 8601, with a `T` and an offset. SQL that compares
a column with such a text still runs afterwards, but selects other rows.
"""

from collections.abc import Sequence
from contextlib import suppress

from dengine_sm._base.reporting.log_once import warn_once
from dengine_sm._mirror.copy import ABOUT
from dengine_sm._mirror.database import Database, logger
from dengine_sm._mirror.tables import MirroredField
from dengine_sm.errors import ConfigError

_WARNING = (
    "%s: times in %s now have SQLite's own form, as in '2030-01-31 20:00:00'. Check how these "
    "compare or parse them: %s"
)


def warn_of_users(database: Database, fields: Sequence[MirroredField]) -> None:
    """Log a warning for each column of times that a view, a trigger or a generated column uses."""
    with_times = {field.table: field.time_columns for field in fields}
    with_times[ABOUT] = ["time", "heartbeat"]

    for table, columns in with_times.items():
        present = database.columns(table)
        for column in columns:
            if column in present and (users := _users(database, table, column)):
                place = f"{table}.{column}"
                warn_once(logger.name, _WARNING, database.name, place, ", ".join(users))


def _users(database: Database, table: str, column: str) -> list[str]:
    users = {name for name in database.dependents(table, column) if not name.startswith("index ")}

    # A view with `SELECT *` passes the column on without naming it.
    for name in database.definitions(table):
        kind, _, view = name.partition(" ")
        with suppress(ConfigError):  # A broken view has no columns.
            if kind == "view" and column in database.columns(view):
                users.add(name)

    return sorted(users)

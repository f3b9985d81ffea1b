"""The interface of a mirror's *destination*: the SQL database to which it writes its tables."""

import logging
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol

from dengine_sm._mirror.column_types import Types
from dengine_sm._mirror.warning import Warnings
from dengine_sm.errors import ConfigError
from dengine_sm.log.store import StoreUnavailableError

logger = logging.getLogger("dengine_sm.mirror")


class UnavailableError(StoreUnavailableError):
    """The destination cannot be written now, and has to be opened again."""


class BusyError(UnavailableError):
    """A lock cannot be taken now. The error's message says who holds it."""


class RefusedError(ConfigError):
    """An index, a constraint or a trigger refuses some rows, though it may accept others."""

    row_number = 0
    """The refused row among those of an insertion, from 1 on; 0 if the database does not tell."""
    is_too_long = False
    constraint = ""
    """The name of the index or constraint, if the database tells it."""


class Database(Protocol):
    """An open connection to an SQLite file, or to a schema of PostgreSQL.

    The methods raise `UnavailableError`, or `ConfigError` if the database refuses a statement.
    """

    name: str
    """What messages call the destination; it has no password."""
    types: Types
    most_columns: int
    is_sqlite: bool
    """Whether the tables get the values and the second columns of `sqlite_values.py`."""
    formats: Sequence[str]
    """The formats that a copy in this database can have; the mirror writes the last one."""
    altering_blocks_readers: bool
    is_pooled: bool
    """Whether the connection goes through a pooler, so that the lock of `claim` is held only during
    each transaction.
    """

    def close(self) -> None:
        """Disconnect, and release the lock that `claim` has taken."""

    def claim(self) -> None:
        """Take a lock that makes this the destination's only mirror, or raise `BusyError`."""

    def names(self, wanted: Sequence[str], *, of_tables: bool) -> list[str]:
        """Return valid and distinct names for some tables, or for the columns of one table."""

    def qualified(self, table: str, /) -> str:
        """Return a table's name for an SQL statement: quoted, and in PostgreSQL with its schema."""

    def tables(self) -> dict[str, str]:
        """Map the name of each table or view to a text that contains its primary key's name."""

    def columns(self, table: str) -> list[str]:
        """Name the columns of a table, without generated ones."""

    def dependents(self, table: str, column: str = "") -> list[str]:
        """Name the objects, such as indexes and views, that need a table or one of its columns."""

    def definitions(self, table: str) -> dict[str, str]:
        """Map the name of each object that uses a table, also through views, to the object's SQL.

        Raise `BusyError` if a lock keeps the definitions from being read.
        """

    def is_published(self, table: str) -> bool:
        """Tell whether logical replication sends a table to other databases."""

    def run(self, statement: str, *values: object) -> list[Any]:
        """Run a statement with the values of `$1`, `$2` and so on, and return its rows."""

    def transaction(self) -> AbstractContextManager[object]:
        """Return a context manager that commits all that its block writes, or nothing."""

    def altering(self, table: str) -> AbstractContextManager[object]:
        """Return a context manager for a block that alters a table, within a transaction.

        If readers hold a lock that is in the way, the block is undone and `BusyError` is raised.
        """

    def inherit_grants(self, table: str, sources: Sequence[str]) -> None:
        """Give a table only the grants that all `sources` have, which may include itself."""

    def retype(self, table: str, column: str, old: str, new: str) -> None:
        """Change a column's type, and delete all rows; the user's own SQL objects stay."""

    def drop_column(self, table: str, column: str, type: str) -> None:
        """Drop a column that no object needs."""

    def delete(self, table: str, ids: Sequence[bytes]) -> None:
        """Delete rows by their column `_id`."""

    def insert(self, table: str, columns: Iterable[str], rows: Iterable[Sequence[Any]]) -> None:
        """Insert any number of rows."""

    def erase(self, tables: Sequence[str], warnings: Warnings) -> Iterator[str]:
        """Erase deleted values from the database's files.

        Whenever this has to wait, it yields what it waits for. The caller resumes it later.
        """

    def check_files(self, warnings: Warnings) -> None:
        """Set or clear the warnings about the database's files that need someone else to act.

        Examples are a WAL that grows because of a reader, and statistics that still hold deleted
        values. This also continues any work that has waited for such a cause.
        """


def mentions(sql: str, name: str) -> bool:
    """Tell whether `sql` contains `name` as a whole word, ignoring case."""
    return bool(re.search(rf"(?i)(?<!\w){re.escape(name)}(?!\w)", sql))

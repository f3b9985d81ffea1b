"""What a mirror needs of its destination."""

import logging
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol

from dengine_sm.application._hosted.mirror.column_types import Types
from dengine_sm.application._hosted.mirror.warning import Warnings
from dengine_sm.errors import ConfigError
from dengine_sm.log.store import StoreUnavailableError

logger = logging.getLogger("dengine_sm.mirror")


class UnavailableError(StoreUnavailableError):
    """The destination cannot be written now, and has to be opened again."""


class BusyError(UnavailableError):
    """A lock cannot be taken now; the text names its holders."""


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
    widens_ints: bool
    """Whether an int in an `int | float` is written as an equal float, as in copies of 0.10.0."""
    altering_blocks_readers: bool
    is_pooled: bool
    """Whether a claim holds only during each transaction."""

    def close(self) -> None:
        """Disconnect, and give up the claim."""

    def claim(self) -> None:
        """Become the destination's only mirror; raise `BusyError` if it has one."""

    def names(self, wanted: Sequence[str], *, of_tables: bool) -> list[str]:
        """Return valid and distinct names for some tables, or for the columns of one table."""

    def qualified(self, table: str, /) -> str:
        """Return the name of a table for a statement."""

    def tables(self) -> dict[str, str]:
        """Map the name of each table or view to a text with the name of its primary key."""

    def columns(self, table: str) -> list[str]:
        """Name the columns of a table, without generated ones."""

    def dependents(self, table: str, column: str = "") -> list[str]:
        """Name the objects, such as indexes and views, that need a table or one of its columns."""

    def definitions(self, table: str) -> dict[str, str]:
        """Return the SQL of the objects on a table or on its views, or raise `BusyError`."""

    def is_published(self, table: str) -> bool:
        """Tell whether logical replication sends a table to other databases."""

    def run(self, statement: str, *values: object) -> list[Any]:
        """Run a statement with the values of `$1`, `$2` and so on, and return its rows."""

    def transaction(self) -> AbstractContextManager[object]:
        """Commit all that the block writes, or nothing."""

    def altering(self, table: str) -> AbstractContextManager[object]:
        """Let a part of a transaction alter a table, or undo that part and raise `BusyError`."""

    def retype(self, table: str, column: str, old: str, new: str) -> None:
        """Change the type of a column, and discard all rows; the user's objects stay."""

    def drop_column(self, table: str, column: str, type: str) -> None:
        """Drop a column that no object needs."""

    def delete(self, table: str, ids: Sequence[bytes]) -> None:
        """Delete rows by their column `_id`."""

    def insert(self, table: str, columns: Iterable[str], rows: Iterable[Sequence[Any]]) -> None:
        """Insert any number of rows."""

    def erase(self, tables: Sequence[str], warnings: Warnings) -> Iterator[str]:
        """Erase deleted values from the database's files; yield the reason for each wait."""

    def check_files(self, warnings: Warnings) -> None:
        """Set or clear the warnings about what others must allow or do for the database's files."""


def mentions(sql: str, name: str) -> bool:
    """Tell whether a text has a name as a whole word."""
    return bool(re.search(rf"(?i)(?<!\w){re.escape(name)}(?!\w)", sql))

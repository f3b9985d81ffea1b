"""Commits the SQL tables of a mirror together with their log position.

The *destination* is an SQLite file or a PostgreSQL schema, and the *copy* is the mirror's tables in
it. To *claim* a destination is to become its only mirror.

`docs/reference/sql-tables.md` describes what users' SQL may rely on. The table `_mirror` has one
row, with two further columns: `effect` has the id of the last effect in hexadecimal, and `details`
has `Details` as JSON. An index or constraint of the mirror is named `_mirror_KIND_HASH`, where KIND
is its purpose and HASH is `tag_of` its table. A mirror of 0.15.0 refuses other keys in
`details`. A copy that 0.10.0 has created lacks the column `warning`.

The format is `mirror/1` in PostgreSQL, and `mirror/3` in SQLite. A copy in SQLite of `mirror/1` has
values that sort wrongly, such as decimals as text. One of `mirror/2` has times in ISO 8601, which
do not compare with SQLite's own. Both get the new format with their next full copy.
"""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from datetime import UTC, datetime
from hashlib import sha256
from typing import Any

import attrs

from dengine_sm._base.reporting.log_once import warn_once
from dengine_sm._mirror.database import (
    BusyError,
    Database,
    UnavailableError,
    logger,
)
from dengine_sm._mirror.warning import Warnings
from dengine_sm.application._inspect import sqlite_values
from dengine_sm.errors import ConfigError, StorageFormatError

ABOUT = "_mirror"

_ABOUT_COLUMNS = """format text PRIMARY KEY, machine text, version bigint, position bigint,
    time {time}, heartbeat {time}, status text, effect text, details text, warning text"""
_FIRST_ROW = "(format, heartbeat, position, status, details) VALUES ($1, $2, 0, 'copying', '{}')"
_WATCH_S = 3.0
"""The heartbeat of a running mirror advances within this time."""


@attrs.define
class Details:
    """What a mirror has to remember over a restart, apart from its position."""

    source: str = ""
    """The identity of the log, or the path of the directory."""
    tables: dict[str, dict[str, str]] = attrs.Factory(dict)
    """The tables that the mirror has created, with the type of each column."""
    orders: dict[str, list[str]] = attrs.Factory(dict)
    """For each field, the fields of its record in the order in which they got their columns. If
    the names of two columns collide, this order decides between them.
    """
    marks: list[str] = attrs.Factory(list)
    """Every place in the data that was ever marked with `Secret`. None is forgotten, because marks
    come and go during a rolling deploy.
    """
    records: dict[str, list[str]] = attrs.Factory(dict)
    """The names of the record classes in each field, when the `Secret` marks were last read."""
    must_copy: str = "this is the first copy"
    """The reason why all rows have to be copied; empty if writing the changed rows is enough."""
    must_erase: bool = False


class Copy:
    """The mirror's tables in a destination, and the row of `_mirror` that describes them.

    The constructor claims the destination, which must be empty or a mirror already.
    """

    def __init__(self, database: Database) -> None:
        self.database = database
        self.format = database.formats[-1]
        """The format that this mirror writes."""
        self.warnings = Warnings()
        self._about = database.qualified(ABOUT)

        # This refuses an unsuitable destination. It comes first, because a claim makes changes.
        self._exists()
        try:
            database.claim()
            is_taken = database.is_pooled and self._exists() and self._is_being_written()
        except BusyError:
            is_taken = True
        if is_taken:
            raise BusyError(f"{database.name}: has another mirror", is_lasting=True)

        if not self._exists():
            columns = _ABOUT_COLUMNS.format(time=database.types.get("datetime", ["text"])[0])
            with database.transaction():
                database.run(f"CREATE TABLE {self._about} ({columns})")
                first_row = self.format, self.time_text(0)
                database.run(f"INSERT INTO {self._about} {_FIRST_ROW}", *first_row)

    def time_text(self, time_s: float) -> str:
        """Return a Unix time to the millisecond, in the form for a column of `_mirror`."""
        moment = datetime.fromtimestamp(round(time_s, 3), UTC)
        return sqlite_values.instant(moment) if self.database.is_sqlite else moment.isoformat()

    def _exists(self) -> bool:
        """Tell whether the destination has a copy.

        Raise if it has tables but is not a mirror, or if the copy has an unknown format.
        """
        name = self.database.name
        tables = self.database.tables()
        if tables and ABOUT not in tables:
            advice = "choose a new file, or another schema with --schema"
            raise ConfigError(f"{name}: is no mirror, and has the table {min(tables)!r}; {advice}")
        if tables:
            formats = [
                format_name
                for (format_name,) in self.database.run(f"SELECT format FROM {self._about}")
            ]
            if len(formats) != 1 or formats[0] not in self.database.formats:
                raise StorageFormatError(
                    f"{name}: expected the format {self.format}, observed {formats}"
                )
        return bool(tables)

    def _is_being_written(self) -> bool:
        """Tell whether another mirror is running, by watching its position and heartbeat.

        This is needed through a connection pooler, where a mirror holds no lasting lock.
        """
        query = f"SELECT position, CAST(heartbeat AS text) FROM {self._about}"
        before = self.database.run(query)
        time.sleep(_WATCH_S)
        return self.database.run(query) != before

    def load(self) -> Details:
        """Read the position, the details and the warning that were last committed."""
        self.has_warning_column = "warning" in self.database.columns(ABOUT)
        """Whether `_mirror` has the column `warning`, which a copy of 0.10.0 lacks."""
        warning = "warning" if self.has_warning_column else "NULL"
        query = f"SELECT position, effect, machine, details, {warning} FROM {self._about}"
        [row] = self.database.run(query)
        self.position, self.effect, self.machine, self._saved_details, self._saved_warning = row

        self._heartbeat: str | None = None
        self.details = Details(**json.loads(self._saved_details))
        self.warnings.load(self._saved_warning)
        self.forget_dropped()
        if self.has_earlier_format():
            self.details.must_copy = f"the copy gets the format {self.format}"
        return self.details

    def has_earlier_format(self) -> bool:
        """Tell whether the rows are still in a format that this mirror does not write."""
        return self.database.run(f"SELECT format FROM {self._about}") != [(self.format,)]

    def add_warning_column(self) -> None:
        """Add the column `_mirror.warning`, which a copy of 0.10.0 lacks.

        If a lock or logical replication prevents that for now, only log the reason.
        """
        database = self.database
        statement = f"ALTER TABLE {self._about} ADD COLUMN warning text"
        try:
            if "warning" not in database.columns(ABOUT):
                if database.is_published(ABOUT):  # A subscriber stops at a column that it lacks.
                    raise ConfigError(f"run {statement} on each subscriber, and then here")
                with database.transaction(), database.altering(ABOUT):
                    database.run(statement)
            self.has_warning_column = True
        except (BusyError, ConfigError) as exc:
            warn_once(logger.name, "cannot add the column _mirror.warning yet: %s", str(exc))

    def dropped_tables(self) -> list[str]:
        """Name the mirror's tables that the user has dropped, or replaced with other tables."""
        present = self.database.tables()
        return [
            table for table in self.details.tables if tag_of(table) not in present.get(table, "")
        ]

    def forget_dropped(self) -> None:
        """Forget the tables that the user has dropped, and ask for a full copy to recreate them."""
        for table in self.dropped_tables():
            del self.details.tables[table]
            self.details.must_copy = f"the table {table!r} was dropped"

    @contextmanager
    def commit(self, **columns: Any) -> Iterator[None]:
        """Run the block in one transaction with an update of the row in `_mirror`.

        The update stores the details, the warning, and the values in `columns`. If someone else has
        changed the row's position, details or heartbeat since this mirror's last commit,
        `UnavailableError` is raised before the block.
        """
        with self.database.transaction():
            is_own = "(heartbeat = $1) IS NOT FALSE"
            query = f"SELECT position, details FROM {self._about} WHERE {is_own}"
            if self.database.run(query, self._heartbeat) != [(self.position, self._saved_details)]:
                text = f"another program or a failover has changed {ABOUT}"
                raise UnavailableError(f"{self.database.name}: {text}")

            yield

            details = json.dumps(attrs.asdict(self.details, recurse=False))
            if details != self._saved_details:
                columns["details"] = details
            if self.has_warning_column:
                columns["warning"] = self.warnings.column
            columns.setdefault("position", self.position)
            assigned = ", ".join(f"{name} = ${n}" for n, name in enumerate(columns, 1))
            self.database.run(f"UPDATE {self._about} SET {assigned}", *columns.values())

        self.position = columns["position"]
        self._heartbeat = columns.get("heartbeat", self._heartbeat)
        self._saved_details = details
        self._saved_warning = columns.get("warning")

    @contextmanager
    def undoing_on_error(self) -> Iterator[None]:
        """If the block raises, undo its changes in memory: to the warning, and to some details.

        These details are `tables`, `orders` and `must_copy`. They then match the destination again,
        where the block's transaction is rolled back.
        """
        before = deepcopy(self.details)
        warning = self.warnings.column
        try:
            yield
        except Exception:
            self.details.tables = before.tables
            self.details.orders = before.orders
            self.details.must_copy = before.must_copy
            self.warnings.load(warning)
            raise

    def announce(self, status: str) -> None:
        """Store `status` in `_mirror`, together with the present details and warning."""
        with self.commit(status=status):
            pass

    @property
    def has_unsaved_warning(self) -> bool:
        """Whether the warning has changed since the last commit."""
        return self.has_warning_column and self.warnings.column != self._saved_warning


def tag_of(table: str) -> str:
    """Return the hash in the names of the mirror's own indexes on a table."""
    return sha256(table.encode()).hexdigest()[:16]

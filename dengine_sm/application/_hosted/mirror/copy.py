"""Writes the tables of a mirror together with their position, in the format `mirror/1`.

`docs/reference/sql-tables.md` describes what users' SQL may rely on. The one row of `_mirror` also
has the columns `effect`, with the id of the last effect in hexadecimal, and `details`, with
`Details` as JSON. An index or constraint of the mirror is named `_mirror_KIND_HASH`.
"""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from hashlib import sha256
from typing import Any

import attrs

from dengine_sm._base.progress import ProgressLog
from dengine_sm._base.sql_names import quoted
from dengine_sm.application._hosted.mirror.database import BusyError, Database, logger
from dengine_sm.application._hosted.mirror.tables import MirroredField
from dengine_sm.errors import ConfigError, StorageFormatError

ABOUT, FORMAT = "_mirror", "mirror/1"

_ABOUT_COLUMNS = """format text PRIMARY KEY, machine text, version bigint, position bigint,
    time {time}, heartbeat {time}, status text, effect text, details text"""
_FIRST_ROW = "(format, heartbeat, position, status, details) VALUES ($1, $2, 0, 'copying', '{}')"


@attrs.define
class Details:
    """What a mirror has to remember over a restart, apart from its position."""

    source: str = ""
    """The identity of the log, or the path of the directory."""
    tables: dict[str, dict[str, str]] = attrs.Factory(dict)
    """The tables that the mirror has created, with the type of each column."""
    orders: dict[str, list[str]] = attrs.Factory(dict)
    """The `MirroredField.order` of each field, which decides between names that collide."""
    marks: list[str] = attrs.Factory(list)
    """Every place that `Secret` has ever marked; the marks flip during a rolling deploy."""
    records: dict[str, list[str]] = attrs.Factory(dict)
    """The names of the classes of records in each field, when its marks were last read."""
    must_copy: str = "this is the first copy"
    """Why all rows have to be copied; empty if the changes suffice."""
    must_erase: bool = False


class Copy:
    """Claims a destination that is empty or a mirror, and writes to it."""

    def __init__(self, database: Database) -> None:
        self.database, self._about = database, database.qualified(ABOUT)
        self._exists()  # A claim changes the destination, so it comes after the refusals.
        try:
            database.claim()
        except BusyError:
            text = "has another mirror, or a pooler has kept the session of one"
            raise BusyError(f"{database.name}: {text}", is_lasting=True) from None
        if not self._exists():
            columns = _ABOUT_COLUMNS.format(time=database.types.get("datetime", ["text"])[0])
            with database.transaction():
                database.run(f"CREATE TABLE {self._about} ({columns})")
                database.run(f"INSERT INTO {self._about} {_FIRST_ROW}", FORMAT, time_text(0))

    def _exists(self) -> bool:
        name, tables = self.database.name, self.database.tables()
        if tables and ABOUT not in tables:
            advice = "choose a new file, or another schema with --schema"
            raise ConfigError(f"{name}: is no mirror, and has the table {min(tables)!r}; {advice}")
        if tables:
            found = [one for (one,) in self.database.run(f"SELECT format FROM {self._about}")]
            if found != [FORMAT]:
                raise StorageFormatError(f"{name}: expected the format {FORMAT}, observed {found}")
        return bool(tables)

    def load(self) -> Details:
        """Read the position and the details that were last committed."""
        [row] = self.database.run(f"SELECT position, effect, machine, details FROM {self._about}")
        self.position, self.effect, self.machine, self._saved = row
        self.details = Details(**json.loads(self._saved))
        self._forget_dropped()
        return self.details

    def _forget_dropped(self) -> None:
        """Forget each table that the user has dropped, and perhaps replaced with their own."""
        present = self.database.tables()
        for table in [one for one in self.details.tables if _tag(one) not in present.get(one, "")]:
            del self.details.tables[table]
            self.details.must_copy = f"the table {table!r} was dropped"

    @contextmanager
    def commit(self, **columns: Any) -> Iterator[None]:
        """Commit the writes of the block together with the details and columns of `_mirror`."""
        with self.database.transaction():
            yield
            if (details := json.dumps(attrs.asdict(self.details, recurse=False))) != self._saved:
                columns["details"] = details
            columns.setdefault("position", self.position)
            assigned = ", ".join(f"{name} = ${n}" for n, name in enumerate(columns, 2))
            statement = f"UPDATE {self._about} SET {assigned} WHERE position = $1 RETURNING 1"
            if not self.database.run(statement, self.position, *columns.values()):
                raise ConfigError(f"{self.database.name}: another program has changed {ABOUT}")
        self.position, self._saved = columns["position"], details

    def announce(self, status: str) -> None:
        """Commit a status and the details."""
        with self.commit(status=status):
            pass

    def refill(self, field: MirroredField) -> None:
        """Replace all rows of one table, as a part of a commit."""

        def rows() -> Iterator[list[Any]]:
            progress, size = ProgressLog(logger), field.field.size
            for done, row in enumerate(field.all_rows()):
                progress.info("%s: copied %d of %d rows", field.table, done, size)
                yield row

        self.database.run(f"DELETE FROM {self.database.qualified(field.table)}")
        self.insert(field, rows())

    def insert(self, field: MirroredField, rows: Iterator[list[Any]]) -> None:
        """Add rows to a table, as a part of a commit; an error names what may have refused them."""
        try:
            self.database.insert(field.table, field.columns, rows)
        except ConfigError as exc:
            with suppress(ConfigError):  # A trigger in SQLite may have ended the transaction.
                self.database.run("ROLLBACK")  # PostgreSQL answers no query before that.
            users = self._users(field.table) or "none"
            raise ConfigError(f"{exc}; your objects on {field.table!r} are: {users}") from exc

    def replace_all(self, fields: Sequence[MirroredField], **columns: Any) -> None:
        """Copy all rows in one commit, and adapt the tables, or raise `BusyError`."""
        database, details = self.database, self.details
        self._forget_dropped()
        for table in {one.table for one in fields} & (database.tables().keys() - details.tables):
            text = f"a field needs the table {table!r}, which the mirror has not created"
            raise ConfigError(f"{database.name}: {text}; rename yours")
        retyped = [one for one in fields if self._new_types(one)]
        if database.altering_blocks_readers:
            # Readers wait until an alteration commits, so new columns get a short transaction. A
            # rehearsal finds what is in the way of a new type, before the long transaction does.
            with database.transaction():
                database.run("SAVEPOINT rehearsal")
                self._retype(retyped)
                database.run("ROLLBACK TO rehearsal")
            for field in fields:
                with self.commit():
                    self._add_columns(field)
        logger.info("copying %d rows: %s", sum(one.field.size for one in fields), details.must_copy)
        with self.commit(**columns):
            if not database.altering_blocks_readers:
                self.drop_unused(fields)  # SQLite refuses a new name that differs only in case.
            for field in fields:
                self._add_columns(field)
                if field.table not in details.tables:
                    self._create_table(field)
                elif field not in retyped:
                    self.refill(field)
            self._retype(retyped)  # These tables come last, so that their readers wait least.
            for field in retyped:
                self.refill(field)
            for field in fields:
                details.tables.setdefault(field.table, {}).update(field.columns)
            if database.altering_blocks_readers:
                self.drop_unused(fields)
            details.orders, details.must_copy = {one.field.name: one.order for one in fields}, ""

    def _create_table(self, field: MirroredField) -> None:
        name, tag = self.database.qualified(field.table), _tag(field.table)
        first, *rest = (f"{quoted(column)} {type}" for column, type in field.columns.items())
        first += f" NOT NULL CONSTRAINT _mirror_id_{tag} PRIMARY KEY"
        self.database.run(f"CREATE TABLE {name} ({', '.join([first, *rest])})")
        self.refill(field)
        if field.field.kind == "Table":  # The keys of a dict may be too long for an index.
            self.database.run(f"CREATE INDEX _mirror_key_{tag} ON {name} (key)")

    def _add_columns(self, field: MirroredField) -> None:
        present = self.details.tables.get(field.table, field.columns)
        if new := {name: type for name, type in field.columns.items() if name not in present}:
            with self.database.altering():
                for name, type in new.items():
                    table = self.database.qualified(field.table)
                    self.database.run(f"ALTER TABLE {table} ADD COLUMN {quoted(name)} {type}")
            present.update(new)

    def _new_types(self, field: MirroredField) -> list[tuple[str, str, str]]:
        """Return the name, the old type and the new type of each column whose type changes."""
        old, new = self.details.tables.get(field.table, {}), field.columns
        return [(one, old[one], new[one]) for one in old if new.get(one, old[one]) != old[one]]

    def _retype(self, fields: Sequence[MirroredField]) -> None:
        for field in fields:
            for column, old, new in self._new_types(field):
                try:
                    with self.database.altering():
                        self.database.retype(field.table, column, old, new)
                except ConfigError as exc:
                    text = f"{field.table}.{column} becomes {new}; drop what needs {old}"
                    raise ConfigError(f"{exc}. {text}: {self._users(field.table, column)}") from exc

    def drop_unused(self, fields: Sequence[MirroredField]) -> None:
        """Drop the tables and columns of removed fields, as the last part of a commit."""
        wanted, tables = {one.table: one.columns for one in fields}, self.details.tables
        for table in tables.keys() - wanted.keys():
            self.database.run(f"DELETE FROM {self.database.qualified(table)}")
        for table, columns in [*tables.items()]:
            name = self.database.qualified(table)
            if table not in wanted and self._drop(f"DROP TABLE {name}", table):
                del tables[table]
            for column in columns.keys() - wanted.get(table, columns).keys():
                if self._drop(f"ALTER TABLE {name} DROP COLUMN {quoted(column)}", table, column):
                    del columns[column]

    def _drop(self, statement: str, *place: str) -> bool:
        """Drop a table or a column unless something needs it, and tell whether it is gone."""
        try:
            if not (reason := self._users(*place)):
                with self.database.altering():
                    self.database.run(statement)
                return True
        except (BusyError, ConfigError) as exc:
            reason = str(exc)
        logger.warning("%s is no longer a field, but stays empty for %s", ".".join(place), reason)
        return False

    def _users(self, table: str, column: str = "") -> str:
        """Name the user's objects that need a table or one of its columns."""
        found = self.database.dependents(table, column)
        return ", ".join(sorted(one for one in found if _tag(table) not in one))


def time_text(time_s: float) -> str:
    """Return a Unix time in a form that both databases read."""
    return datetime.fromtimestamp(time_s, UTC).isoformat(timespec="milliseconds")


def _tag(table: str) -> str:
    """Return the hash in the names of the mirror's own indexes on a table."""
    return sha256(table.encode()).hexdigest()[:16]

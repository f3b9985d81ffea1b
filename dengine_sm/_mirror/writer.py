"""Creates, alters, fills and drops the SQL tables of a mirror.

The *user's objects* are the views, indexes, triggers and constraints that the user has added.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from typing import NamedTuple

from dengine_sm._base.reporting.progress import ProgressLog
from dengine_sm._mirror import json_names
from dengine_sm._mirror.copy import ABOUT, Copy, tag_of
from dengine_sm._mirror.database import BusyError, RefusedError, logger
from dengine_sm._mirror.table_sql import add_column, create_table
from dengine_sm._mirror.tables import MirroredField, NewColumnError, Row
from dengine_sm._mirror.warning import Topic
from dengine_sm.errors import ConfigError

_SHORT_KEY = 200
"""A key of this many characters is never too long for a B-tree of PostgreSQL, even as `jsonb`."""


class Sources(NamedTuple):
    """The fields from which migrations have filled other fields, by the filled field."""

    added: Mapping[str, Sequence[str]]
    """For a field that a migration has added, the fields that it has read."""
    merged: Mapping[str, Sequence[str]]
    """For a field that existed before, the removed fields that were moved into it."""


class _RefusedRowError(Exception):
    """Carries a refused row out of its transaction, so that the cause can be looked up.

    After an error, PostgreSQL answers no further query within the same transaction.
    """

    def __init__(self, cause: RefusedError, field: MirroredField, row: Row | None) -> None:
        self.cause = cause
        self.field = field
        self.row = row


class Writer:
    """Writes rows to the SQL tables of a mirror, and adapts the tables to the machine's fields."""

    def __init__(self, copy: Copy) -> None:
        self._copy = copy
        self._database = copy.database
        self.may_have_unused = True
        """Whether another call of `drop_unused` may drop something, or change its warning."""

    # Rows

    def write(self, commit: Callable[[], None]) -> None:
        """Call `commit`, which writes rows, and call it again after a change that a row needs.

        A value may need a second column, and a long key a hash index.

        Raises:
            RefusedError: the database refuses a row. The message names the row, and the user's
                objects on its table.
        """
        try:
            commit()
        except NewColumnError as needed:
            if not self._copy.details.must_copy:  # A full copy adds the column itself.
                with self._copy.undoing_on_error(), self._copy.commit():
                    self._add_columns(needed.field)
            self.write(commit)
        except _RefusedRowError as refused:
            if not self._is_of_key_index(refused):
                table = refused.field.table
                row = refused.field.describe(refused.row) if refused.row else "a row"
                users = f"your objects on {table!r} are: {self._users(table) or 'none'}"
                raise RefusedError(f"{refused.cause}. That refuses {row}; {users}") from None

            self._replace_key_index(refused.field.table)
            self.write(commit)

    def insert(self, field: MirroredField, rows: Callable[[], Iterator[Row]]) -> None:
        """Insert the rows that `rows()` yields; call this only from the `commit` of `write`.

        If the database refuses a row, `rows` is called again to find that row.
        """
        try:
            self._database.insert(field.table, field.columns, rows())
        except RefusedError as exc:
            row = next(islice(rows(), exc.row_number - 1, None), None) if exc.row_number else None
            raise _RefusedRowError(exc, field, row) from exc

    def refill(self, field: MirroredField) -> None:
        """Replace all rows of one table; call this only from the `commit` of `write`."""

        def rows() -> Iterator[Row]:
            progress = ProgressLog(logger)
            size = field.field.size
            for done, row in enumerate(field.all_rows()):
                progress.info("%s: copied %d of %d rows", field.table, done, size)
                yield row

        self._empty(field.table)
        self.insert(field, rows)

    def _empty(self, table: str) -> None:
        """Delete all rows of a table. This uses `DELETE`, so that the user's row triggers fire."""
        self._database.run(f"DELETE FROM {self._database.qualified(table)}")

    # The index on the column `key`. A B-tree is preferred, because it also sorts. But PostgreSQL
    # limits its entries to 2,704 bytes, so a table with a longer key gets a hash index instead.

    def _index_keys(self, table: str) -> None:
        name = self._database.qualified(table)
        self._database.run("SAVEPOINT keys")
        try:
            self._database.run(f"CREATE INDEX {_key_index(table)} ON {name} (key)")
        except RefusedError:
            self._database.run("ROLLBACK TO keys")
            self._hash_keys(table)
        self._database.run("RELEASE keys")

    def _hash_keys(self, table: str) -> None:
        name = self._database.qualified(table)
        self._database.run(f"CREATE INDEX _mirror_hash_{tag_of(table)} ON {name} USING hash (key)")

    def _is_of_key_index(self, refused: _RefusedRowError) -> bool:
        index = _key_index(refused.field.table)
        # For an entry of over 8 KiB, PostgreSQL does not name the index.
        if not refused.cause.is_too_long or refused.cause.constraint not in (index, ""):
            return False

        exists = any(
            index in dependent for dependent in self._database.dependents(refused.field.table)
        )
        return exists and refused.row is not None and len(str(refused.row[1])) > _SHORT_KEY

    def _replace_key_index(self, table: str) -> None:
        with self._database.transaction(), self._database.altering(table):
            pass  # This finds a reader that is in the way, before the index is built in vain.

        with self._database.transaction():
            self._hash_keys(table)
            with self._database.altering(table):
                self._database.run(f"DROP INDEX {self._database.qualified(_key_index(table))}")
        logger.info("%s: a key is too long for a B-tree, so the keys have a hash index now", table)

    # A full copy

    def replace_all(
        self, fields: Sequence[MirroredField], sources: Sources, **columns: object
    ) -> None:
        """Adapt the tables to `fields`, and replace all their rows in one transaction.

        `columns` are values for the row in `_mirror`. Call this only from the `commit` of `write`.
        """
        database = self._database
        details = self._copy.details
        self._copy.forget_dropped()
        for table in {field.table for field in fields} & (
            database.tables().keys() - details.tables
        ):
            text = f"a field needs the table {table!r}, which the mirror has not created"
            raise ConfigError(f"{database.name}: {text}; rename yours")

        retyped = [field for field in fields if self._new_types(field)]
        if database.altering_blocks_readers:
            # Readers wait until an alteration commits, so new columns are added in short
            # transactions of their own. Changes of type are first tried and rolled back, to find
            # any obstacle before the long transaction begins.
            with database.transaction():
                database.run("SAVEPOINT rehearsal")
                self._retype(retyped)
                database.run("ROLLBACK TO rehearsal")
            for field in fields:
                with self._copy.undoing_on_error(), self._copy.commit():
                    self._add_columns(field)

        logger.info(
            "copying %d rows: %s", sum(field.field.size for field in fields), details.must_copy
        )
        with self._copy.undoing_on_error(), self._copy.commit(**columns):
            for table in details.tables.keys() - {field.table for field in fields}:
                self._empty(table)
            if not database.altering_blocks_readers:
                # This precedes the filling, because SQLite refuses a new name that differs from an
                # existing one only in case.
                self.drop_unused(fields)

            limits = self._limits_of_grants(fields, sources)
            self._fill(fields, retyped)
            for table, others in limits.items():
                database.inherit_grants(table, others)

            if database.altering_blocks_readers:
                self.drop_unused(fields)
            details.orders = {field.field.name: field.order for field in fields}
            details.must_copy = ""

    def _limits_of_grants(
        self, fields: Sequence[MirroredField], sources: Sources
    ) -> dict[str, list[str]]:
        """For each table that migrations have filled, name the tables whose grants it may share.

        An existing table counts itself, and is limited only in the copy that drops its source.
        """
        kept = {field.table for field in fields}
        limits = {}
        for field in fields:
            name = field.field.name
            merged = sources.merged.get(name, ())
            if field.table not in self._copy.details.tables:
                if tables := self._tables_behind([*sources.added.get(name, ()), *merged], sources):
                    limits[field.table] = tables
            elif dropped := {*self._tables_behind(merged, sources)} - kept:
                limits[field.table] = [field.table, *sorted(dropped)]
        return limits

    def _tables_behind(self, field_names: Sequence[str], sources: Sources) -> list[str]:
        """Name the tables of the previous copy that have the rows of some fields."""
        details = self._copy.details
        names = self._database.names([ABOUT, *details.orders], of_tables=True)[1:]
        tables = dict(zip(details.orders, names, strict=True))

        # The mirror may have missed some deploys, so a source without a table stands for its own.
        reached = [*field_names]
        for name in reached:
            earlier = () if name in tables else sources.added.get(name, ())
            reached += {*earlier, *sources.merged.get(name, ())} - {*reached}
        return [tables[name] for name in reached if tables.get(name) in details.tables]

    def _fill(self, fields: Sequence[MirroredField], retyped: Sequence[MirroredField]) -> None:
        tables = self._copy.details.tables
        for field in fields:
            self._add_columns(field)
            if field.table not in tables:
                self._create_table(field)
            elif field in retyped:
                self._empty(field.table)
            else:
                self.refill(field)

        self._retype(retyped)  # These tables come last, so that their readers wait least.
        for field in retyped:
            self.refill(field)

        for field in fields:
            tables.setdefault(field.table, {}).update(field.columns)

    def _create_table(self, field: MirroredField) -> None:
        columns = dict(field.columns)
        columns["_id"] += f" NOT NULL CONSTRAINT _mirror_id_{tag_of(field.table)} PRIMARY KEY"
        self._database.run(create_table(self._database.qualified(field.table), columns))

        self.refill(field)
        if field.field.kind == "Table":
            self._index_keys(field.table)

    def _add_columns(self, field: MirroredField) -> None:
        present = self._copy.details.tables.get(field.table, field.columns)
        if new := {name: type for name, type in field.columns.items() if name not in present}:
            with self._database.altering(field.table):
                for name, type in new.items():
                    table = self._database.qualified(field.table)
                    self._database.run(add_column(table, name, type))
            present.update(new)

    def _new_types(self, field: MirroredField) -> list[tuple[str, str, str]]:
        """Return the name, the old type and the new type of each column whose type changes."""
        old = self._copy.details.tables.get(field.table, {})
        new = field.columns
        return [
            (column, old[column], new[column])
            for column in old
            if new.get(column, old[column]) != old[column]
        ]

    def _retype(self, fields: Sequence[MirroredField]) -> None:
        for field in fields:
            for column, old, new in self._new_types(field):
                try:
                    with self._database.altering(field.table):
                        self._database.retype(field.table, column, old, new)
                except ConfigError as exc:
                    text = f"{field.table}.{column} becomes {new}; drop what needs {old}"
                    raise ConfigError(f"{exc}. {text}: {self._users(field.table, column)}") from exc

    # Removed fields

    def drop_unused(self, fields: Sequence[MirroredField]) -> None:
        """Drop the tables and columns of removed fields, and warn of those that cannot be dropped.

        The caller must be within `Copy.commit`.
        """
        wanted = {field.table: field.columns for field in fields}
        tables = self._copy.details.tables
        dropped = self._copy.dropped_tables()
        kept: dict[str, str] = {}

        for table in tables.keys() - wanted.keys():
            if table not in dropped and (users := self._drop(table)):
                kept[table] = users
            else:
                del tables[table]

        for table in tables.keys() & wanted.keys() - {*dropped}:
            for column in tables[table].keys() - wanted[table].keys():
                if column in self._database.columns(table) and (users := self._drop(table, column)):
                    kept[f"{table}.{column}"] = users
                else:
                    del tables[table][column]

        self._warn_of(kept, fields)

    def _warn_of(self, kept: dict[str, str], fields: Sequence[MirroredField]) -> None:
        """Warn of removed fields that the user's objects still use, also within JSON columns.

        `kept` maps each table or column that was emptied, but could not be dropped, to the objects
        or the error that prevented the drop.
        """
        try:
            for field in fields:
                kept |= json_names.readers(self._database, field.table, field.removed_names)
            self.may_have_unused = bool(kept)
        except BusyError:
            self.may_have_unused = True
            if not kept:
                return  # An earlier warning stays until the next call.

        texts = [
            f"{place} is no longer a field, but stays empty for {kept[place]}" for place in kept
        ]
        advice = ". Reports on it are wrong, so change or drop what uses it"
        self._copy.warnings.set(Topic.EMPTIED, "; ".join(sorted(texts)) + advice if kept else "")

    def _drop(self, table: str, column: str = "") -> str:
        """Drop a table or one of its columns, or return what prevents that."""
        if users := self._users(table, column):
            return users

        try:
            with self._database.altering(table):
                if column:
                    type = self._copy.details.tables[table][column]
                    self._database.drop_column(table, column, type)
                else:
                    self._database.run(f"DROP TABLE {self._database.qualified(table)}")
        except (BusyError, ConfigError) as exc:
            return str(exc)
        return ""

    def _users(self, table: str, column: str = "") -> str:
        """Name the user's objects that need a table or one of its columns."""
        dependents = self._database.dependents(table, column)
        return ", ".join(sorted(name for name in dependents if tag_of(table) not in name))


def _key_index(table: str) -> str:
    return f"_mirror_key_{tag_of(table)}"

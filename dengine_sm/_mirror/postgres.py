"""A schema of PostgreSQL as the destination of a mirror; see `Database` for the methods."""

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from hashlib import sha256
from typing import Any

import psycopg

from dengine_sm._base.text.sql_names import distinct, quoted
from dengine_sm._mirror import postgres_erasure, postgres_grants, postgres_url
from dengine_sm._mirror.column_types import POSTGRES
from dengine_sm._mirror.database import BusyError, RefusedError, UnavailableError
from dengine_sm._mirror.warning import Warnings
from dengine_sm.errors import ConfigError

_LONGEST_NAME = 63
_SYSTEM_COLUMNS = "tableoid", "xmin", "cmin", "xmax", "cmax", "ctid"
_TIMEOUTS = """SELECT name FROM unnest(ARRAY['statement_timeout', 'transaction_timeout',
        'idle_in_transaction_session_timeout', 'idle_session_timeout']) AS name
    WHERE current_setting(name, true) IS NOT NULL"""
"""Finds the server's timeout settings, which the mirror turns off because a full copy would exceed
them. Older servers do not have all of them.
"""
_KEEPALIVES = "tcp_keepalives_idle = 5", "tcp_keepalives_interval = 2", "tcp_user_timeout = 15000"
"""These settings make the server end a dead host's session, which releases that mirror's lock."""
# If a crash loses a commit, the mirror repeats it from the log. So no commit has to wait for a disk
# or a standby.
_SETTINGS = "SET LOCAL synchronous_commit = off; SET LOCAL lock_timeout = '20s'"
_OUTLAST_AUTOVACUUM = """SELECT set_config('lock_timeout',
    (extract(epoch FROM current_setting('deadlock_timeout')::interval) + 1) || 's', true)"""
"""Sets the lock timeout to a second more than `deadlock_timeout`, to outlast an autovacuum.

The server cancels an autovacuum when a statement has waited for it for `deadlock_timeout`.
"""
_OUTAGES = "08", "25", "40", "53", "57", "58"
"""The SQLSTATE classes that mean an outage: lost connections, standbys, deadlocks and shortages."""
_REFUSALS = "22", "23", "54"
"""The SQLSTATE classes that mean a refused row: wrong values, constraints and exceeded limits."""
_COLUMNS = """SELECT attname FROM pg_attribute
    WHERE attrelid = to_regclass($1) AND NOT attisdropped AND attgenerated = ''"""
_TABLES = """SELECT relname, coalesce(conname, '')
    FROM pg_class c LEFT JOIN pg_constraint ON conrelid = c.oid AND contype = 'p'
    WHERE relnamespace = to_regnamespace($1) AND relkind != 'i'"""
# Since PostgreSQL 18, NOT NULL is a constraint of the type `n`.
_DEPENDENTS = """SELECT DISTINCT pg_describe_object(classid, objid, 0) FROM pg_depend
    WHERE refclassid = 'pg_class'::regclass AND refobjid = to_regclass($1) AND deptype IN ('n', 'a')
    AND (classid, objid) NOT IN (SELECT tableoid, oid FROM pg_constraint WHERE contype = 'n')
    AND ($2 = '' OR refobjsubid IN
        (SELECT attnum FROM pg_attribute WHERE attrelid = refobjid AND attname = $2))"""
_DEFINITIONS = """WITH RECURSIVE reached (id) AS (SELECT to_regclass($1)::oid UNION
        SELECT ev_class FROM reached JOIN pg_depend ON refobjid = id JOIN pg_rewrite r
        ON (classid, objid, refclassid) = (r.tableoid, r.oid, 'pg_class'::regclass))
    SELECT 'view ' || id::regclass, coalesce(pg_get_viewdef(id), '') FROM reached
    UNION SELECT 'index ' || indexrelid::regclass, coalesce(pg_get_indexdef(indexrelid), '')
    FROM pg_index WHERE indrelid = to_regclass($1)
    UNION SELECT 'a generated column', coalesce(string_agg(pg_get_expr(adbin, adrelid), ' '), '')
    FROM pg_attrdef WHERE adrelid = to_regclass($1)"""
_PUBLICATIONS = """SELECT 1 FROM pg_publication, pg_get_publication_tables(pubname::text)
    WHERE relid = to_regclass($1)"""
_CASCADES = """SELECT conname FROM pg_constraint
    WHERE confdeltype IN ('c', 'n', 'd') AND confrelid IN (SELECT relation FROM pg_locks
        WHERE pid = pg_backend_pid() AND mode = 'RowExclusiveLock')"""
_READERS = """SELECT pid, virtualtransaction FROM pg_locks
    WHERE relation = to_regclass($1) AND pid IS DISTINCT FROM pg_backend_pid()"""


class Postgres:
    """A `Database` on one PostgreSQL connection, whose advisory lock keeps other mirrors out.

    A connection pooler would pass a session's lock and settings on to other clients. So through a
    pooler, each transaction takes the lock and makes the settings for itself.

    Args:
        url: the URL of the database, which may name the schema as that of a log does.
        schema: the schema. If it is None, the URL's schema is used, or else `mirror`.
    """

    types = POSTGRES
    # A row has to fit a page of 8 KiB, in which each value can take up to 24 bytes.
    most_columns = 300
    altering_blocks_readers = True
    is_sqlite = False
    formats: Sequence[str] = ("mirror/1",)

    def __init__(self, url: str, schema: str | None) -> None:
        parsed = postgres_url.parse(url)
        schema = parsed.schema if schema is None else schema
        if not 0 < len(schema.encode()) <= _LONGEST_NAME:
            raise ConfigError(f"schema: expected 1 to {_LONGEST_NAME} bytes, observed {schema!r}")

        self.name = f"the schema {schema!r}"
        self.is_pooled = parsed.is_pooled
        self._schema = quoted(schema)
        self._in_the_way: dict[str, set[tuple[int, str]]] = {}
        """The process and transaction of each reader that has made a table's alteration fail."""
        self._beginning = _SETTINGS
        """The statements that begin each transaction."""

        self._connection = postgres_url.connect(parsed)
        self._connection.isolation_level = psycopg.IsolationLevel.READ_COMMITTED

    def close(self) -> None:
        self._connection.close()

    def claim(self) -> None:
        if (encoding := self.run("SHOW server_encoding")[0][0]) not in ("UTF8", "SQL_ASCII"):
            raise ConfigError(f"{self.name}: expected a database in UTF8, observed {encoding}")

        # A pooler reports a process id of its own at the login, so a different id here reveals it.
        [(pid,)] = self.run("SELECT pg_backend_pid()")
        self.is_pooled |= pid != self._connection.info.backend_pid
        scope = "LOCAL" if self.is_pooled else "SESSION"
        function = "pg_advisory_xact_lock" if self.is_pooled else "pg_advisory_lock"
        key = int.from_bytes(sha256(f"mirror {self._schema}".encode()).digest()[:7])

        settings = [*(f"{name} = 0" for (name,) in self.run(_TIMEOUTS)), *_KEEPALIVES]
        statements = [f"SET {scope} {setting}" for setting in settings]
        # Wait briefly for the lock, because the session of a killed mirror ends soon.
        statements.append("SET LOCAL lock_timeout = '2s'")
        self._beginning = "; ".join([*statements, f"SELECT {function}({key})", _SETTINGS])
        with self.transaction():
            # `IF NOT EXISTS` would need the right to create a schema, even if it exists.
            if self.run("SELECT 1 WHERE to_regnamespace($1) IS NULL", self._schema):
                self.run(f"CREATE SCHEMA {self._schema}")
        if not self.is_pooled:
            self._beginning = _SETTINGS

    def names(self, wanted: Sequence[str], *, of_tables: bool) -> list[str]:
        taken = () if of_tables else _SYSTEM_COLUMNS
        return [*map(_shortened, distinct([*taken, *wanted])[len(taken) :])]

    def qualified(self, table: str) -> str:
        return f"{self._schema}.{quoted(table)}"

    def tables(self) -> dict[str, str]:
        return dict(self.run(_TABLES, self._schema))

    def columns(self, table: str) -> list[str]:
        return [name for (name,) in self.run(_COLUMNS, self.qualified(table))]

    def dependents(self, table: str, column: str = "") -> list[str]:
        rows = self.run(_DEPENDENTS, self.qualified(table), column)
        return [name.removeprefix("rule _RETURN on ") for (name,) in rows]

    def definitions(self, table: str) -> dict[str, str]:
        with self._errors(), self._connection.transaction(force_rollback=True):
            self.run("SET LOCAL lock_timeout = '100ms'")  # A refresh locks a materialized view.
            return dict(self.run(_DEFINITIONS, self.qualified(table)))

    def is_published(self, table: str) -> bool:
        return bool(self.run(_PUBLICATIONS, self.qualified(table)))

    def run(self, statement: str, *values: object) -> list[Any]:
        with self._errors():
            cursor = psycopg.RawCursor(self._connection).execute(statement, values)
            return [] if cursor.rownumber is None else cursor.fetchall()

    @contextmanager
    def transaction(self) -> Iterator[None]:
        with self._errors(), self._connection.transaction():
            self.run(self._beginning)
            yield
            # The mirror changes a row by deleting and inserting it. A foreign key with an ON DELETE
            # action would therefore change the user's own rows.
            for (name,) in self.run(_CASCADES):
                text = f"your foreign key {name!r} would delete or change your own rows; drop it"
                raise ConfigError(f"{self.name}: {text}")

    @contextmanager
    def altering(self, table: str) -> Iterator[None]:
        # New readers queue behind a request for a lock. So the request has a short timeout, and it
        # is not repeated while a transaction that has made it fail is still open.
        name = self.qualified(table)
        readers = {*self.run(_READERS, name)}
        in_the_way = readers & self._in_the_way.pop(table, set())
        if not in_the_way:
            try:
                with self._errors(), self._connection.transaction():
                    self._lock(name)
                    yield
                    self.run(_SETTINGS)
                return
            except BusyError:
                in_the_way = readers & {*self.run(_READERS, name)}

        self._in_the_way[table] = in_the_way
        named = sorted(f"the transaction of process {pid}" for pid, _ in in_the_way)
        raise BusyError(", ".join(named) or "a reader")

    def _lock(self, name: str) -> None:
        # The first lock blocks no reader, so its request can wait until an autovacuum is cancelled.
        # The second lock blocks readers, so its request is short.
        self.run(f"{_OUTLAST_AUTOVACUUM}; LOCK {name} IN SHARE UPDATE EXCLUSIVE MODE")
        self.run(f"SET LOCAL lock_timeout = '500ms'; LOCK {name}")
        self.run(_OUTLAST_AUTOVACUUM)  # The TOAST table of long values has its own autovacuum.

    def inherit_grants(self, table: str, sources: Sequence[str]) -> None:
        postgres_grants.inherit(self, table, sources)

    def retype(self, table: str, column: str, old: str, new: str) -> None:
        name = self.qualified(table)
        self.run("SET CONSTRAINTS ALL IMMEDIATE")  # A deferred trigger would prevent TRUNCATE.
        self.run(f"TRUNCATE {name}")
        self.run(f"ALTER TABLE {name} ALTER {quoted(column)} TYPE {new} USING NULL")

    def drop_column(self, table: str, column: str, type: str) -> None:
        self.run(f"ALTER TABLE {self.qualified(table)} DROP COLUMN {quoted(column)}")

    def delete(self, table: str, ids: Sequence[bytes]) -> None:
        self.run(f"DELETE FROM {self.qualified(table)} WHERE _id = ANY($1)", ids)

    def insert(self, table: str, columns: Iterable[str], rows: Iterable[Sequence[Any]]) -> None:
        statement = f"COPY {self.qualified(table)} ({', '.join(map(quoted, columns))}) FROM STDIN"
        with self._errors(table), self._connection.cursor().copy(statement) as copy:
            for row in rows:
                copy.write_row(row)

    def erase(self, tables: Sequence[str], warnings: Warnings) -> Iterator[str]:
        return postgres_erasure.erase(self, tables, warnings)

    def check_files(self, warnings: Warnings) -> None:
        postgres_erasure.continue_with_statistics(self, warnings)

    @contextmanager
    def _errors(self, copied_table: str = "") -> Iterator[None]:
        try:
            yield
        except psycopg.errors.LockNotAvailable as exc:
            raise BusyError(f"another session's lock in {self.name}") from exc
        except psycopg.Error as exc:
            # The details of an error are left out, because they may quote a row.
            text = f"{self.name}: {' '.join((exc.diag.message_primary or str(exc)).split())}"
            code = exc.sqlstate or "08"
            if code.startswith(_OUTAGES):
                raise UnavailableError(text) from exc
            # An error has a context if it comes from a copied row, or from a function.
            if code.startswith(_REFUSALS) or exc.diag.context:
                raise _refusal(text, exc.diag, copied_table) from exc
            raise ConfigError(text) from exc


def _refusal(text: str, facts: psycopg.errors.Diagnostic, copied_table: str) -> RefusedError:
    error = RefusedError(text)
    error.is_too_long = facts.sqlstate == psycopg.errors.ProgramLimitExceeded.sqlstate
    error.constraint = facts.constraint_name or ""

    # The context is "COPY orders, line 7", in the server's language.
    if line := re.search(rf"(?m)^COPY {re.escape(copied_table)}, \D*(\d+)", facts.context or ""):
        error.row_number = int(line[1])
    return error


def _shortened(name: str) -> str:
    if len(data := name.encode()) <= _LONGEST_NAME:
        return name
    return f"{data[: _LONGEST_NAME - 9].decode(errors='ignore')}_{sha256(data).hexdigest()[:8]}"

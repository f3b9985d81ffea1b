"""A schema of PostgreSQL as the destination of a mirror; see `Database` for the methods."""

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from hashlib import sha256
from typing import Any
from urllib.parse import unquote

import psycopg
from psycopg.conninfo import conninfo_to_dict

from dengine_sm._base.password_masking import without_secrets
from dengine_sm._base.sql_names import distinct, quoted
from dengine_sm.application._hosted.mirror.column_types import POSTGRES
from dengine_sm.application._hosted.mirror.database import BusyError, UnavailableError, logger
from dengine_sm.errors import ConfigError

_LONGEST_NAME = 63
_STATISTICS = "pg_statistic, pg_statistic_ext_data"
_SYSTEM_COLUMNS = "tableoid", "xmin", "cmin", "xmax", "cmax", "ctid"
_DEFAULTS = """fallback_application_name='dengine-sm mirror' target_session_attrs=read-write
    connect_timeout=10 keepalives_idle=5 keepalives_interval=2 tcp_user_timeout=15000"""
_SCHEMA = re.compile("(?<=[?&])schema=([^&]*)&?")
_REFUSED_LOGIN = re.compile("password|authentication|pg_hba|does not exist|denied|invalid")
"""Matches the failures of a login that waiting does not end. libpq gives them no code."""
# A commit that a crash loses is repeated from the log, so none waits for a disk or a standby.
_SETTINGS = """SET LOCAL synchronous_commit = off; SET LOCAL statement_timeout = 0;
    SET LOCAL lock_timeout = '20s'; SET LOCAL idle_in_transaction_session_timeout = 0"""
_TABLES = """SELECT relname, coalesce(conname, '')
    FROM pg_class c LEFT JOIN pg_constraint ON conrelid = c.oid AND contype = 'p'
    WHERE relnamespace = to_regnamespace($1) AND relkind != 'i'"""
_DEPENDENTS = """SELECT DISTINCT pg_describe_object(classid, objid, 0) FROM pg_depend
    WHERE refclassid = 'pg_class'::regclass AND refobjid = $1::regclass AND deptype IN ('n', 'a')
    AND ($2 = '' OR refobjsubid IN
        (SELECT attnum FROM pg_attribute WHERE attrelid = refobjid AND attname = $2))"""
_CASCADES = """SELECT conname FROM pg_constraint
    WHERE confdeltype IN ('c', 'n', 'd') AND confrelid IN (SELECT relation FROM pg_locks
        WHERE pid = pg_backend_pid() AND mode = 'RowExclusiveLock')"""
_READERS = """SELECT pid, virtualtransaction FROM pg_locks JOIN pg_class ON oid = relation
    WHERE relnamespace = to_regnamespace($1) AND pid IS DISTINCT FROM pg_backend_pid()"""
_OLDER_TRANSACTIONS = """SELECT 'the transaction of process ' || pid FROM pg_stat_activity
    WHERE pid != pg_backend_pid() AND (age(backend_xid) > age($1::xid)
        OR coalesce(datname = current_database(), true) AND age(backend_xmin) > age($1::xid))
    UNION SELECT 'the replication slot ' || slot_name FROM pg_replication_slots
    WHERE age(xmin) > age($1::xid)
    UNION SELECT 'the prepared transaction ' || gid FROM pg_prepared_xacts
    WHERE age(transaction) > age($1::xid)"""


class Postgres:
    """A `Database` on one connection, which holds an advisory lock as its claim.

    Args:
        url: the URL of the database, which may name the schema as that of a log does.
        schema: the schema, if it is not the URL's, or else `mirror`.
    """

    # A row has to fit a page of 8 KiB, in which each value can take up to 24 bytes.
    types, most_columns, altering_blocks_readers = POSTGRES, 300, True

    def __init__(self, url: str, schema: str | None) -> None:
        in_url = _SCHEMA.findall(url) or ["mirror"]
        schema = unquote(in_url[-1]) if schema is None else schema
        if not 0 < len(schema.encode()) <= _LONGEST_NAME:
            raise ConfigError(f"schema: expected 1 to {_LONGEST_NAME} bytes, observed {schema!r}")
        if re.search("[?&]pgbouncer=", url):
            raise ConfigError("a mirror needs a session of its own; give the server's direct URL")
        self.name, self._schema = f"the schema {schema!r}", quoted(schema)
        self._in_the_way: set[tuple[int, str]] = set()
        """The process and transaction of each reader that has made the last alteration fail."""
        address = _SCHEMA.sub("", url).partition("://")[2]
        try:
            given: Any = conninfo_to_dict(f"postgresql://{address}", client_encoding="UTF8")
            self._connection = psycopg.connect(_DEFAULTS, autocommit=True, **given)
        except (psycopg.Error, UnicodeError) as exc:
            text = " ".join(without_secrets(f"cannot open the destination: {exc}", url).split())
            if not isinstance(exc, psycopg.OperationalError):
                raise ConfigError(text) from None
            raise UnavailableError(text, is_lasting=bool(_REFUSED_LOGIN.search(text))) from None

    def close(self) -> None:
        self._connection.close()

    def claim(self) -> None:
        if (encoding := self.run("SHOW server_encoding")[0][0]) not in ("UTF8", "SQL_ASCII"):
            raise ConfigError(f"{self.name}: expected a database in UTF8, observed {encoding}")
        # The server ends the session of a dead host, and with it that host's claim.
        self.run("SET tcp_keepalives_idle = 5; SET tcp_keepalives_interval = 2")
        self.run("SET tcp_user_timeout = 15000")
        key = int.from_bytes(sha256(f"mirror {self._schema}".encode()).digest()[:7])
        with self.transaction():
            self.run("SET LOCAL lock_timeout = '2s'")  # A killed mirror's session ends soon.
            self.run("SELECT pg_advisory_lock($1)", key)
            # `IF NOT EXISTS` would need the right to create a schema, even if it exists.
            if self.run("SELECT 1 WHERE to_regnamespace($1) IS NULL", self._schema):
                self.run(f"CREATE SCHEMA {self._schema}")

    def names(self, wanted: Sequence[str], *, of_tables: bool) -> list[str]:
        taken = () if of_tables else _SYSTEM_COLUMNS
        return [*map(_shortened, distinct([*taken, *wanted])[len(taken) :])]

    def qualified(self, table: str) -> str:
        return f"{self._schema}.{quoted(table)}"

    def tables(self) -> dict[str, str]:
        return dict(self.run(_TABLES, self._schema))

    def dependents(self, table: str, column: str = "") -> list[str]:
        found = self.run(_DEPENDENTS, self.qualified(table), column)
        return [name.removeprefix("rule _RETURN on ") for (name,) in found]

    def run(self, statement: str, *values: object) -> list[Any]:
        with self._errors():
            cursor = psycopg.RawCursor(self._connection).execute(statement, values, prepare=False)
            return [] if cursor.rownumber is None else cursor.fetchall()

    @contextmanager
    def transaction(self) -> Iterator[None]:
        with self._errors(), self._connection.transaction():
            self.run(_SETTINGS)
            yield
            # A changed row is deleted and inserted, which such a key takes for a deletion.
            for (name,) in self.run(_CASCADES):
                text = f"your foreign key {name!r} would delete or change your own rows; drop it"
                raise ConfigError(f"{self.name}: {text}")

    @contextmanager
    def altering(self) -> Iterator[None]:
        # New readers queue behind a request for a lock. So the request is short, and it is not
        # repeated while the same transactions are open.
        self._in_the_way &= (readers := {*self.run(_READERS, self._schema)})
        if not self._in_the_way:
            try:
                with self._connection.transaction():
                    self.run("SET LOCAL lock_timeout = '500ms'")
                    yield
                    self.run(_SETTINGS)
                return
            except BusyError:
                self._in_the_way = readers & {*self.run(_READERS, self._schema)}
        named = sorted(f"the transaction of process {pid}" for pid, _ in self._in_the_way)
        raise BusyError(", ".join(named) or "a reader")

    def retype(self, table: str, column: str, old: str, new: str) -> None:
        name = self.qualified(table)
        self.run(f"TRUNCATE {name}")
        self.run(f"ALTER TABLE {name} ALTER {quoted(column)} TYPE {new} USING NULL")

    def delete(self, table: str, ids: Sequence[bytes]) -> None:
        self.run(f"DELETE FROM {self.qualified(table)} WHERE _id = ANY($1)", ids)

    def insert(self, table: str, columns: Iterable[str], rows: Iterable[Sequence[Any]]) -> None:
        statement = f"COPY {self.qualified(table)} ({', '.join(map(quoted, columns))}) FROM STDIN"
        with self._errors(), self._connection.cursor().copy(statement) as copy:
            for row in rows:
                copy.write_row(row)

    def erase(self, tables: Sequence[str]) -> Iterator[str]:
        for name in map(self.qualified, tables):
            with self.transaction():
                # The statistics hold values. ANALYZE keeps them if it finds no row in its sample.
                blank = f"SELECT '' WHERE NOT EXISTS (TABLE {name})"
                was_empty = self.run(f"INSERT INTO {name} (_id) {blank} RETURNING 1")
                self.run(f"ANALYZE {name}; DELETE FROM {name} WHERE {bool(was_empty)}")
        # A rewritten table still has each deleted row that an older transaction could see.
        with self.transaction():
            [(newest,)] = self.run("SELECT pg_current_xact_id()::xid::text")
        while older := self.run(_OLDER_TRANSACTIONS, newest):
            yield ", ".join(sorted(name for (name,) in older))
        keys = self.tables()
        tables = [one for one in tables if one in keys]  # The user may have dropped one meanwhile.
        left = [f"CLUSTER {self.qualified(one)} USING {quoted(keys[one])}" for one in tables]
        while left:
            try:
                # CLUSTER does the work of VACUUM FULL, but may run in a transaction.
                with self.transaction(), self.altering():
                    self.run(left[-1])
                left.pop()
            except BusyError as exc:
                yield str(exc)
        file = self.run(find_file := "SELECT pg_relation_filenode('pg_statistic')")
        self.run(f"VACUUM (FULL, SKIP_LOCKED) {_STATISTICS}")  # Only the owner's has an effect.
        if self.run(find_file) == file:
            logger.warning("old statistics remain; as a superuser, run VACUUM FULL %s", _STATISTICS)

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except psycopg.errors.LockNotAvailable as exc:
            raise BusyError(f"another session's lock in {self.name}") from exc
        except psycopg.Error as exc:
            # The details of an error are left out, because they may quote a row.
            text = f"{self.name}: {' '.join((exc.diag.message_primary or str(exc)).split())}"
            # These classes of codes stand for lost connections, standbys, deadlocks and shortages.
            if (exc.sqlstate or "08")[:2] in ("08", "25", "40", "53", "57", "58"):
                raise UnavailableError(text) from exc
            raise ConfigError(text) from exc


def _shortened(name: str) -> str:
    if len(data := name.encode()) <= _LONGEST_NAME:
        return name
    return f"{data[: _LONGEST_NAME - 9].decode(errors='ignore')}_{sha256(data).hexdigest()[:8]}"

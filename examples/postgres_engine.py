"""A storage engine on a PostgreSQL server, with one table for each state.

It needs `pip install "psycopg[binary]"`, and a role with the `CREATE` privilege on its schema.
Register it in your project's pyproject.toml:

    [project.entry-points.dengine_sm]
    postgres = "postgres_engine"

Test it on a scratch database, because the kit creates and destroys hundreds of states:

    dengine-sm conformance postgres --option "dsn=host=127.0.0.1 dbname=scratch"

A node selects it with:

    [state_machine]
    backend = "postgres"
    options = { dsn = "host=127.0.0.1 dbname=dengine user=dengine" }

PostgreSQL limits the size of index entries. To move existing data here, first set the option
`max_key_bytes = 1989` on the present backend.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import attrs
import psycopg

from dengine_sm import Backend, StorageError, Survives, hookimpl
from dengine_sm.kv import Engine, KeyValueOptions, key_value_backend, state_id

PAGE_ROWS = 256


@attrs.frozen
class PostgresOptions(KeyValueOptions):
    """`[state_machine.options]` of the backend `postgres`."""

    dsn: str = attrs.field(default="", repr=False)
    """A libpq connection string; empty uses `PGHOST` and the other environment variables."""


class Table:
    """A connection that runs statements on one table."""

    def __init__(self, dsn: str, name: str) -> None:
        self._name = name
        try:
            self._connection = psycopg.connect(dsn, autocommit=True)
        except psycopg.OperationalError as exc:
            raise StorageError(f"cannot connect to PostgreSQL: {exc}") from exc

    def run(self, statement: str, *values: Any) -> list[Any]:
        """Execute a statement in which `{}` stands for the table; return its rows."""
        try:
            cursor = self._connection.execute(
                statement.replace("{}", self._name), values, binary=True
            )
            return cursor.fetchall() if cursor.description else []
        except psycopg.OperationalError as exc:  # the node takes other errors for damage
            raise StorageError(f"{self._name}: {exc}") from exc

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None when it is absent."""
        rows = self.run("SELECT value FROM {} WHERE key = %s", key)
        return rows[0][0] if rows else None

    def lock(self) -> None:
        """Wait for the previous writer: a killed process may still have a write in flight."""
        self.run("SET lock_timeout = '10s'")
        self.run("SELECT pg_advisory_lock(hashtextextended('{}', 0))")

    def close(self) -> None:
        """Disconnect, which releases the lock."""
        self._connection.close()


class PostgresView:
    """A read-only transaction on a borrowed connection."""

    def __init__(self, table: Table, idle: list[Table]) -> None:
        self._table, self._idle = table, idle
        self.get = table.get
        table.run("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY")
        # The first query pins the state. A snapshot may leave the transaction idle for long.
        table.run("SELECT set_config('idle_in_transaction_session_timeout', '0', true)")

    def scan(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of a range, one page at a time."""
        end, stops = ("", []) if stop is None else ("AND key < %s", [stop])
        query = f"SELECT key, value FROM {{}} WHERE key >= %s {end} ORDER BY key LIMIT {PAGE_ROWS}"
        while True:
            rows = self._table.run(query, start, *stops)
            yield from rows
            if len(rows) < PAGE_ROWS:
                return
            start = rows[-1][0] + b"\0"

    def close(self) -> None:
        """End the transaction, and return the connection."""
        try:
            self._table.run("ROLLBACK")
        finally:
            self._idle.append(self._table)


class PostgresEngine(Engine):
    """Rows in the table `state_<identity>`."""

    max_key_bytes = 2000  # an index entry holds at most 2,704 bytes

    def __init__(self, directory: Path, options: PostgresOptions) -> None:
        self._directory = directory
        self._dsn = options.dsn
        self._idle: list[Table] = []

    def _connect(self) -> Table:
        return Table(self._dsn, f"state_{state_id(self._directory)}")

    def open(self) -> None:
        """Connect, and create the table if it is missing."""
        self._table = self._connect()
        try:
            self._table.lock()
            self._table.run(
                "CREATE TABLE IF NOT EXISTS {} (key bytea PRIMARY KEY, value bytea NOT NULL)"
            )
            self._reader = self._connect()  # so that `get` does not wait for a large write
        except BaseException:
            self._table.close()
            raise

    def close(self) -> None:
        """Close all connections."""
        while self._idle:
            self._idle.pop().close()
        self._reader.close()
        self._table.close()

    def destroy_state(self) -> None:
        """Drop the table, if it exists."""
        table = self._connect()
        try:
            table.lock()
            table.run("DROP TABLE IF EXISTS {}")
        finally:
            table.close()

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None when it is absent."""
        return self._reader.get(key)

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return several values in one round trip."""
        found = dict(self._table.run("SELECT key, value FROM {} WHERE key = ANY(%b)", [*keys]))
        return [*map(found.get, keys)]

    def view(self) -> PostgresView:
        """Pin the present state."""
        try:
            table = self._idle.pop()
        except IndexError:
            table = self._connect()
        try:
            return PostgresView(table, self._idle)
        except BaseException:
            table.close()
            raise

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Set and delete rows in one statement, which is atomic."""
        self._table.run(
            """
            WITH given (key, value) AS (SELECT * FROM unnest(%b::bytea[], %b::bytea[])),
            deleted AS (
                DELETE FROM {} WHERE key IN (SELECT key FROM given WHERE value IS NULL)
            )
            INSERT INTO {} SELECT * FROM given WHERE value IS NOT NULL
            ON CONFLICT (key) DO UPDATE SET value = excluded.value
            """,
            [*rows],
            [*rows.values()],
        )


@hookimpl
def dengine_sm_backends() -> list[Backend]:
    """Register the backend `postgres`."""
    return [
        key_value_backend(
            "postgres",
            PostgresEngine,
            survives=Survives.KILL,
            options=PostgresOptions,
            summary="in a table on a PostgreSQL server",
            contract_version=2,
        )
    ]

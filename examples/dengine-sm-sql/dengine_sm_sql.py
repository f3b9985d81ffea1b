"""The backend `sql`: a replicated SQLite database, kept in memory.

A command or a query is one SQL statement, or a JSON array of a statement and its parameters. The
answer is a JSON array of rows, with blobs in hexadecimal. All replicas need the same SQLite build.
"""

import json
import re
import sqlite3
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

from dengine_sm import Backend, Rejected, SimpleStateMachine, hookimpl

# Other statements, such as PRAGMA, ATTACH and BEGIN, change the connection, which is not saved.
STATEMENTS = "SELECT|VALUES|WITH|INSERT|REPLACE|UPDATE|DELETE|CREATE|ALTER|DROP"
# These tables describe the connection or its pages. ALTER TABLE needs pragma_quick_check.
LOCAL = re.compile(r"(?i)pragma_(?!table_info|quick_check)|sqlite_(stmt|dbpage)|(dbstat|bytecode)$")
# SQLite marks its deterministic functions with the flag 2048, including those that take 'now'.
VOLATILE = "SELECT name FROM pragma_function_list WHERE type = 's' AND NOT flags & 2048"
DATES = ["date", "time", "datetime", "julianday", "unixepoch", "strftime", "timediff"]


class Database(SimpleStateMachine):
    """Runs each command as a transaction, and rejects SQL that could differ between replicas."""

    snapshot_format = "sql/1"

    def __init__(self) -> None:
        self.db, self.runs = sqlite3.connect(":memory:"), 0
        # A limit on steps ends a caller's endless statement at the same point on every replica.
        self.db.set_progress_handler(lambda: self.is_limited, 20_000_000)
        self.db.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, 16 << 20)
        self.db.executescript("PRAGMA foreign_keys = ON; PRAGMA temp_store = MEMORY")
        # Replacing a function also covers DEFAULT clauses, which an authorizer does not see.
        self.plain = sqlite3.connect(":memory:")
        for name in DATES + [name for [name] in self.plain.execute(VOLATILE)]:
            self.db.create_function(name, -1, partial(self.call, name), deterministic=name in DATES)
        self.db.set_authorizer(self.authorize)

    def apply(self, command: bytes) -> bytes:
        """Run a statement, and return its rows."""
        self.refusal, self.written, self.is_limited = "", set[str](), False
        try:
            sql, *parameters = json.loads(command) if command[:1] == b"[" else [command.decode()]
            if not re.match(rf"(?is)(?>\s|--.*?\n|/\*.*?\*/)*({STATEMENTS})\b", sql):
                raise Rejected(f"expected a statement that begins with {STATEMENTS}")
            with self.db:  # rolls back after an exception
                self.db.execute("BEGIN")
                # The number keeps sqlite3 from reusing a statement, with its count of steps.
                self.runs, self.is_limited = self.runs + 1, True
                rows = self.db.execute(f"/* {self.runs} */ {sql}", parameters).fetchall()
                self.is_limited = False
                for table in self.written:
                    largest = f'SELECT 1 FROM "{table}" WHERE _rowid_ = 9223372036854775807'
                    with suppress(sqlite3.OperationalError):  # not every table has rowids
                        if self.db.execute(largest).fetchall():
                            raise Rejected("after the largest rowid, SQLite would pick random ones")
        except (sqlite3.Error, ValueError, TypeError, OverflowError, RecursionError) as exc:
            raise Rejected(self.refusal or str(exc)) from exc
        return json.dumps(rows, default=bytes.hex).encode() if rows else b"[]"

    def query(self, query: bytes) -> bytes:
        """Run a statement that changes nothing."""
        self.db.executescript("PRAGMA query_only = ON")
        try:
            return self.apply(query)
        finally:
            self.db.executescript("PRAGMA query_only = OFF")

    def save(self, path: Path) -> None:
        """Copy the database into a file."""
        with closing(sqlite3.connect(path)) as file:
            self.db.backup(file)

    def load(self, path: Path) -> None:
        """Copy a file into the database."""
        with closing(sqlite3.connect(path)) as file:
            file.backup(self.db)

    def call(self, name: str, *args: object) -> Any:
        """Run a date function that needs neither the clock nor the time zone; refuse all others."""
        times = args[1:] if name == "strftime" else args
        if name not in DATES or not times or re.search("(?i)now|local|utc|subsec", repr(times)):
            self.refusal = f"this call of {name}() is not deterministic; pass a value instead"
            raise ValueError  # sqlite3 discards an exception's message
        return self.plain.execute(f"SELECT {name}({','.join('?' * len(args))})", args).fetchone()[0]

    def authorize(self, action: int, table: Any, _: object, schema: object, __: object) -> int:
        """Refuse temporary and virtual tables, and note which tables a statement writes."""
        if action in (sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE):
            self.written.add(table.replace('"', '""'))
        is_temporary = action == sqlite3.SQLITE_INSERT and schema == "temp"
        if is_temporary or action == sqlite3.SQLITE_CREATE_VTABLE or LOCAL.match(table or ""):
            self.refusal = "temporary and virtual tables are not replicated"
            return sqlite3.SQLITE_DENY
        return sqlite3.SQLITE_OK


def workload() -> object:
    """Return commands and queries for the conformance kit, which a node does not import."""
    from hypothesis.strategies import sampled_from

    from dengine_sm.conformance import Workload

    def grow(number: int, text: str) -> bytes:
        return f"INSERT INTO t VALUES ('{number}{text}')".encode() if number else commands[0]

    commands = [b"CREATE TABLE t (x UNIQUE)", b"DELETE FROM t WHERE x < 3", b"UPDATE t SET x = -x"]
    commands += [b'["INSERT INTO t VALUES (?)", 1]', b"INSERT INTO t VALUES (random())"]
    return Workload("sql", sampled_from(commands), {}, grow=grow, queries=[b"SELECT oid, x FROM t"])


@hookimpl
def dengine_sm_backends() -> list[Backend]:
    """Register the database under the name of its entry point."""
    return [Backend("sql", Database, summary="a replicated SQL database", workload=workload)]

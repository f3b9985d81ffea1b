"""The backend `sql`: a replicated SQLite database, kept in memory.

After `pip install . ./examples/dengine-sm-sql`, a service opens it with
`connect("sql", "data/")`, and calls `serve()` on that connection.

A command or a query is one SQL statement, or a JSON array of a statement and its parameters, such
as `["INSERT INTO t VALUES (?)", 7]`. The answer is a JSON array of rows, with blobs in hexadecimal.
All replicas need the same builds of Python and SQLite.

It rejects SQL that could differ between replicas, also inside defaults, views and triggers:
randomness, the clock, the time zone, the connection's state, temporary and virtual tables, and
transactions of several commands. It finds names such as `dbstat` even in a string, so pass text as
a parameter.

It interrupts a statement after 20 million steps, but limits neither memory nor time, because one
step can be expensive. It rejects a statement that leaves the largest rowid, after which SQLite
picks random ones. It misses one that also removes that row, or hides it with a column `_rowid_`.
"""

import json
import re
import sqlite3
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

from dengine_sm import Backend, Rejected, SimpleStateMachine, hookimpl, reject_deep_json

# Other statements, such as PRAGMA, ATTACH and BEGIN, change the connection, which is not saved.
STATEMENTS = "SELECT|VALUES|WITH|INSERT|REPLACE|UPDATE|DELETE|CREATE|ALTER|DROP"
# These tables describe the connection or its pages. An authorizer misses them in a NATURAL JOIN.
LOCAL = r"(?i)\b(pragma_(?!table_info)\w+|sqlite_(stmt|dbpage)|dbstat|bytecode|fts3tokenize)\b"
# If a table hid one of these, a view would keep its old columns until the next load.
BUILT_IN = ("json_each", "json_tree", "jsonb_each", "jsonb_tree", "pragma_table_info")
# SQLite marks its deterministic functions with the flag 2048, including those that take 'now'.
VOLATILE = "SELECT name, narg FROM pragma_function_list WHERE type = 's' AND NOT flags & 2048"
DATES = ["date", "time", "datetime", "julianday", "unixepoch", "strftime", "timediff"]
CLOCK = r"(?i)\b(now|localtime|utc|subsec|subsecond)\b"


class Database(SimpleStateMachine):
    """Runs each command as a transaction, and rejects SQL that could differ between replicas."""

    snapshot_format = "sql/1"

    def __init__(self) -> None:
        self.db, self._runs = sqlite3.connect(":memory:"), 0
        # A limit on steps ends a caller's endless statement at the same point on every replica.
        self.db.set_progress_handler(lambda: self._is_limited, 20_000_000)
        self.db.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, 16 << 20)
        self.db.executescript("PRAGMA foreign_keys = ON; PRAGMA temp_store = MEMORY")
        # Replacing a function also covers DEFAULT clauses, which an authorizer does not see.
        self.plain = sqlite3.connect(":memory:")
        for name, n in [(name, -1) for name in DATES] + self.plain.execute(VOLATILE).fetchall():
            self.db.create_function(name, n, partial(self.call, name), deterministic=name in DATES)
        self.db.set_authorizer(self.authorize)

    def apply(self, command: bytes) -> bytes:
        """Run a statement, and return its rows."""
        self._refusal, self._written, self._is_limited = "", set[str](), False
        try:
            if is_json := command.startswith(b"["):
                reject_deep_json(command)
            sql, *parameters = json.loads(command) if is_json else [command.decode()]
            if not re.match(rf"(?is)(?>\s|--.*?\n|/\*.*?\*/)*({STATEMENTS})\b", sql):
                raise Rejected(f"expected a statement that begins with {STATEMENTS}")
            if local := re.search(LOCAL, sql):
                raise Rejected(f"{local[0]} is not replicated; if it is text, pass a parameter")
            with self.db:  # rolls back after an exception
                self.db.execute("BEGIN")
                # The number keeps sqlite3 from reusing a statement, with its count of steps.
                self._runs, self._is_limited = self._runs + 1, True
                rows = self.db.execute(f"/* {self._runs} */ {sql}", parameters).fetchall()
                self._is_limited = False
                for table in sorted(self._written):
                    self.check(table)
        except (sqlite3.Error, ValueError, TypeError, OverflowError) as exc:
            raise Rejected(self._refusal or str(exc)) from exc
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

    def check(self, table: str) -> None:
        """Reject a change to a table after which replicas could differ."""
        hiding = f"SELECT name FROM sqlite_master WHERE lower(name) IN {BUILT_IN}"
        if table == "sqlite_master" and (rows := self.db.execute(hiding).fetchall()):
            raise Rejected(f"{rows[0][0]} is the name of a built-in table")
        with suppress(sqlite3.OperationalError):  # not every table has rowids
            if self.db.execute(f'SELECT 1 FROM "{table}" WHERE _rowid_ = {2**63 - 1}').fetchall():
                raise Rejected("after the largest rowid, SQLite would pick random ones")

    def call(self, name: str, *args: object) -> Any:
        """Run a date function that needs neither the clock nor the time zone; refuse all others."""
        times = args[1:] if name == "strftime" else args
        if name not in DATES or not times or re.search(CLOCK, repr(times)):
            self._refusal = f"this call of {name}() is not deterministic; pass a value instead"
            raise ValueError  # sqlite3 discards an exception's message
        return self.plain.execute(f"SELECT {name}({','.join('?' * len(args))})", args).fetchone()[0]

    def authorize(self, op: int, table: Any, _: object, schema: object, __: object) -> int:
        """Refuse temporary and virtual tables, and note which tables a statement writes."""
        if op in (sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE):
            self._written.add(table.replace('"', '""'))
        if op == sqlite3.SQLITE_CREATE_VTABLE or (op == sqlite3.SQLITE_INSERT and schema == "temp"):
            self._refusal = "temporary and virtual tables are not replicated"
            return sqlite3.SQLITE_DENY
        return sqlite3.SQLITE_OK


@hookimpl
def dengine_sm_backends() -> list[Backend]:
    """Register the database under the name of its entry point."""
    workload = partial(resolve_name, "dengine_sm_sql_workload:WORKLOAD")  # only the kit imports it
    return [Backend("sql", Database, summary="a replicated SQL database", workload=workload)]

"""Does one job on SQLite, as the peer of ours: `sqlite_job.py JOB DATABASE [INPUT]`."""

import csv
import json
import sqlite3
import sys
from contextlib import closing
from datetime import date
from decimal import Decimal

_OUTPUT = "output.db"
_ORDERS = """
CREATE TABLE IF NOT EXISTS orders (number INTEGER PRIMARY KEY, email, day, amount);
CREATE INDEX IF NOT EXISTS by_email ON orders (email);
"""


def _put(database: sqlite3.Connection) -> None:
    database.executescript(_ORDERS)
    database.execute("REPLACE INTO orders VALUES (0, 'someone@example.org', '2030-01-01', '1')")


def _import(database: sqlite3.Connection, path: str) -> None:
    database.executescript(_ORDERS)
    with open(path, newline="") as file:
        orders = (
            (int(number), email, str(date.fromisoformat(day)), str(Decimal(amount)))
            for number, email, day, amount in csv.reader(file)
        )
        database.executemany("INSERT INTO orders VALUES (?, ?, ?, ?)", orders)


def _load(database: sqlite3.Connection, path: str) -> None:
    database.execute("CREATE TABLE pairs (key PRIMARY KEY, value)")
    with open(path) as file:
        database.executemany("INSERT INTO pairs VALUES (:key, :value)", map(json.loads, file))


def _only_table(database: sqlite3.Connection) -> tuple[str, str]:
    """Return the name of the table, and the statement that creates it."""
    return database.execute("SELECT name, sql FROM sqlite_schema WHERE type = 'table'").fetchone()


def _print_rows(rows: sqlite3.Cursor) -> None:
    columns = [name for name, *_ in rows.description]
    for row in rows:
        print(json.dumps(dict(zip(columns, row, strict=True))))


def _last(database: sqlite3.Connection) -> None:
    _print_rows(database.execute("SELECT * FROM orders ORDER BY number DESC LIMIT 50"))


def _dump(database: sqlite3.Connection) -> None:
    table, _ = _only_table(database)
    _print_rows(database.execute(f"SELECT * FROM {table}"))


def _copy(database: sqlite3.Connection) -> None:
    table, creation = _only_table(database)
    rows = database.execute(f"SELECT * FROM {table}")
    placeholders = ", ".join("?" for _ in rows.description)

    with closing(sqlite3.connect(_OUTPUT)) as copy, copy:
        copy.execute(creation)
        copy.executemany(f"INSERT INTO {table} VALUES ({placeholders})", rows)


def _vacuum(database: sqlite3.Connection) -> None:
    database.execute("VACUUM INTO ?", [_OUTPUT])


def _check(database: sqlite3.Connection) -> None:
    assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


def _migrate(database: sqlite3.Connection) -> None:
    database.create_function("in_cents", 1, lambda amount: int(Decimal(amount) * 100))
    database.execute("ALTER TABLE orders ADD COLUMN cents")
    database.execute("UPDATE orders SET cents = in_cents(amount)")
    database.execute("ALTER TABLE orders DROP COLUMN amount")


def _index(database: sqlite3.Connection) -> None:
    database.execute("CREATE INDEX by_day ON orders (day)")


_JOBS = {
    "put": _put,
    "import": _import,
    "load": _load,
    "last": _last,
    "dump": _dump,
    "copy": _copy,
    "vacuum": _vacuum,
    "check": _check,
    "migrate": _migrate,
    "index": _index,
}


def main(job: str, path: str, *arguments: str) -> None:
    with closing(sqlite3.connect(path)) as database, database:
        _JOBS[job](database, *arguments)


if __name__ == "__main__":
    main(*sys.argv[1:])

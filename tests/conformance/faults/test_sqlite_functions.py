"""DET-2 sees SQLite's clock and random functions, and leaves correct SQL alone."""

import sqlite3
from contextlib import ExitStack, closing, suppress
from types import SimpleNamespace

import pytest

from dengine_sm import Entry
from dengine_sm.conformance._faults.nondeterminism import apply_watched
from dengine_sm.conformance._faults.sqlite_functions import _NAMES

TABLE = "CREATE TABLE t (day);"
INSERT = "INSERT INTO t (day) VALUES (?)"
DATED = """
CREATE TABLE t (day CHECK (day = date(day)), year AS (strftime('%Y', day)) STORED);
CREATE INDEX by_day ON t (julianday(day));
"""


def found(path, schema, sql=INSERT, prepare=lambda db: None, day=b"2030-01-31", reads=False):
    """Return the findings for a machine that runs one statement."""

    def open_machine(_):
        prepare(db := stack.enter_context(closing(sqlite3.connect(":memory:"))))
        db.executescript(schema)

        def run(*_):
            with suppress(sqlite3.DatabaseError if day == b"now" else ()):
                db.cursor().execute(sql, [day.decode()] * sql.count("?")).fetchall()

        return SimpleNamespace(apply=run, state=run)

    arguments = SimpleNamespace(open=open_machine), path / "state", [[Entry(1, 1, 0, 0, day)]]
    with ExitStack() as stack:
        places = next(apply_watched(*arguments, reads))[0]
    assert all(place.endswith(".run") for place in places.values())
    return [what.removeprefix("SQLite's ") for what in places]


def forbid_functions_list(db):
    db.set_authorizer(lambda _, name, *__: sqlite3.SQLITE_DENY * (name == "function_list"))


@pytest.mark.parametrize(
    ("call", "expected"),
    [
        ("current_date", "CURRENT_DATE"),
        ("CURRENT_TIME", "CURRENT_TIME"),
        ("Current_Timestamp", "CURRENT_TIMESTAMP"),
        ("DATE()", "date()"),
        ("datetime('NOW', '+1 day')", "datetime('now')"),
        ("julianday(CAST('now' AS BLOB))", "julianday('now')"),
        ("time('subsec')", "time('subsec')"),
        ("strftime('%Y')", "strftime()"),
        ("strftime('%s', 'now')", "strftime('now')"),
        ("random()", "random()"),
        ("randomblob(4)", "randomblob()"),
    ],
)
def test_each_spelling_is_found_in_a_default(tmp_path, call, expected):
    assert found(tmp_path, f"CREATE TABLE t (day, since DEFAULT ({call}))") == [expected]


@pytest.mark.parametrize(
    "how",
    [
        {"schema": f"{TABLE} CREATE TRIGGER g AFTER INSERT ON t BEGIN SELECT date('now'); END"},
        {"schema": "CREATE VIEW v AS SELECT date('now')", "sql": "SELECT * FROM v", "reads": True},
        {"schema": "PRAGMA trusted_schema = OFF; CREATE TABLE t (day, at DEFAULT (date('now')))"},
        {"schema": "", "sql": "SELECT date(?)", "day": b"now", "prepare": forbid_functions_list},
    ],
)
def test_the_clock_is_found_wherever_it_is_read(tmp_path, how):
    assert found(tmp_path, **how) == ["date('now')"]


@pytest.mark.parametrize(
    "how",
    [
        {"schema": DATED},
        {"schema": DATED, "day": b"now"},
        {"schema": f"PRAGMA trusted_schema = OFF; {DATED}", "prepare": forbid_functions_list},
        {"schema": "CREATE TABLE t (day DEFAULT CURRENT_DATE)"},
        {"schema": "", "sql": "SELECT strftime('now', ?), date(NULL), time(0, 'subsec')"},
        {
            "schema": "",
            "sql": "SELECT random()",
            "prepare": lambda db: db.create_function("random", 0, int),
        },
    ],
)
def test_deterministic_sql_is_no_finding(tmp_path, how):
    assert found(tmp_path, **how) == []


def test_an_authorizer_outlasts_the_plugins_own_functions(tmp_path):
    def prepare(db):
        db.set_authorizer(lambda _, __, name, *___: sqlite3.SQLITE_DENY * (name == "random"))
        for name in _NAMES - {"random"}:
            db.create_function(name, -1, int)

    assert found(tmp_path, "", "SELECT random()", prepare, day=b"now") == []

"""The replicated SQL database of the guide to custom state machines."""

import asyncio
import json
import re
import runpy
import shutil
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from support.effort import EFFORT
from support.etcd import run_etcd
from support.polling import until
from support.shell import Shell

from dengine_sm import Entry, QueryError
from dengine_sm.client import BlockingClient
from dengine_sm.plugins._loader.source import snapshot_into

PLUGIN = Path(__file__).parents[2] / "examples/dengine-sm-sql"
MODULE = PLUGIN / "dengine_sm_sql.py"
Database = runpy.run_path(str(MODULE))["Database"]
LARGEST = 2**63 - 1
SCHEMA = [
    "CREATE TABLE t (x UNIQUE)",
    "INSERT INTO t VALUES ('now')",
    "CREATE TABLE defaults (at DEFAULT CURRENT_TIMESTAMP, luck DEFAULT (random()))",
    "CREATE TABLE child (x REFERENCES t (x) DEFERRABLE INITIALLY DEFERRED)",
    "CREATE VIEW dice AS SELECT random() AS x",
    "CREATE TRIGGER stamp AFTER DELETE ON t BEGIN INSERT INTO t VALUES (datetime()); END",
]
VOLATILE = [
    *("random()", '"RANDOM"()', "randomblob(4)", "changes()", "total_changes()"),
    *("last_insert_rowid()", "sqlite_version()", "CURRENT_DATE", "CURRENT_TIME", "date()"),
    *("time('NOW')", "julianday('n' || 'ow')", "date(x'6e6f77')", "strftime('%s')"),
    *("unixepoch('subsec')", "datetime(0, 'localtime')", "datetime(0, 'utc')"),
    *("timediff(0, 'now')", "(SELECT date(x) FROM t)", "(SELECT x FROM dice)"),
    *("date('now' || char(0) || 'x')", "unixepoch('subsecond')"),
]
REFUSED = {
    "not deterministic": [
        *(f"INSERT INTO t VALUES (1), ({value})" for value in VOLATILE),
        '["INSERT INTO t VALUES (datetime(?))", "now"]',
        "INSERT INTO defaults (at) VALUES (1)",
        "INSERT INTO defaults (luck) VALUES (1)",
        "DELETE FROM t",
        "CREATE TABLE u AS SELECT random()",
    ],
    "expected a statement": [
        *("PRAGMA foreign_keys = OFF", "ATTACH ':memory:' AS a", "BEGIN", "COMMIT", "SAVEPOINT a"),
        *("VACUUM", "ANALYZE", "EXPLAIN SELECT 1", "/* SELECT */ END -- */ SELECT", " "),
    ],
    "not replicated|no such table": [
        "CREATE TEMP TABLE u (x)",
        "CREATE TABLE TEMP.u (x)",
        "CREATE TEMP VIEW u AS SELECT 1",
        "CREATE TRIGGER temp.u AFTER INSERT ON t BEGIN SELECT 1; END",
        "CREATE VIRTUAL TABLE u USING dbstat",
        "INSERT INTO t SELECT * FROM pragma_schema_version",
        "INSERT INTO t SELECT count(*) FROM SQLITE_STMT",
        "SELECT count(*) FROM (SELECT 1 schema_version) NATURAL JOIN pragma_schema_version",
        "CREATE VIEW u AS SELECT name FROM (SELECT 't' name) JOIN 'dbstat' USING (name)",
    ],
    "not deterministic|no such function": ['["SELECT fts3_tokenizer(?)", "simple"]'],
    "built-in table": [
        "CREATE TABLE json_each (x)",
        "CREATE VIEW JSON_TREE AS SELECT 1",
        "ALTER TABLE child RENAME TO json_each",
    ],
    "largest rowid": [
        f"INSERT INTO t (rowid) VALUES ({LARGEST}), (NULL)",
        f"UPDATE t SET rowid = {LARGEST}",
    ],
    "constraint failed": [
        "INSERT OR FAIL INTO t VALUES (1), (1)",
        "INSERT OR ROLLBACK INTO t VALUES (1), (1)",
        "INSERT INTO child VALUES (1)",
    ],
    "one statement": ["INSERT INTO t VALUES (1); COMMIT"],
    "too big": ["SELECT zeroblob(1e8)"],
    ".": ["[]", "[1]", "[" * 9999, '["SELECT ?", {}]', f'["SELECT ?", {2**64}]', "SELECT \0"],
}


def apply(db, *statements):
    numbered = enumerate(statements, db.last_applied().index + 1)
    return asyncio.run(db.apply_chunk([Entry(at, 1, 0, 0, sql.encode()) for at, sql in numbered]))


def content(db):
    tables = [b"sqlite_master", b"t", b"defaults", b"child"]
    return [db.handle_query(b"SELECT rowid, * FROM " + table) for table in tables]


@pytest.fixture
def db(tmp_path):
    """A database that was loaded from a snapshot, which must not disable any refusal."""
    (db := Database(tmp_path / "state")).start()
    assert all(result.succeeded for result in apply(db, *SCHEMA))
    (snapshot := tmp_path / "snapshot").mkdir()
    metadata = asyncio.run(snapshot_into(snapshot, db))
    asyncio.run(db.reset())
    asyncio.run(db.apply_snapshot_from_file(metadata, snapshot))
    yield db
    db.stop()


def test_it_has_at_most_82_lines_of_code():
    code = re.sub(r'(?s)""".*?"""', "", MODULE.read_text())

    assert len(re.findall(r"(?m)^ *[^#\s]", code)) <= 82


def test_brackets_in_plain_sql_are_no_nested_json(db):
    [result] = apply(db, f"INSERT INTO t VALUES ('{'[' * 100}')")

    assert result.succeeded


@pytest.mark.parametrize("reason", REFUSED)
def test_a_refused_statement_changes_nothing(db, reason):
    before = content(db)

    for sql in REFUSED[reason]:
        [result] = apply(db, sql)

        assert not result.succeeded, sql
        assert re.search(reason, result.value.decode()), sql
        assert content(db) == before, sql


def test_deterministic_statements_run(db):
    expected = {
        '["INSERT INTO t VALUES (?) RETURNING rowid, x", "random()"]': [[2, "random()"]],
        "-- leap\nselect date('2024-02-28', '+1 day'), x'ff'": [["2024-02-29", "ff"]],
        "SELECT strftime('%Y UTC', 0, 'unixepoch')": [["1970 UTC"]],
        "SELECT date('unknown')": [[None]],
        '["SELECT ?", "dbstat"]': [["dbstat"]],
        "SELECT sum(value) FROM json_each('[1, 2]')": [[3]],
        'CREATE TABLE "a""b" (x PRIMARY KEY) WITHOUT ROWID': [],
        'INSERT INTO "a""b" VALUES (1)': [],
        "CREATE INDEX days ON defaults (date(at))": [],
        "ALTER TABLE child ADD y DEFAULT 1 CHECK (y > 0)": [],
        "ALTER TABLE child RENAME TO kid": [],
        "SELECT name FROM pragma_table_info('kid')": [["x"], ["y"]],
        "DROP TABLE kid": [],
    }

    observed = [result.value.decode() for result in apply(db, *expected)]

    assert observed == [*map(json.dumps, expected.values())]


@pytest.mark.parametrize("sql", [b"DROP TABLE child", b"WITH a AS (SELECT 1) UPDATE t SET x = 1"])
def test_a_query_cannot_write(db, sql):
    with pytest.raises(QueryError, match="readonly"):
        db.handle_query(sql)

    assert apply(db, sql.decode())[0].succeeded


@pytest.mark.slow
def test_the_limit_on_steps_is_for_each_statement(db):
    numbers = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {}) "
    long = numbers.format(600_000) + "SELECT count(*) FROM n"
    before = content(db)

    results = apply(db, long, long, long, numbers.format(-1) + "INSERT INTO t SELECT i FROM n")

    assert [result.value for result in results] == [b"[[600000]]"] * 3 + [b"interrupted"]
    assert content(db) == before


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """A directory with the plugin's wheel installed; a build leaves files, so it uses a copy."""
    work = tmp_path_factory.mktemp("sql")
    shutil.copytree(PLUGIN, work / "source", ignore=shutil.ignore_patterns("build", "*.egg-info"))
    shell = Shell(work, Path(sys.executable).parent)
    offline = "--no-deps --no-index --no-build-isolation --disable-pip-version-check"
    shell.run(f"python -m pip wheel {offline} ./source")
    shell.run(f"python -m pip install {offline} --target site dengine_sm_sql-*.whl")
    return work / "site"


@pytest.fixture
def shell(site, tmp_path):
    return Shell(tmp_path, Path(sys.executable).parent, PYTHONPATH=str(site))


@pytest.mark.slow
@pytest.mark.exhaustive  # the kit's own tests have a machine on sqlite3
@pytest.mark.timeout(900)
def test_the_installed_plugin_passes_the_kit(shell):
    profile = "standard" if EFFORT > 1 else "quick"

    shell.run(f"dengine-sm conformance sql --profile {profile} --json result.json")

    assert json.loads((shell.directory / "result.json").read_text())["verdict"] == "passed"


@pytest.mark.slow
def test_a_server_runs_it(shell):
    with (
        shell.node("--backend sql"),
        BlockingClient(shell.variables["DENGINE_SM_TARGET"]) as client,
    ):
        client.apply([sql.encode() for sql in SCHEMA])

        assert shell.run("dengine-sm query 'SELECT x FROM t'") == '[["now"]]'


HOST = '''
import itertools, json, os, sys, time
from dengine_sm import DEngineError, connect
from dengine_sm_sql import Database

class Second(Database):
    """Changes a command: an insert stores another version."""

    snapshot_format, readable_formats = "sql/2", ["sql/1"]

    def apply(self, command):
        if b"(?, 1)" in command and self.entry.format == "sql/2":
            command = command.replace(b"(?, 1)", b"(?, 2)")
        return super().apply(command)

url, version, name = sys.argv[1:]
with connect(Second if version == "2" else "sql", url) as db, open(name, "ab", 0) as acknowledged:
    db.serve()
    db.execute(b"CREATE TABLE IF NOT EXISTS t (id, version)")
    for number in itertools.count():
        if os.path.exists("finish"):
            break
        insert = ["INSERT INTO t VALUES (?, 1) RETURNING rowid, id, version", f"{name} {number}"]
        try:
            acknowledged.write(db.execute(json.dumps(insert).encode()) + b"\\n")
        except DEngineError:  # such as UpgradeRequiredError; the insert is not acknowledged
            pass
        time.sleep(0.05)
    db.execute(b"INSERT INTO t VALUES ('%s', 0)" % name.encode())
    while db.query(b"SELECT count(*) FROM t WHERE version = 0") != b"[[3]]":
        time.sleep(0.05)
    print(db.query(b"SELECT rowid, id, version FROM t WHERE version").decode())
'''


@pytest.mark.slow
@pytest.mark.exhaustive  # cluster/test_upgrades.py has these faults on the same log
def test_three_hosts_keep_each_insert_once_through_kills_and_an_upgrade(shell, tmp_path):
    (tmp_path / "host.py").write_text(HOST)
    processes, records = {}, []

    def restart(host, version):
        if host in processes:
            processes[host].kill()
            processes[host].wait()
        records.append(record := tmp_path / f"run-{len(records)}")
        record.touch()
        shell.variables["DENGINE_SM_CACHE_DIR"] = str(tmp_path / host)
        line = f"exec python host.py etcd://{address}/sql {version} {record.name}"
        process = processes[host] = stack.enter_context(shell.start(line))
        until(lambda: record.read_text().count("\n") >= 8 or process.poll() is not None)
        assert process.poll() is None

    with run_etcd(tmp_path / "etcd") as address, ExitStack() as stack:
        for host in "abc":
            restart(host, 1)
        for host in "bcab":
            restart(host, 2)
        (tmp_path / "finish").touch()
        rows, *others = [json.loads(process.communicate()[0]) for process in processes.values()]

    lines = [line for record in records for line in record.read_text().split("\n")[:-1]]
    _, ids, versions = zip(*rows, strict=True)
    assert others == [rows, rows]
    assert {tuple(*json.loads(line)) for line in lines} <= {*map(tuple, rows)}
    assert len(ids) == len({*ids})
    assert ([*versions], {*versions}) == (sorted(versions), {1, 2})

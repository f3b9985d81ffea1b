"""`dengine-sm export`, and `dump` without the application's code."""

from __future__ import annotations

import asyncio
import json
import re
import resource
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from support.cli import cli
from support.shell import Shell
from support.site import site, version_2

from dengine_sm import NodeBuilder, connect
from dengine_sm.application._inspect import sqlite_values
from dengine_sm.config import load_config
from dengine_sm.kv import Delete, Put, encode_command


def do(machine, *commands):
    with connect(machine, "./data") as service, service.serve():
        for code in commands:
            service.execute(machine.do, code)


def select(query):
    with closing(sqlite3.connect("out.sqlite")) as database:
        return database.execute(query).fetchall()


def columns(table):
    return select(f"SELECT name, type FROM pragma_table_info('{table}')")


def export(*words, code=0):
    return cli("export", "out.sqlite", "--target", "data", *words, code=code)


def dump(*words):
    return [*map(json.loads, cli("dump", "--target", "data", *words).stdout.splitlines())]


def last_position():
    return dump("none")[0]["last_applied"]


@pytest.fixture(autouse=True)
def _in_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


VALUES = """
from datetime import *
from decimal import Decimal
from uuid import UUID
from zoneinfo import ZoneInfo

class Login(pydantic.BaseModel, extra="allow"):
    password: pydantic.SecretStr
    _seen: int = 0

class Name(pydantic.RootModel[str]):
    pass

#Address
"""
TOKYO = "datetime(2030, 1, 2, 3, tzinfo=ZoneInfo('Asia/Tokyo'))"
CELLS = [
    ("int", "[True, -2**63, 2**63 - 1]", "INTEGER", [1, -(2**63), 2**63 - 1]),
    ("int | None", "[None]", "INTEGER", [None]),
    ("float", "[1, 0.1, float('inf')]", "REAL", [1.0, 0.1, float("inf")]),
    ("str", """['007', 'a\\0b', "');--", '']""", "TEXT", ["007", "a\0b", "');--", ""]),
    ("bytes", "[b'a', b'\\xff']", "BLOB", [b"a", b"\xff"]),
    ("timedelta", "[timedelta(seconds=1.5)]", "REAL", [1.5]),
    ("UUID", "[UUID(int=1)]", "TEXT", ["00000000-0000-0000-0000-000000000001"]),
    ("int | str | Plan | None", "[1, '1', Plan.FREE, None]", "", [1, "1", "FREE", None]),
    ("str | Address | None", "['é', Address('b'), None]", "TEXT", ['"é"', '{"city": "b"}', None]),
    ("Name", "[Name('a')]", "TEXT", ["a"]),
    ("set[int]", "[{10, 9}]", "TEXT", ["[9, 10]"]),
]
WITH_TEXT = [
    (
        "int",
        "[1, 2**63, 10**5000]",
        "INTEGER",
        [(1, None), (2.0**63, str(2**63)), (sys.float_info.max, "1" + "0" * 5000)],
    ),
    ("float", "[float('nan'), 2**53 + 1]", "REAL", [(None, "NaN"), (2.0**53, str(2**53 + 1))]),
    (
        "Decimal",
        "[Decimal('1.10'), Decimal('1' * 40)]",
        "REAL",
        [(1.1, "1.10"), (float("1" * 40), "1" * 40)],
    ),
    (
        "datetime",
        f"[{TOKYO}]",
        "TEXT",
        [("2030-01-01 18:00:00", "2030-01-02T03:00:00+09:00")],
    ),
    ("time", "[time.fromisoformat('03:00+01:00')]", "TEXT", [("02:00:00", "03:00:00+01:00")]),
    (
        "timedelta",
        "[timedelta(1), timedelta(40000)]",
        "REAL",
        [(86400.0, None), (3456e6, "40000d")],
    ),
]


def test_a_value_in_another_form_keeps_its_exact_text():
    fields = "\n    ".join(f"f{n}: list[{hint}]" for n, (hint, *_) in enumerate(WITH_TEXT))
    machine = site(("class Seat", VALUES + "class Seat"), Site=fields)
    do(machine, *(f"self.f{n}.extend({values})" for n, (_, values, *_) in enumerate(WITH_TEXT)))

    assert "note" not in export().stderr

    for n, (hint, _, declared, expected) in enumerate(WITH_TEXT):
        assert columns(f"f{n}")[1:] == [("value", declared), ("value_exact", "TEXT")], hint
        assert repr(select(f"SELECT value, value_exact FROM f{n}")) == repr(expected)


def test_no_value_is_changed_by_its_column():
    fields = "\n    ".join(f"f{n}: list[{hint}]" for n, (hint, *_) in enumerate(CELLS))
    machine = site(("class Seat", VALUES + "class Seat"), Site=fields)
    do(machine, *(f"self.f{n}.extend({values})" for n, (_, values, *_) in enumerate(CELLS)))

    export()

    for n, (hint, _, declared, expected) in enumerate(CELLS):
        assert columns(f"f{n}") == [("key", "INTEGER"), ("value", declared)], hint
        assert repr(select(f"SELECT * FROM f{n}")) == repr([*enumerate(expected)])
    assert select("PRAGMA integrity_check") == [("ok",)]


def test_each_kind_of_field_is_a_table():
    do(
        site(Site="tags: set[Seat]\n    motto: str = 'hi'"),
        "for n in (9, 2, 5): self.users[n] = User('u', n, home=Address('x'))",
        "for n in (9, 2, 5): self.named[str(n)] = User('u', n)",
        "del self.users[5], self.named['2']; self.seats[Seat(1)] = 7; self.tags.add(Seat(3))",
    )

    facts = json.loads(export("--json").stdout)

    sizes = {"motto": 1, "named": 2, "owner": 1, "queue": 0, "seats": 1, "tags": 1, "users": 2}
    assert facts["tables"] == sizes
    assert [name for name, _ in columns("users")] == [
        "key",
        "name",
        "age",
        "plan",
        "home",
        "visited",
    ]
    assert select("SELECT * FROM users")[0] == (2, "u", 2, "FREE", '{"city": "x"}', "[]")
    assert select("SELECT key FROM named") == [("9",), ("5",)]
    assert ("age", "INTEGER") in columns("queue")
    assert select("SELECT * FROM seats, tags, motto, owner") == [('{"row": 1}', 7, 3, "hi", None)]
    assert select("SELECT machine, version, position FROM _export") == [
        ("Site", 1, facts["last_applied"])
    ]
    assert Path("out.sqlite").stat().st_mode & 0o777 == 0o600


@pytest.mark.slow
def test_names_stay_data():
    names = ["key", "KEY", "key_2", 'a"); DROP TABLE x;--', "", "n\0", "É", "é"]
    odd = f"Odd = TypedDict('Odd', dict.fromkeys({names}, int))\n"
    wide = "Wide = TypedDict('Wide', {f'f{n}': int for n in range(2000)}, total=False)\n"
    fields = "select: dict[int, Odd]\n    Users: int = 1\n    sqlite_x: int = 2\n    w: list[Wide]"
    do(
        site(("class Seat", odd + wide + "class Seat"), Site=fields),
        f"self.select[9] = dict(zip({names}, range(8))); self.w.append(dict(f7=1))",
    )

    notes = export().stderr

    assert [name for name, _ in columns("select")] == [
        *("key", "key_3", "KEY_4", "key_2", names[3], "", "n_", "É", "é")
    ]
    assert select('SELECT * FROM "select", Users, _sqlite_x') == [(9, *range(8), 1, 2)]
    assert select("SELECT * FROM w") == [(0, '{"f7": 1}')]
    assert "the field 'users' is the table 'users_2'" in notes
    assert "select: the field 'KEY' is the column 'KEY_4'" in notes
    assert "w: has too many fields" in notes


def test_secrets_are_masked_unless_asked_for():
    machine = site(
        ("class Seat", VALUES + "class Seat"), Site="a: list[Login]\n    b: Login | None"
    )
    do(
        machine,
        "self.b = Login(password='hunter2', x=1); self.a.append(self.b.model_copy(deep=True))",
    )

    export()
    assert b"hunter2" not in Path("out.sqlite").read_bytes() + str(dump()).encode()
    export("--reveal-secrets")

    assert select("SELECT * FROM a, b") == [
        (0, "hunter2", '{"x": 1}', '{"password": "hunter2", "x": 1}')
    ]


@pytest.mark.slow
def test_each_position_has_the_schema_of_its_time():
    do(site(), "for n in range(-600, 3): self.users[n] = User(f'u{n}', n)")
    before = last_position()
    edits = [
        ("name: str", "nick: Annotated[str, StoredAs('name')]"),
        ("age: int = 0", "age: float = 0"),
        ("plan: Plan = Plan.FREE", "__dropped__ = ('plan',)"),
        ("import pydantic", "from typing import Annotated\nfrom dengine_sm import StoredAs"),
    ]
    do(site(*edits, User="level: int = 4"), "self.users[3] = User('u3', 0.5, level=5)")

    seen = []
    for position in range(before, last_position() + 1):
        export("--at", position)
        names = [name for name, _ in columns("users")]
        rows = [dict(zip(names, row, strict=True)) for row in select("SELECT * FROM users")]
        assert [line["value"]["name"] for line in dump("users", "--at", position)[1:]] == [
            row["name"] for row in rows
        ]
        if (first := repr(sorted(rows[601].items()))) not in seen:
            seen.append(first)

    same = {"key": 1, "name": "u1", "home": None, "visited": "[]"}
    states = same | {"age": 1, "plan": "FREE"}, same | {"age": 1.0, "level": 4}
    assert seen == [repr(sorted(one.items())) for one in states]
    assert (rows[-1]["age"], rows[-1]["level"]) == (0.5, 5)
    assert json.loads(export("--at", 0, "--json").stdout)["tables"] == {}


@pytest.mark.slow
def test_values_that_await_a_converter_need_the_code():
    do(site(), "for n in range(600): self.users[n] = User('a', 1)")
    before, more = last_position(), version_2("dataclasses.replace(old, age=old.age + 10)")
    Path("second.py").write_text(
        f"from support.site import site\nSite = site(more={more!r})", encoding="utf-8"
    )
    do(site(more=more), "pass")
    at = next(n for n in range(before, 99) if dump("none", "--at", n)[0]["version"] == 2)

    refused = export("--at", at, code=3)

    assert (
        "users: at this log index, values of version 1 are still being converted" in refused.stderr
    )
    assert [*Path().glob("out*")] == []
    assert dump("users", "--at", at, "--machine", "second.py:Site")[1]["value"]["age"] == 11
    assert dump("users", "--at", before, "--machine", "second.py:Site")[1]["value"]["age"] == 1


def test_a_dump_without_code_equals_that_of_the_primary_worker():
    machine = site(Site="tags: set[int]")
    with connect(machine, "./data") as service, service.serve():
        service.execute(machine.do, "self.owner, self.users[1], self.named['a'] = map(User, 'aaa')")
        service.execute(machine.do, "self.queue.append(User('q')); self.tags.add(4)")
        head, *lines = map(json.loads, cli("dump", "--target", "data").stdout.splitlines())
        service.execute(machine.do, "self.users.clear()")

        observed = dump("--at", head["last_applied"])
        cli("export", "out.sqlite", "--target", "data")

    assert cli("dump", "--target", "data").stdout == cli("dump", "--target", "data").stdout
    assert observed == [head, *sorted(lines, key=lambda line: line["field"])]
    assert select("SELECT count(*) FROM users") == [(0,)]


async def test_a_key_value_store_is_one_table():
    config = load_config(None, overrides={"node": {"data_dir": "data"}})
    async with NodeBuilder(config).build() as node:
        for command in (Put(b"a", b"1", 60_000), Put(b"\xff", b"\xc3\xa9"), Delete(b"a")):
            await node.propose(encode_command(command))
        at = node.last_applied.index - 1

    await asyncio.to_thread(export, "--at", at)

    assert select("SELECT key, value, ttl_ms > 0 FROM keys") == [
        ("a", "1", 1),
        (b"\xff", "é", None),
    ]
    assert [line["value"] for line in await asyncio.to_thread(dump, "--at", at)] == ["1", "é"]
    assert [line["value"] for line in await asyncio.to_thread(dump)] == ["é"]


@pytest.mark.slow
def test_a_failed_export_leaves_the_earlier_one(monkeypatch):
    do(site(), "self.users[1] = User('a')")
    export()
    earlier = Path("out.sqlite").read_bytes()

    def interrupt(value):
        raise KeyboardInterrupt

    full = subprocess.run(
        [sys.executable, "-Bm", "dengine_sm.cli", "export", "out.sqlite", "--target", "data"],
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (len(earlier) - 1,) * 2),
        capture_output=True,
        text=True,
        check=False,
    )
    monkeypatch.setattr(sqlite_values, "column_value", interrupt)
    export(code=130)

    assert (full.returncode, "error: out.sqlite: cannot write" in full.stderr) == (4, True)
    assert {path.name: path.read_bytes() for path in Path().glob("out*")} == {"out.sqlite": earlier}


@pytest.mark.parametrize(
    ("name", "problem"), [("out.sqlite", "no export"), ("out.sqlite-wal", "close the")]
)
def test_other_files_are_not_replaced(name, problem):
    Path("data").mkdir()
    Path(name).write_text("precious")

    assert problem in export(code=3).stderr
    assert {path.name: path.read_text() for path in Path().glob("out*")} == {name: "precious"}


def test_the_name_of_a_mirror_is_free_once_it_is_deleted():
    do(site(), "self.users[1] = User('a')")
    cli("mirror", "out.sqlite", "--target", "data", "--once")
    export(code=3)
    assert Path("out.sqlite-wal").read_bytes() == b""

    Path("out.sqlite").unlink()
    export()

    assert [path.name for path in Path().glob("out.sqlite-*")] == []
    assert select("SELECT count(*) FROM users") == [(1,)]


@pytest.mark.slow
def test_the_commands_of_the_guide_print_what_it_says(tmp_path):
    text = (Path(__file__).parents[2] / "docs/operate/back-up.md").read_text()
    Path("shop.py").write_text(re.findall(r"```python\n(.*?)```", text, re.S)[0])
    shell = Shell(tmp_path, Path(sys.executable).parent)
    if shell.run("command -v sqlite3 || true") == "":
        pytest.skip("needs the sqlite3 shell")
    shell.run("python shop.py")

    reference = (Path(__file__).parents[2] / "docs/reference/sql-tables.md").read_text()
    [commands] = re.findall(r"```console\n(.*?)```", reference, re.S)
    for line, expected in re.findall(r"^\$ (.*)\n(.*)", commands, re.M):
        assert shell.run(line) == expected

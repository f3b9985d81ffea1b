"""After random commands, deploys, migrations, purges and kills, a mirror equals an export."""

import json
import sqlite3
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from datetime import date, datetime, timedelta
from decimal import Decimal
from random import Random
from uuid import UUID

import pytest
from mirror.destinations import serving
from support.cli import cli
from support.effort import EFFORT
from support.logs import LOGS, location
from support.migrations import shop
from support.variants import combinations

RECORDS = r"""
from datetime import *
from decimal import Decimal
from enum import Enum, Flag
from random import Random
from typing import Annotated, Literal, NamedTuple
from uuid import UUID
from pydantic import BaseModel, JsonValue, RootModel, SecretStr

Colour, Access = Enum("Colour", "RED BLUE"), Flag("Access", "READ WRITE")
TEXTS = ["", "a\0", "'; DROP TABLE x; --", "\\u0000", "é\t\n\\N\xa0", "12", "NaN", "%s $1"]
TEXTS.append(Random(0).randbytes(4000).hex())

class Point(NamedTuple):
    y: int
    x: float

class Cents(RootModel[int]):
    pass

class Login(BaseModel, extra="allow"):
    password: SecretStr
    anything: JsonValue
    price: Cents

@dataclass
class Odd:
    text: str
    number: int
    real: float
    money: Decimal
    at: datetime
    day: date
    hour: time
    span: timedelta
    id: UUID
    flag: bool
    colour: Colour
    access: Access
    blob: bytes
    card: Annotated[str, Secret]
    nested: dict[str, list[int]]
    either: int | str | bytes | None
    amount: int | Decimal
    level: Literal[1, 2]
    point: Point | None
    key: int = 0
    EDITED

@dataclass
class Old:
    fax: str

def odd(rng):
    pick = lambda *values: rng.choice(values)
    zone = timezone(timedelta(hours=pick(0, 2, -23)))
    return Odd(
        pick(*TEXTS), pick(1, -5, 2**63, -(2**80) - 1), pick(0.1, float("nan"), float("-inf"), 3),
        Decimal(pick("1.10", "sNaN", "-3E+5")), datetime(2030, 1, 2, 3, 4, 5, 6, zone),
        date(1, 1, 1), time(1, 2, tzinfo=pick(zone, None)), timedelta(pick(0, -3, 30000), 1, 7),
        UUID(int=rng.getrandbits(128)), pick(True, False), pick(*Colour), Access(pick(0, 3)),
        b"\0\xff", "HIDDEN", {pick(*TEXTS): [2**70]}, pick(1, "1", b"1", None),
        pick(1, Decimal("0.5")), pick(1, 2), pick(Point(1, 0.5), None),
    )

def change(self, rng):
    n, text, luck = rng.randrange(12), rng.choice(TEXTS), rng.randrange(100)
    login = Login(password="HIDDEN", anything={text: [n, None, 0.5]}, price=n, more=text)
    price = Decimal(n % 5).quantize(Decimal(10) ** -(n % 3))
    field, key, value = rng.choice([
        (self.order, n, odd(rng)), (self.pairs, (text[:9], n % 3), Point(n, n)),
        (self.tokens, f"HIDDEN{n}", login), (self.names, text, odd(rng)), (self.prices, price, 1),
        (self.mixed, rng.choice([n, str(n)]), None), (self.tags, text, 0),
        (self.hidden, f"HIDDEN{n}", 0), *[(self.queue, n, n)] * 2,
    ])
    if luck < 2:
        field.clear()
    elif luck < 6:
        self.latest, self.queue = rng.choice([odd(rng), None]), [*range(n)]
    elif luck < 12 and n in self.order:
        self.order[n].nested.setdefault("x", []).append(n)
    elif hasattr(field, "insert"):
        at = rng.choice([0, n, len(field)])
        field[at : at + rng.choice([0, 0, 1, 3])] = [n] * rng.randrange(3)
        if luck < 20:
            field.sort()
    elif hasattr(field, "discard"):
        field.discard(key) if luck < 40 else field.add(key)
    else:
        if luck < 50:
            field.pop(key, None)
        if luck > 30:
            field[key] = value

def step(self, seed):
    self.count += 1
    self.counted[self.count] = seed
    for _ in range((rng := Random(seed)).randrange(6)):
        change(self, rng)
    if not rng.randrange(20):
        raise Rejected("rolled back")
"""
FIELDS = """order: Table[int, Odd] = table(indexes=["colour"])
        pairs: Table[tuple[str, int], Point]
        tokens: Table[Annotated[str, Secret], Login]
        names: dict[str, Odd]
        prices: dict[Decimal, int]
        mixed: dict[int | str, Odd | None]
        tags: set[str]
        hidden: set[Annotated[str, Secret]]
        queue: list[int]
        latest: Odd | None = None
        count: int = 0
        counted: Table[int, int]
"""
FIRST = "        faxes: Table[int, Old]\n"
MIGRATED = """        numbers: dict[int, str]
        @migration("faxes", fills="numbers")
        def move(self, key: int, old: Old) -> None:
            self.numbers[key] = old.fax
"""
RELEASES = [
    (FIRST, "select: int = 1; gone: str = 'x'"),
    (FIRST, "select: float = 1; gone: str = 'x'; added: str = 'new'"),
    (MIGRATED, "select: Annotated[float, Secret] = 1; added: str = 'new'; __dropped__ = ('gone',)"),
]


def without_nul(value):
    if isinstance(value, dict):
        return {without_nul(key): without_nul(one) for key, one in value.items()}
    if isinstance(value, list):
        return [*map(without_nul, value)]
    return value.replace("\0", "\ufffd") if isinstance(value, str) else value


IN_POSTGRES = {
    "numeric": Decimal,
    "float8": float,
    "bool": bool,
    "bytea": bytes,
    "uuid": UUID,
    "date": date.fromisoformat,
    "timestamptz": datetime.fromisoformat,
    "interval": lambda value: timedelta(seconds=value),
    "jsonb": lambda value: without_nul(json.loads(value)),
    "text": lambda value: value.hex() if type(value) is bytes else without_nul(str(value)),
}
"""The stated mapping of an exported value, by the type of its column."""


def comparable(value):
    if isinstance(value, dict | list):
        return json.dumps(value, sort_keys=True)
    return "NaN" if isinstance(value, float | Decimal) and Decimal(value).is_nan() else value


def column_names(database, table):
    return [name for (name,) in database.execute("SELECT name FROM pragma_table_info(?)", [table])]


def second_of(name, columns):
    return f"[{name}_exact]" if f"{name}_exact" in columns else "NULL"


def with_second_columns(database, table, names):
    columns = column_names(database, table)
    selected = ", ".join(f"[{name}], {second_of(name, columns)}" for name in names)
    return database.execute(f'SELECT {selected} FROM "{table}"')


def assert_equals_export(copy, source, file):
    cli("export", file, "--target", source, "--at", copy.about("position"))
    with closing(sqlite3.connect(file)) as export, copy.connect() as database:
        tables = {name for (name,) in export.execute("SELECT name FROM sqlite_master")}
        assert tables - {"_export"} == copy.objects()
        for table in copy.objects():
            in_export = column_names(export, table)
            names = [name for name in in_export if not name.endswith("_exact")]
            if copy.schema:
                assert {"_id", *names} == {*copy.columns(table)}
                exact = [f"coalesce({second_of(name, in_export)}, [{name}])" for name in names]
                mirrored = database.execute(f'SELECT {json.dumps(names)[1:-1]} FROM "{table}"')
                mappings = [IN_POSTGRES[one.type_display] for one in mirrored.description]
                mapped = [
                    [one if one is None else to(one) for to, one in zip(mappings, row, strict=True)]
                    for row in export.execute(f'SELECT {", ".join(exact)} FROM "{table}"')
                ]
            else:
                # A mirror keeps a second column after the last value that needed it has gone.
                in_mirror = {*copy.columns(table)} - {"_id"}
                assert {*in_export} <= in_mirror <= {*names, *(f"{name}_exact" for name in names)}
                mapped = with_second_columns(export, table, names)
                mirrored = with_second_columns(database, table, names)
            expected, observed = (
                Counter(tuple(map(comparable, row)) for row in rows) for rows in (mapped, mirrored)
            )
            assert expected == observed, table


@contextmanager
def reading_whole_commits(copy):
    """Each command changes two tables alike, and a position stands for one state."""
    query = (
        "SELECT position, (SELECT value FROM count), (SELECT count(*) FROM counted) FROM _mirror"
    )
    seen, done = {}, threading.Event()

    def read():
        with copy.connect() as database:
            while not done.wait(0.01):
                [(position, count, counted)] = database.execute(query)
                assert count == counted == seen.setdefault(position, count)

    with ThreadPoolExecutor() as pool:
        reader = pool.submit(read)
        try:
            yield
        finally:
            done.set()
    reader.result()
    assert len({*seen.values()}) > 1


USUAL = ("directory", "lite"), ("postgres", "postgres")
"""A mirror reads all shared logs alike.

releases/test_stored_63291a5.py runs one on NATS, and the etcd plugin's test_etcd_damage.py on etcd.
"""


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(EFFORT))
@pytest.mark.parametrize(
    ("log", "destination"), combinations(["directory", *LOGS], ["lite", "postgres"], usual=USUAL)
)
def test_a_mirror_equals_an_export(log, destination, seed, request, tmp_path):
    copy, rng = request.getfixturevalue(destination), Random(f"{log} {destination} {seed}")
    codes = [shop(FIELDS + more, RECORDS.replace("EDITED", edit)) for more, edit in RELEASES]
    (scratch := tmp_path / "scratch").mkdir()

    def work():
        return do(*(f"step(self, {rng.getrandbits(32)})" for _ in range(rng.randrange(10, 30))))

    def restart():
        process.kill()
        process.wait()
        return copy.start(source, TMPDIR=str(scratch))

    with location(log, tmp_path) as source:
        with serving(codes[0], source) as do:
            do("self.faxes[1] = Old('555')")
        process = copy.start(source, TMPDIR=str(scratch))
        assert process.stdout.readline(), process.stderr.read()
        with reading_whole_commits(copy):
            for code, fault in zip(codes, rng.sample(["kill", "kill", "purge"], 3), strict=True):
                with serving(code, source) as do:
                    for event in [*rng.sample([fault, "compare"], 2), "compare"]:
                        index = work()
                        if event == "kill":
                            process = restart()
                        elif event == "purge":
                            cli("purge", "--target", source, "--yes")
                        else:
                            copy.wait_for(index, process)
                            assert_equals_export(copy, source, tmp_path / "export.sqlite")

    assert copy.sql("SELECT key, value FROM numbers") == [(1, "555")]
    assert not copy.has_trace_of("HIDDEN")
    assert [*scratch.iterdir()] == []


def test_each_change_of_a_container_arrives_by_itself(lite, data, tmp_path):
    """Above, a commit that fills a table again can hide a wrong change just before it."""
    changes = """queue = [*range(9)]; queue.pop(0); queue.insert(0, 9); queue.pop(); queue.pop(2);
        queue.pop(-2); queue[1:4] = []; queue.reverse(); queue.clear(); queue.append(1);
        prices[Decimal("1.0")] = 1; prices[self.prices.popitem()[0] * Decimal("1.0")] = 1"""
    code = shop("queue: list[int]; prices: dict[Decimal, int]", "from decimal import Decimal")
    with serving(code, data) as do:
        lite.follow(data)
        for change in changes.split(";"):
            index = do(f"self.{change.strip()}")
            lite.catch_up()

            assert lite.about("position") >= index
            assert_equals_export(lite, data, tmp_path / "export.sqlite")

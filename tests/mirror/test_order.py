"""In SQLite, each type of column sorts and compares as its values do in Python."""

import sqlite3
from contextlib import closing
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from itertools import pairwise, product
from random import Random
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from support.applications import program
from support.cli import cli

from dengine_sm import connect

HEAD = """
from datetime import *
from decimal import Decimal
from typing import Literal
from uuid import UUID
from dengine_sm import Machine, command

VALUES = {}

class Shop(Machine):
    @command
    def fill(self) -> None:
        for name, values in VALUES.items():
            getattr(self, name).extend(values)
"""
NAN, INFINITY = float("nan"), float("inf")
LETTERS = "aB z\0\x7fé\ud7ff\uffff\U00010000" + "019.-"


def some(rng, make, *edges):
    return [*edges, *(make(rng) for _ in range(25))]


def an_int(rng):
    return rng.choice([-1, 1]) * rng.getrandbits(rng.choice([3, 20, 54, 63, 64, 70, 200]))


def a_float(rng):
    return rng.uniform(-1, 1) * 10.0 ** rng.choice([-300, -3, 0, 3, 16, 19, 300])


def a_decimal(rng):
    digits = rng.randrange(-(10 ** rng.choice([1, 5, 15])), 10**5)
    return Decimal(f"{digits}E{rng.choice([-200, -9, -2, -2, 0, 3, 200])}")


def an_offset(rng):
    return timezone(timedelta(seconds=rng.choice([0, 7200, -19800, 86399, -86399, 1])))


def a_time(rng, zone=None):
    return time(rng.randrange(24), rng.choice([0, 30]), 0, rng.choice([0, 0, 1, 500_000]), zone)


def a_datetime(rng):
    zone = rng.choice([an_offset(rng), ZoneInfo("Asia/Tokyo"), ZoneInfo("America/New_York")])
    return datetime.combine(date(2030, 1, rng.randrange(1, 3)), a_time(rng, zone))


def a_timedelta(rng):
    return timedelta(rng.choice([0, 0, -1, 9, 36_499, 40_000, -500_000]), rng.randrange(99), 1)


def a_text(rng):
    return "".join(rng.choices(LETTERS, k=rng.randrange(4)))


def samples(rng):
    """Return some values for each annotation: its edge cases, and random ones."""
    ints = some(rng, an_int, 0, 2**53 + 1, 2**63 - 1, 2**63, -(2**63), 10**400, -(10**400))
    floats = some(rng, a_float, 0.0, -0.0, 1.0, 5e-324, 2.0**53, NAN, INFINITY, -INFINITY)
    edges = "99.25 1007.50 1007.5 0 -0.00 1E-999 -1E-999 1E+999 -1E+999 Inf -Inf NaN"
    decimals = some(rng, a_decimal, *map(Decimal, edges.split()))
    zones = [timezone(timedelta(hours=hours)) for hours in (-23, -1, 0, 1, 23)]
    ends = [end.replace(tzinfo=zone) for end in (datetime.min, datetime.max) for zone in zones]
    noon = datetime(2030, 1, 1, 12, tzinfo=UTC)
    datetimes = some(rng, a_datetime, *ends, noon, noon.astimezone(zones[0]))
    timedeltas = some(rng, a_timedelta, timedelta(), timedelta.max, timedelta.min)
    return {
        "bool": [True, False, True],
        "int": [*ints, True],
        "int | None": [*ints, None],
        "float": [*floats, 3, 2**53 + 1, 10**400],
        "Decimal": decimals,
        "Decimal | None": [*decimals, None],
        "int | float": [*ints, *floats],
        "int | Decimal": [*ints, *decimals, 2**60 + 1, Decimal(2**60 + 1), Decimal(2**60 + 2)],
        "Literal[9, 10, -1]": [10, 9, -1],
        "str": some(rng, a_text, "9", "10", "1e1"),
        "bytes": some(rng, lambda rng: rng.randbytes(rng.randrange(3)), b"\0", b"\xff"),
        "UUID": some(rng, lambda rng: UUID(int=rng.getrandbits(rng.choice([8, 128])))),
        "date": some(rng, lambda rng: date.fromordinal(rng.randrange(1, 10**6)), date.max),
        "datetime": datetimes,
        "time": some(rng, a_time, time.min, time.max),
        "time | None": some(rng, lambda rng: a_time(rng, an_offset(rng))),
        "timedelta": timedeltas,
        "tuple[Decimal]": [(value,) for value in decimals],
        "tuple[datetime]": [(value,) for value in datetimes],
        "tuple[timedelta]": [(value,) for value in timedeltas],
    }


def is_missing(value):
    return value is None or value != value


def may_tie(left, right, hint):
    """Tell whether two different numbers may round to one; the reference has these limits."""
    if isinstance(left, timedelta):
        return left.total_seconds() == right.total_seconds()
    if not isinstance(left, int | float | Decimal):
        return False

    def is_rounded(number):
        is_integer = "int" in hint and -(2**63) <= number < 2**63 and number == int(number)
        return not is_integer and not isinstance(number, float)

    def nearest(number):
        return float(max(min(Decimal(number), Decimal("1E308")), Decimal("-1E308")))

    is_special = any(number in (0, INFINITY, -INFINITY) for number in (left, right))
    if is_special and not hint.startswith("tuple"):
        return False
    return (is_rounded(left) or is_rounded(right)) and nearest(left) == nearest(right)


def assert_same_order(database, table, hint, values):
    column = "value"
    if hint.startswith("tuple"):
        column = "json_extract(value, '$[0]')"
        values = [value for (value,) in values]
    rows = f"(SELECT key, {column} AS value FROM {table})"
    pairs = f"SELECT a.value < b.value, a.value = b.value FROM {rows} a, {rows} b"
    observed = database.execute(f"{pairs} ORDER BY a.key, b.key")

    for (left, right), (is_less, is_equal) in zip(product(values, values), observed, strict=True):
        if is_missing(left) or is_missing(right):
            assert (is_less, is_equal) == (None, None), (hint, left, right)
        elif not (is_equal and may_tie(left, right, hint)):
            assert (is_less, is_equal) == (left < right, left == right), (hint, left, right)

    keys = database.execute(f"SELECT key FROM {rows} WHERE value NOT NULL ORDER BY value")
    ordered = [values[key] for (key,) in keys]
    for left, right in pairwise(ordered):
        assert left <= right or may_tie(left, right, hint), (hint, left, right)


@pytest.mark.parametrize("seed", range(2))
def test_each_type_sorts_and_compares_as_in_python(data, tmp_path, seed):
    values = samples(Random(seed))
    tables = {f"t{number}": hint for number, hint in enumerate(values)}
    code = program(HEAD + "".join(f"\n    {name}: list[{hint}]" for name, hint in tables.items()))
    code.VALUES.update({name: values[hint] for name, hint in tables.items()})
    with connect(code.Shop, data) as shop, shop.serve():
        shop.execute(code.Shop.fill)

    for command, *flags in ["export"], ["mirror", "--once"]:
        cli(command, file := tmp_path / f"{command}.sqlite", "--target", data, *flags)

        with closing(sqlite3.connect(file)) as database:
            for name, hint in tables.items():
                assert_same_order(database, name, hint, values[hint])

"""The shortcuts for rows and tuple keys agree with the general rules."""

import dataclasses
import random
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from enum import IntEnum, StrEnum
from itertools import product
from typing import Any, Literal, NamedTuple

import attrs
import pydantic
import pytest

from dengine_sm._base.codec import decode_prefix, encode
from dengine_sm.application._containers import indexes
from dengine_sm.application._containers.layout import Column
from dengine_sm.application._containers.tracked import Tracked
from dengine_sm.application._types import records
from dengine_sm.application._types.sort_keys import plain_tuple_key, sort_key
from dengine_sm.application._types.values import type_of

pytestmark = pytest.mark.free_threaded


class Level(IntEnum):
    LOW = 1
    HIGH = 2


class Color(StrEnum):
    RED = "a"


class Seat(NamedTuple):
    row: int
    name: str


class SwappedSeat(NamedTuple):
    name: str
    row: int


NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)
VALUES = {
    int: [0, 1, True, 1 << 70, 5000],
    float: [1, 1.0, 0.0, -0.0, float("nan")],
    str: ["", "text", "é"],
    Decimal: [Decimal("1.0"), Decimal("1.00")],
    Level: [*Level],
    Literal["on", "off", 7]: ["on", "off", 7],
    int | str | None: [None, 1, "1", 5000],
    datetime | None: [None, NOON, NOON.astimezone(timezone(timedelta(hours=1)))],
    tuple[int, str]: [(1, "a"), (True, "a"), (2, "a")],
}


def class_of(kind, hints):
    if kind == "model":
        return pydantic.create_model("Row", **{name: (hint, ...) for name, hint in hints.items()})
    if kind == "attrs":
        return attrs.define(type("Row", (), {"__annotations__": hints}))
    return dataclasses.make_dataclass("Row", hints.items())


@pytest.mark.parametrize("kind", ["dataclass", "attrs", "model"])
def test_a_flat_row_has_changed_exactly_if_its_encoding_has(kind):
    rng, outcomes = random.Random(kind), set()
    for _ in range(12):
        hints = {f"a{3 - at}": rng.choice([*VALUES]) for at in range(4)}
        cls = class_of(kind, hints)
        type_ = type_of(cls, {})
        column = Column(type_.codec(type_.shape()))
        column.contents = type_.contents
        column.earlier[1] = column.codec.decode
        for _ in range(25):
            build = getattr(cls, "model_construct", cls)
            row = column.pack(build(**{name: rng.choice(VALUES[hints[name]]) for name in hints}))
            # As another schema may have stored it: with another stamp, or order of the fields.
            fields = [*decode_prefix(row[1:]).items()]
            stored = bytes([rng.randrange(2)]) + encode(dict(rng.sample(fields, len(fields))))
            tracked = Tracked(column.unpack(stored), stored, column, print)

            for name in rng.sample([*hints], rng.randrange(3)):
                setattr(tracked.value, name, rng.choice(VALUES[hints[name]]))

            expected = column.pack(tracked.value) != row
            assert expected == tracked.has_changed()
            outcomes.add((expected, type_.contents.differ(tracked.value, tracked.contents)))
    assert outcomes == {(False, False), (True, False), (True, True)}


def outcome(function, given):
    try:
        return function(given)
    except TypeError as exc:
        return str(exc)


PARTS = [0, 1, -1, 10, 1 << 120, True, 1.0, "", "a", "\0é", None, Level.LOW, Color.RED, (1, 2)]


@pytest.mark.parametrize(
    ("stored", "own"),
    [
        *((hint, hint) for hint in (tuple[int, str], tuple[int, ...], tuple[Level, Color], Seat)),
        (SwappedSeat, Seat),
    ],
)
def test_a_tuple_has_the_sort_keys_of_the_general_rule(stored, own, monkeypatch):
    key, value = type_of(own, {}), type_of(class_of("dataclass", {"a": int, "b": str}), {})
    orders = indexes.orders_of(indexes.Declared.of([], [("a", "b")]), key, value)
    by_key = orders[""].between([type_of(stored, {}).graph({}), key.graph({})], {}, {})
    pairs = [*product(PARTS, repeat=2)]

    def sort_keys():
        keys = [outcome(by_key.key, one) for one in [*pairs, (), (1,), [1, 2], Seat(1, "a")]]
        return keys, [outcome(orders["a,b"].keys_of, {"a": a, "b": b}) for a, b in pairs]

    observed = sort_keys()
    monkeypatch.setattr(indexes, "_PLAIN", frozenset())

    assert sort_keys() == observed


def test_the_sort_key_of_a_tuple_has_those_of_its_items():
    for pair in product(PARTS, repeat=2):
        expected = b"\x50" + sort_key(pair[0]) + sort_key(pair[1]) + b"\0"
        assert expected == sort_key(pair) == sort_key(Seat(*pair))


def test_a_record_is_decoded_without_its_own_setattr():
    @dataclasses.dataclass
    class Guarded:
        count: int

        def __setattr__(self, name, value):
            raise AssertionError(name)

    type_ = type_of(Guarded, {})

    assert type_.codec(type_.shape()).decode({"count": 1}).count == 1


def test_the_validators_of_a_record_and_of_those_in_it_run_for_each_value():
    @attrs.define
    class Part:
        _count: int = attrs.field(validator=attrs.validators.gt(0))
        inner: Any = None

    bad = Part(1)
    object.__setattr__(bad, "_count", 0)

    records.validate(Part(1, [Part(2)]))
    for value in bad, Part(1, bad), Part(1, [bad]):
        with pytest.raises(ValueError, match="must be > 0"):
            records.validate(value)


@pytest.mark.parametrize(
    "key", [tuple[int, str], tuple[int, ...], tuple[Level, Color], tuple[int | None, float], Seat]
)
def test_a_repeated_bound_has_the_outcome_of_a_first_one(key):
    value = type_of(class_of("dataclass", {"a": int, "b": str}), {})
    orders = indexes.orders_of(indexes.Declared.of([("a", "b")], []), type_of(key, {}), value)
    bounds = [(), *product(PARTS), *product(PARTS, repeat=2), (1, "a", 1), (1,) * 9, [1, "a"]]

    for order in orders.values():
        expected = [outcome(attrs.evolve(order).bound, one) for one in bounds]
        assert {bytes, str} == {*map(type, expected)}
        assert expected * 2 == [outcome(order.bound, one) for one in bounds * 2]


def test_the_kept_sort_keys_of_integers_are_those_of_the_general_rule():
    parts = [*range(-2, 5000), "", "1", 1 << 120]

    assert [sort_key((1, one)) for one in parts * 2] == [plain_tuple_key((1, x)) for x in parts * 2]

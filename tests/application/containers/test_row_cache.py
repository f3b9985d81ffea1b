"""Queries build flat values from cached contents, and no query can tell."""

import dataclasses
from datetime import UTC, datetime
from functools import cached_property

import attrs
import pydantic
import pytest

from dengine_sm import Machine, Table, command, query
from dengine_sm.application._containers import layout

pytestmark = pytest.mark.free_threaded

NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)


@dataclasses.dataclass
class Plain:
    count: int
    at: datetime | None = None

    @cached_property
    def double(self):
        return 2 * self.count


@attrs.define
class Slotted:
    count: int = attrs.field(converter=lambda count: count + 1)
    at: datetime | None = None


class Model(pydantic.BaseModel):
    count: int
    at: datetime | None = None


@dataclasses.dataclass
class Deriving:
    count: int
    at: datetime | None = None

    def __post_init__(self):
        self.seen = []


def store_of(row):
    """Return a machine with equal rows in each kind of container."""

    class Store(Machine):
        table: Table[int, row]
        by_name: dict[int, row]
        in_order: list[row]

        @command
        def fill(self, size: int) -> None:
            for key in range(size):
                self.table[key], self.by_name[key] = row(count=1), row(count=1)
                self.in_order.append(row(count=1))

        @command
        def stamp(self, field: str) -> None:
            getattr(self, field)[0].at = NOON

        @query
        def look(self, field: str) -> str:
            first, second = getattr(self, field)[0], getattr(self, field)[1]
            assert first is getattr(self, field)[0] is not second
            return repr(
                [first, getattr(first, "__dict__", 0), getattr(first, "model_fields_set", 0)]
            )

        @query
        def meddle(self, field: str) -> None:
            getattr(self, field)[0].at = NOON

        @query
        def double(self) -> tuple[bool, int]:
            return "double" in vars(self.table[0]), self.table[0].double

        @query
        def total(self) -> int:
            return sum(one.count for one in self.table.values())

        @command
        def number(self) -> None:
            for key, one in self.table.items():
                one.count = key

    store = Store()
    store.fill(10)
    return store


@pytest.fixture
def decoded(monkeypatch):
    rows, unpack = [], layout.Column._unpack

    def note(column, row):
        rows.extend([row] * bool(column.type and column.type.is_mutable))
        return unpack(column, row)

    monkeypatch.setattr(layout.Column, "_unpack", note)
    return rows


@pytest.mark.parametrize("field", ["table", "by_name", "in_order"])
@pytest.mark.parametrize("row", [Plain, Slotted, Model, Deriving])
def test_each_query_gets_its_own_value_of_the_present_row(row, field, decoded):
    store = store_of(row)
    first = store.look(field)
    decoded.clear()

    assert first == store.look(field)
    assert bool(decoded) == (row is Deriving)
    with pytest.raises(TypeError, match="a query changed the state"):
        store.meddle(field)
    assert first == store.look(field)
    store.stamp(field)
    assert "2030" in store.look(field)


def test_an_attribute_that_a_query_has_cached_reaches_no_other():
    store = store_of(Plain)

    assert [store.double(), store.double(), store.double()] == [(False, 2)] * 3


@pytest.mark.parametrize(("cache_bytes", "expected"), [(8000, [10, 10, 0, 0]), (2000, [10] * 4)])
def test_rows_are_cached_at_their_second_read_unless_they_are_too_many(
    cache_bytes, expected, decoded, monkeypatch
):
    monkeypatch.setattr(layout, "_CACHE_BYTES", cache_bytes)
    store, counts = store_of(Plain), []
    store.number()

    for _ in range(4):
        decoded.clear()
        assert store.total() == 45
        counts.append(len(decoded))

    assert expected == counts


def test_the_cache_keeps_what_is_used_and_evicts_the_rest(monkeypatch):
    monkeypatch.setattr(layout, "_CACHE_BYTES", 4000)
    decoded = []
    lookup = layout.Cache().cached(decoded.append)  # each value is None

    for number in [*range(1, 100), 1]:
        lookup(b"used")
        lookup(b"%d" % number)

    assert (decoded.count(b"used"), decoded.count(b"1")) == (1, 2)

"""`Table`: its order against Python's, its indexes against a scan, and indexes that come later."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, timedelta, timezone
from decimal import Decimal
from enum import StrEnum

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.applications import application_of, node_of, program, rows_of
from support.effort import EFFORT
from support.nodes import BACKENDS
from support.variants import usually

from dengine_sm import Machine, Page, Rejected, Table, UniqueViolation, command, query, table
from dengine_sm._base.codec import decode
from dengine_sm.application import SchemaError
from dengine_sm.application._containers import btree, layout
from dengine_sm.application._types.sort_keys import sort_key
from dengine_sm.application.values import JSON
from dengine_sm.storage._overlay import Overlay


class Colour(StrEnum):
    RED = "r"
    BLUE = "b"


@dataclass(frozen=True)
class Buyer:
    email: str


@dataclass(frozen=True)
class Order:
    show: int
    seat: int | None = None
    buyer: Buyer | None = None
    colour: Colour = Colour.RED


class Shop(Machine):
    orders: Table[int, Order] = table(
        indexes=["show", "buyer.email", "colour"], unique=[("show", "seat")]
    )
    pairs: Table[tuple[str, int], int]

    @command
    def place(self, orders: dict[int, Order]) -> None:
        self.orders.update(orders)

    @query
    def of_show(self, show: int, limit: int, after: str | None = None) -> Page[int, Order]:
        return self.orders.index("show").find(show, reverse=True).page(limit, after)


NUMBERS = st.integers() | st.floats(allow_nan=False) | st.decimals(allow_nan=False) | st.booleans()
ZONES = st.sampled_from([UTC, timezone(timedelta(hours=-7))])
TEXTS = st.text("\0\1a\xff\ud800\U0001f600", max_size=4)
KINDS = [
    NUMBERS | st.sampled_from([10**30, 10**30 - 1, Decimal("1E+30"), 100, 1e2]),
    *(TEXTS, st.binary(max_size=3), st.dates(), st.times(), st.timedeltas(), st.uuids()),
    st.datetimes(timezones=ZONES),
    st.lists(TEXTS, max_size=3).map(tuple),
    st.tuples(st.integers(-11, 11), st.binary(max_size=2)),
]


@pytest.mark.parametrize("values", KINDS)
@settings(max_examples=25 * EFFORT, derandomize=True)
@given(st.data())
def test_sort_keys_compare_as_their_values(values, data):
    one, other = data.draw(values), data.draw(values)
    first, second = sort_key(one), sort_key(other)

    assert (first < second, first == second) == (one < other, one == other)
    assert first == second or not second.startswith(first)


ORDERS = st.builds(
    Order,
    st.integers(0, 3),
    st.none() | st.integers(0, 9),
    st.none() | st.builds(Buyer, st.text("ab", max_size=2)),
)
KEYS = st.integers(-30, 30)


@pytest.mark.slow
@settings(max_examples=25 * EFFORT, derandomize=True)
@given(st.lists(st.tuples(KEYS, st.none() | ORDERS), min_size=30, max_size=150), KEYS, KEYS)
def test_a_table_agrees_with_a_sorted_dict(changes, start, stop):
    shop, model = Shop(), {}
    empty = {*shop.__scope__.commit()}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(btree, "_PAGE_BYTES", 0)
        for key, order in changes:
            others = {(one.show, one.seat) for at, one in model.items() if at != key}
            if order is None:
                assert shop.orders.pop(key, None) == model.pop(key, None)
            elif order.seat is not None and (order.show, order.seat) in others:
                with pytest.raises(UniqueViolation, match="same show,seat"):
                    shop.orders[key] = order
            else:
                shop.orders[key] = model[key] = order
    rows = sorted(model.items())
    within = [row for row in rows if start <= row[0] < stop]
    by_seat = sorted(
        rows, key=lambda row: (row[1].show, -1 if row[1].seat is None else row[1].seat)
    )

    assert ([*shop.orders.items()], len(shop.orders)) == (rows, len(rows))
    assert [*shop.orders.range(start, stop)] == within
    assert [*shop.orders.range(start, stop, reverse=True)] == within[::-1]
    assert [*shop.orders.index("show", "seat").range(reverse=True)] == by_seat[::-1]
    assert [*shop.orders.index("show", "seat").find(1)] == [r for r in by_seat if r[1].show == 1]
    assert [*shop.orders.index("show", "seat").range((1,), (3,))] == [
        row for row in by_seat if row[1].show in (1, 2)
    ]
    assert [*shop.orders.index("buyer.email").find("a")] == [
        row for row in rows if row[1].buyer == Buyer("a")
    ]
    for reverse in (False, True):
        selection, expected = shop.orders.range(start, stop, reverse=reverse), [*within]
        expected.sort(reverse=reverse)
        assert selection.count() == len(within)
        for offset in range(len(within) + 2):
            assert selection.page(2, offset=offset).items == expected[offset : offset + 2]
    shop.orders.clear()
    kept = {layout.GENERATION, layout.GARBAGE, layout.last_key_row(layout.field_key("orders"))}
    assert {*shop.__scope__.commit()} - empty <= kept


@pytest.mark.parametrize(
    "backend", usually([one for one in BACKENDS if one != "journal"], "file", "sqlite")
)
async def test_pages_follow_each_other_while_rows_change(tmp_path, backend):
    async with node_of(Shop, tmp_path, backend=backend) as node:
        await node.execute(Shop.place, {number: Order(number % 2) for number in range(500)})
        first = await node.query(Shop.of_show, 1, 100)
        await node.execute(Shop.place, {501: Order(1), 301: Order(0)})
    async with node_of(Shop, tmp_path, backend=backend) as node:
        second = await node.query(Shop.of_show, 1, 150, first.cursor)
        of_another = await node.query(Shop.of_show, 0, 1, first.cursor)

    assert [key for key, _ in first.items + second.items] == [*range(499, 0, -2)]
    assert second.cursor is None
    assert of_another.items == [(498, Order(0))]


@pytest.mark.parametrize(("limit", "after"), [(0, None), (1, "é"), (1, "a"), (1, "<b>")])
def test_a_bad_limit_or_cursor_is_rejected(limit, after):
    with pytest.raises(Rejected, match="expected"):
        Shop().of_show(1, limit, after)


@pytest.mark.slow
def test_a_page_reads_few_rows_of_a_large_table(monkeypatch):
    shop, reads, get = Shop(), [], Overlay.get
    shop.place({number: Order(number % 7) for number in range(5000)})
    monkeypatch.setattr(Overlay, "get", lambda rows, key: reads.append(key) or get(rows, key))

    assert len(shop.of_show(3, 20).items) == 20
    assert len(reads) < 35


@pytest.mark.slow
def test_a_count_and_an_offset_read_no_row_that_they_pass(monkeypatch):
    shop, reads, get = Shop(), [], Overlay.get
    shop.place({number: Order(number % 2) for number in range(6000)})
    odd = shop.orders.index("show").find(1)
    cursor = odd.page(10).cursor
    assert [key for key, _ in odd.page(2, cursor, offset=2000).items] == [4021, 4023]
    monkeypatch.setattr(Overlay, "get", lambda rows, key: reads.append(key) or get(rows, key))

    assert (odd.count(), odd.page(1, offset=2999).items) == (3000, [(5999, Order(1))])
    assert len(reads) < 500  # the leaves of the index
    with pytest.raises(Rejected, match="an offset of at least 0"):
        odd.page(1, offset=-1)


def test_lookups_by_enum_value_and_by_the_start_of_a_key():
    shop = Shop()
    shop.place({1: Order(0, colour=Colour.BLUE), 2: Order(0)})
    shop.pairs.update({("a", 2): 0, ("ab", 0): 0, ("a", 1): 0})

    assert [*shop.orders.index("colour").find("b").keys()] == [1]
    assert [*shop.pairs.find("a").keys()] == [("a", 1), ("a", 2)]
    assert ("a", 1.0) in shop.pairs
    assert "a" not in shop.pairs
    assert not shop.pairs.find("b")
    with pytest.raises(LookupError, match=r"the table has 'buyer\.email', 'colour'"):
        shop.orders.index("seat")
    with pytest.raises(ValueError, match="a Table allows 2048"):
        shop.pairs["a" * 3000, 0] = 0


def test_a_row_with_too_long_an_indexed_value_is_refused():
    shop = Shop()

    with pytest.raises(ValueError, match=r"the value for the index 'buyer\.email' takes"):
        shop.orders[1] = Order(0, buyer=Buyer("a" * 3000))

    assert not shop.orders


def test_an_assignment_under_an_equal_key_keeps_the_first_key_as_a_dict_does():
    class Prices(Machine):
        counts: Table[Decimal, int]

    counts = Prices().counts
    counts[Decimal("1.50")] = 1
    counts[Decimal("1.5")] = 2

    assert [(str(price), count) for price, count in counts.items()] == [("1.50", 2)]


def test_replacing_a_row_records_the_trees_that_it_begins_for_unbuilt_indexes():
    orders = Shop().orders
    orders[1] = Order(0)
    names = {*orders._trees()[0]}
    orders._reindex(kept=set())
    assert {*orders._trees()[0]} == {""}

    orders[1] = Order(1)

    assert {*orders._trees()[0]} == names


class Seats(Machine):
    tickets: Table[int, JSON] = table(unique=[("show", "seat")])


@pytest.mark.parametrize(
    ("fields", "advice"),
    [
        (("show", "seat"), "write index('show', 'seat')"),
        (["show"], "write index('show')"),
        (7, 'write index("field").find(value)'),
    ],
)
def test_index_says_how_to_name_its_fields(fields, advice):
    with pytest.raises(TypeError) as raised:
        Seats().tickets.index(fields)

    assert str(raised.value).endswith(advice)


def test_get_on_an_index_says_what_to_write():
    tickets = Seats().tickets
    tickets[1] = {"show": 3, "seat": 7}
    index = tickets.index("show", "seat")

    with pytest.raises(AttributeError, match=r"write index\.find\(value\)\.first\(\)"):
        index.get((3, 7))
    with pytest.raises(AttributeError, match="'Index' object has no attribute 'fetch'"):
        index.fetch((3, 7))

    assert index.find(3, 7).first() == (1, {"show": 3, "seat": 7})
    assert index.find(3, 8).first() is None


def test_a_loop_may_change_the_table():
    shop, seen = Shop(), []
    shop.place({number: Order(0) for number in range(300)})

    for key, _ in shop.orders.index("show").find(0):
        seen.append(key)
        del shop.orders[key + 1]
        shop.orders[key + 1000] = Order(0)

    assert seen == [*range(0, 300, 2)]


@pytest.mark.parametrize(
    ("field", "message"),
    [
        ("t: Table[int, Row] = table(indexes=['nmae'])", "no field 'nmae' to index; expected one"),
        ("t: Table[int, Row] = table(indexes=['rows'])", "an indexed field cannot be list"),
        ("t: Table[int, Row] = table(indexes=[('tags', 'rows')])", "at most one list or set"),
        ("t: Table[Row, int]", "can change|the key cannot be Row"),
        ("t: Table[int, int] = table(indexes=[1])", "expected a field's name"),
        ("t: dict[int, Row] = table()", "expected the type Table"),
        ("t: Table", "expected the type Table"),
        ("t = table()", "expected a type"),
    ],
)
def test_a_table_that_cannot_work_is_refused(field, message):
    with pytest.raises(TypeError, match=message):
        program(
            "from dengine_sm import Table, table",
            "@dataclasses.dataclass(frozen=True)\nclass Row:\n name: str\n tags: list[str]"
            "\n rows: list[list[int]]",
            f"class App(Machine):\n {field}",
        )


PEOPLE = """
    from dengine_sm import Table, table

    @attrs.frozen
    class Person:
        city: str
        code: int

    class App(Machine):
        people: Table[int, Person] = table(%s)

        @command
        def add(self, first: int, count: int) -> None:
            for number in range(first, first + count):
                self.people[number] = Person(f"city {number %% 100}", number)

        @query
        def find(self, index: str, value: str | int) -> list[int]:
            return [*self.people.index(index).find(value).keys()]
"""


async def test_an_index_is_built_from_existing_rows_and_dropped(tmp_path):
    plain, indexed = program(PEOPLE % "").App, program(PEOPLE % "indexes=['city']").App
    async with node_of(plain, tmp_path) as node:
        await node.execute(plain.add, 0, 700)
        count = len(rows_of(node))

    async with node_of(indexed, tmp_path) as node:
        assert await node.query(indexed.find, "city", "city 7") == [*range(7, 700, 100)]

    async with node_of(plain, tmp_path) as node:
        await node.execute(plain.add, 0, 0)
        while application_of(node).state.has_maintenance(converts=True):
            await node.propose(b"")
        assert len(rows_of(node)) == count + 1  # the empty list of garbage
        await node.execute(plain.add, 707, 1)

    async with node_of(indexed, tmp_path) as node:
        assert await node.query(indexed.find, "city", "city 7") == [*range(7, 800, 100)]


async def test_a_unique_index_on_equal_values_is_refused_and_loses_nothing(tmp_path):
    plain = program(PEOPLE % "indexes=['city']").App
    async with node_of(plain, tmp_path) as node:
        await node.execute(plain.add, 0, 700)

    with pytest.raises(SchemaError, match=r"people\[100\] does not fit the index 'city'"):
        await node_of(program(PEOPLE % "unique=['city']").App, tmp_path).start()

    async with node_of(plain, tmp_path) as node:
        assert await node.query(plain.find, "city", "city 7") == [*range(7, 700, 100)]


async def test_a_conversion_rebuilds_the_indexes(tmp_path):
    first = PEOPLE % "indexes=['city']"
    second = program(
        first,
        """
        @attrs.frozen
        class Citizen:
            city: str

        class New(App, version=2):
            people: Table[int, Citizen] = table(indexes=["city"])

            @staticmethod
            def convert_people(old):
                return Citizen(old.city.upper())
        """,
    )
    async with node_of(second.App, tmp_path) as node:
        await node.execute(second.App.add, 0, 700)

    async with node_of(second.New, tmp_path) as node:
        assert await node.query(second.New.find, "city", "CITY 7") == [*range(7, 700, 100)]
        assert await node.query(second.New.find, "city", "city 7") == []
        assert await node.describe_machine() == {"version": 2, "oldest_needed": 2}

    dropped = program("class App(Machine, version=2, dropped=['people']): ...").App
    async with node_of(dropped, tmp_path) as node:
        while application_of(node).state.has_maintenance(converts=True):
            await node.propose(b"")
        assert not [key for key in rows_of(node) if key >= layout.ITEMS]


@pytest.mark.parametrize("size", [1, 30, 300])
def test_appending_gives_the_rows_of_the_encoder_and_leaves_cached_pages_alone(size):
    rows, earlier = {}, []
    entries = [b"", *(bytes([number]) * size for number in range(256))]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(btree, "_PAGE_BYTES", 1000)
        for entry in entries:
            btree.Tree(b"t", rows.get, rows, Exception).add(entry)
            earlier.append({**rows})
    for entry in entries:
        btree.Tree(b"t", rows.get, rows, Exception).remove(entry)

    for count, state in enumerate(earlier, 1):
        assert all(map(decode, state.values()))
        assert entries[:count] == [
            *btree.Tree(b"t", state.get, {}, Exception).walk(b"", b"\xff" * 301)
        ]

"""Selections and their views: as collections, as iterators, as results, and with None."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from dataclasses import dataclass
from datetime import timedelta
from itertools import islice, product
from random import Random
from typing import Any, NamedTuple, NotRequired, TypedDict

import pydantic
import pytest
from support.applications import node_of, replayed
from support.effort import EFFORT

from dengine_sm import CommandFailed, Machine, Rejected, Table, command, query, table
from dengine_sm.application._containers import btree
from dengine_sm.application._model.scope import Scope
from dengine_sm.application._runtime.read_set import Recording


@dataclass
class Order:
    show: int | None
    seat: int | None = None


class Shop(Machine):
    orders: Table[int, Order] = table(indexes=["show", ("show", "seat")])
    pairs: Table[tuple[int | None, int | None], int]
    copied: list[int]


def shop_of(count, cls=Shop):
    shop = cls()
    shop.orders = {key: Order(key % 2, key) for key in range(count)}
    return shop


def in_command(machine, function):
    return machine.__scope__.run(lambda _: function(), (), {}, False)


def loop(rows):
    """Read all rows without asking for their number."""
    return [*iter(rows)]


def odd(shop):
    return shop.orders.index("show").find(1)


def test_a_selection_is_a_dict_by_key_and_a_list_by_slice():
    selection = odd(shop_of(8))
    rows = [(key, Order(1, key)) for key in (1, 3, 5, 7)]

    assert dict(selection) == {**selection} == dict(rows)
    assert (rows[1] in selection, (3, Order(0)) in selection, 2 in selection) == (
        True,
        False,
        False,
    )
    assert (selection[1:3], selection[:-3:-1]) == (rows[1:3], rows[:-3:-1])
    with pytest.raises(KeyError, match=r"for a position, write items\(\)\[0\]"):
        selection[0]


def test_a_tuple_is_found_as_a_key_or_as_a_row():
    shop = Shop()
    shop.pairs = {(1, 2): 3, (2, 2): 4}
    selection = shop.pairs.find(1)

    found = [one in selection for one in [(1, 2), ((1, 2), 3), ((1, 2), 4), (2, 2), ((2, 2), 4)]]

    assert found == [True, True, False, False, False]


@pytest.mark.parametrize("use", [len, list, lambda index: 1 in index, lambda index: index[1]])
def test_an_index_says_how_to_select(use):
    with pytest.raises(TypeError, match=r"write index\.find"):
        use(Shop().orders.index("show"))


def batch_of(keys):
    batch = []
    for key in keys:
        batch.append(key)
        if len(batch) == 3:
            break
    return batch


def batches(keys):
    return [*islice(iter(lambda: list(islice(keys, 3)), []), 9)]


RELEASED = {
    "next": (lambda keys: [next(keys, None), next(keys, None), loop(keys)], False),
    "next and list": (lambda keys: [next(keys, None), list(keys), list(keys)], False),
    "next in a loop": (lambda keys: [(one, next(keys, None)) for one in keys], False),
    "iter": (lambda keys: batches(iter(keys)), False),
    "close": (lambda keys: [keys.close(), *keys], False),
    "batches": (batches, True),
    "zip": (lambda keys: [*zip(keys, keys, strict=False)], True),
    "head and rest": (lambda keys: [list(islice(keys, 3)), list(keys), list(keys)], True),
    "list and next": (lambda keys: [list(keys), next(keys, None)], False),
    "two loops": (lambda keys: [sum(keys), sum(keys)], True),
    "batches by hand": (lambda keys: [*islice(iter(lambda: batch_of(keys), []), 9)], True),
}


@pytest.mark.parametrize("count", [2, 6, 7])
@pytest.mark.parametrize("name", RELEASED)
def test_a_view_continues_after_next_or_iter_and_in_a_replay(name, count):
    use, needs_replay = RELEASED[name]
    selection = shop_of(count).orders.range()
    expected = use(key for key in range(count))

    assert replayed(lambda: use(selection.keys())) == expected
    assert needs_replay or use(selection.keys()) == expected


def test_what_compares_by_its_rows_has_no_hash():
    selection = shop_of(2).orders.range()

    for rows in (selection, selection.keys(), selection.values(), selection.items()):
        with pytest.raises(TypeError, match="unhashable"):
            hash(rows)


def test_a_key_is_in_a_slice_as_in_its_selection():
    first = odd(shop_of(8))[:2]

    assert (3 in first, 5 in first, first[0] in first) == (True, False, True)
    assert [*dict(first)] == [1, 3]


def test_a_query_returns_a_slice():
    class Pages(Machine):
        rows: Table[int, str]

        @query
        def first(self) -> tuple[list[tuple[int, str]], dict[int, str]]:
            return self.rows.range()[:1], self.rows.range()[1:]

    pages = Pages()
    pages.rows |= {1: "a", 2: "b"}

    assert pages.first() == ([(1, "a")], {2: "b"})


def test_each_loop_starts_again_in_a_call_and_outside():
    shop = shop_of(8)

    def use():
        keys, pairs = odd(shop).keys(), odd(shop).keys()
        assert (any(keys), sum(keys), max(keys)) == (True, 16, 7)
        assert [(a, b) for a in pairs for b in pairs] == [*product([1, 3, 5, 7], repeat=2)]
        assert batches(iter(odd(shop).keys())) == [[1, 3, 5], [7]]

    in_command(shop, use)
    use()


def test_a_view_outlives_an_inner_command_that_is_rolled_back():
    class Inner(Machine):
        rows: Table[int, int]

        @command
        def fail(self, views: list[int]):
            self.rows.update(dict.fromkeys(range(1, 500), 0))
            views.append(self.rows.range().keys())
            raise Rejected("no")

        @command
        def go(self) -> list[int]:
            self.rows[0], views = 0, []
            with pytest.raises(Rejected):
                self.fail(views)
            return [one for one in views[0]]  # noqa: C416

    assert Inner().go() == [0]


@pytest.mark.parametrize("first", [len, list, sorted, lambda view: [*view]])
def test_a_view_that_was_measured_starts_each_loop_again_even_in_a_replay(first):
    selection = odd(shop_of(8))

    def pairs():
        keys = selection.keys()
        assert (7 in keys, 1 in keys, keys[-1], bool(keys)) == (True, True, 7, True)
        first(keys)
        return [(a, b) for a in keys for b in keys]

    assert pairs() == replayed(pairs) == [*product([1, 3, 5, 7], repeat=2)]


def test_a_view_has_the_rows_from_when_it_was_made_that_are_left():
    shop = shop_of(8)
    selection = odd(shop)
    keys, items = selection.keys(), selection.items()

    del shop.orders[3]
    shop.orders[9] = Order(1)
    shop.orders[5].show = 0

    assert [*selection.keys()] == [1, 7, 9]
    assert ([*keys], len(keys), keys[1], keys[1:]) == ([1, 5, 7], 3, 5, [5, 7])
    assert [key for key in range(10) if key in keys] == [1, 5, 7]
    assert items[1] == (5, Order(0, 5))


@pytest.mark.parametrize("in_place", [False, True])
def test_a_length_during_a_loop_is_the_present_one(in_place):
    shop = shop_of(8)
    selection, order = odd(shop), shop.orders[1]
    begun = iter(selection)

    setattr(order, "show", 0) if in_place else shop.orders.pop(1)

    assert len(selection) == 3
    assert len([*begun]) == 3 + in_place


def rows_read(shop, use):
    """Return the read set, and how many reads there were."""
    reads, read = [], {}

    class Counting(Recording):
        def get(self, key):
            reads.append(key)
            return super().get(key)

    use(odd(Scope(shop.__scope__.binding, Counting(shop.__scope__.commit(), read)).machine))
    return read, len(reads)


def test_the_new_forms_read_no_more_than_the_old_ones():
    shop = shop_of(600)
    pairs = [
        (list, loop),
        (lambda rows: sorted(rows.keys()), loop),
        (len, lambda rows: rows.count()),
        (lambda rows: rows[200:211], lambda rows: rows.page(10, offset=200)),
    ]

    for new, old in pairs:
        assert rows_read(shop, new) == rows_read(shop, old)
    assert rows_read(shop, lambda rows: (599 in rows, 598 in rows.keys()))[1] == 2  # noqa: SIM118
    assert rows_read(shop, lambda rows: rows.values()[-1])[1] < 8


@dataclass
class Report:
    keys: set[int]
    rows: dict[int, Order]
    values: list[Order] | None


class Model(pydantic.BaseModel):
    keys: list[int]


ROWS = {1: Order(1, 1), 3: Order(1, 3)}


def rest_of(keys):
    next(keys)
    return keys


def looped(keys):
    sum(keys)
    return keys


@pytest.mark.parametrize("mark", [query, command])
@pytest.mark.parametrize(
    ("annotation", "result", "expected"),
    [
        (list[tuple[int, Order]], lambda rows: rows, [*ROWS.items()]),
        (list[tuple[int, Order]], lambda rows: rows.items(), [*ROWS.items()]),
        (dict[int, Order], lambda rows: rows, ROWS),
        (dict[int, Order] | None, lambda rows: rows.items(), ROWS),
        (list[Order], lambda rows: rows.values(), [*ROWS.values()]),
        (set[int], lambda rows: rows.keys(), {1, 3}),
        (tuple[int, ...], lambda rows: rows.keys(), (1, 3)),
        (list[int], lambda rows: rest_of(rows.keys()), [3]),
        (list[int], lambda rows: looped(rows.keys()), [1, 3]),
        (dict[str, list[set[int]]], lambda rows: {"a": [rows.keys()]}, {"a": [{1, 3}]}),
        (Model, lambda rows: Model(keys=rows.keys()), Model(keys=[1, 3])),
        (
            Report,
            lambda rows: Report(rows.keys(), rows, rows.values()),
            Report({1, 3}, ROWS, [*ROWS.values()]),
        ),
    ],
)
def test_a_result_is_a_copy_of_its_annotated_class(mark, annotation, result, expected):
    def get(self):
        return result(odd(self))

    get.__annotations__ = {"return": annotation}
    shop = shop_of(4, type(Machine)("Sample", (Shop,), {"get": mark(get)}))

    observed = shop.get()
    shop.orders[1].seat = 9
    shop.orders.clear()

    assert repr(observed) == repr(expected)


class Taken(Rejected):
    keys: list[int]


class Remote(Shop):
    @command
    def refuse(self) -> None:
        self.orders |= {key: Order(1) for key in range(10, 300)}
        keys = odd(self).keys()
        self.orders |= {key: Order(1) for key in range(300, 600)}
        raise Taken(keys=keys)

    @command
    def fill(self) -> dict[int, Order]:
        self.orders = {key: Order(key % 2, key) for key in range(4)}
        self.call_later(timedelta(0), Remote.keep, odd(self).keys())
        self.orders[5] = Order(1, 5)
        return self.orders.range(1, 2)

    @command
    def keep(self, keys: list[int]) -> None:
        self.copied = keys

    @query
    def kept(self) -> list[int]:
        return self.copied

    @query
    def wrong(self) -> dict[int, int]:
        return self.orders.range().keys()


async def test_a_timer_gets_the_keys_from_when_it_was_scheduled(tmp_path):
    async with node_of(Remote, tmp_path) as node:
        assert await node.execute(Remote.fill) == {1: ROWS[1]}
        async for kept in node.watch(Remote.kept):
            if kept:
                break
        with pytest.raises(CommandFailed, match="expected dict"):
            await node.query(Remote.wrong)

    assert kept == [1, 3]


async def test_a_view_in_a_rejection_is_read_after_the_rollback(tmp_path):
    async with node_of(Remote, tmp_path) as node:
        await node.execute(Remote.fill)
        with pytest.raises(Taken) as caught:
            await node.execute(Remote.refuse)

    assert caught.value.keys == [1, 3, 5]


# None


def condition(columns, start, stop, include_none):
    """Return SQL for a range, whose bounds have no None."""
    start, stop = start or (), stop or ()
    longest = max(len(start), len(stop))
    if not longest:
        return "1" if include_none else f"{columns[0]} IS NOT NULL"
    terms = [
        f"({', '.join(columns[: len(bound)])}) {sign} ({', '.join(map(str, bound))})"
        for bound, sign in ((start, ">="), (stop, "<"))
        if bound
    ]
    shared = start[:1] == stop[:1] and longest == 2
    equal = f" AND {columns[0]} = {start[0]}" if shared else ""
    return f"({' AND '.join(terms)}) IS {'NOT FALSE' if include_none else 'TRUE'}{equal}"


def check_all_uses(selection, expected, keys, random):
    at = random.randrange(len(expected) + 2)
    page = selection.page(at + 1)
    rest = selection.page(99, page.cursor).items if page.cursor else []

    assert [*selection.keys()] == [key for key, _ in page.items + rest] == expected
    assert (selection.count(), bool(selection)) == (len(expected), bool(expected))
    assert [key for key, _ in selection.page(3, offset=at).items] == expected[at : at + 3]
    assert selection.keys()[-at::-2] == expected[-at::-2]
    assert {key for key in keys if key in selection} == {*expected}


@pytest.mark.parametrize("seed", range(EFFORT))
def test_ranges_select_what_sqlite_does(seed, monkeypatch):
    monkeypatch.setattr(btree, "_PAGE_BYTES", 0)
    random, shop, values = Random(seed), Shop(), [None, 1, 2, 3]
    pairs = random.sample([*product(values, values)], 14)
    shop.orders, shop.pairs = dict(enumerate(Order(*one) for one in pairs)), dict.fromkeys(pairs, 0)
    short = [None, (1,), (2,), (4,)]
    bounds = [*short, (1, 2), (2, 1), (2, 3), (3, 2)]
    with closing(sqlite3.connect(":memory:")) as db:
        db.execute("CREATE TABLE orders (show, seat, id)")
        db.executemany(
            "INSERT INTO orders VALUES (?, ?, ?)", [(*p, n) for n, p in enumerate(pairs)]
        )
        for start, stop, include_none in product(bounds, bounds, [None, False, True]):
            options = {"include_none": include_none, "reverse": random.random() < 0.5}
            is_open = start is None and stop is None
            keeps_none = is_open if include_none is None else include_none
            where = condition(["show", "seat"], start, stop, keeps_none)
            both, one = (
                [row[0] for row in db.execute(f"SELECT id FROM orders WHERE {where} ORDER BY {by}")]
                for by in ("show, seat", "show, id")
            )
            step = -1 if options["reverse"] else 1
            by_both = shop.orders.index("show", "seat").range(start, stop, **options)
            check_all_uses(by_both, both[::step], shop.orders, random)
            by_key = shop.pairs.range(start, stop, **options)
            assert [*by_key.keys()] == [pairs[at] for at in both[::step]]
            if start in short and stop in short:
                by_one = shop.orders.index("show").range(
                    start and start[0], stop and stop[0], **options
                )
                check_all_uses(by_one, one[::step], shop.orders, random)


USES = {
    "loop": loop,
    "list": list,
    "sorted keys": lambda rows: sorted(rows.keys()),
    "values": lambda rows: sum(1 for _ in rows.values()),
    "reversed": lambda rows: [*reversed(rows)],
    "count": lambda rows: rows.count(),
    "first": lambda rows: rows.first(),
    "page": lambda rows: rows.page(1),
    "offset": lambda rows: rows.page(1, offset=1),
    "in": lambda rows: 0 in rows,
    "slice": lambda rows: rows[1:],
    "bool": bool,
}


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize(
    ("order", "select"),
    [
        (Order(None), lambda orders: orders.index("show").range(None, 5)),
        (Order(1), lambda orders: orders.index("show", "seat").range((1,), (1, 20))),
    ],
)
def test_a_range_leaves_out_a_row_with_none_except_in_a_replay(order, select, use):
    shop, without = shop_of(4), shop_of(4)
    shop.orders[0] = order
    del without.orders[0]
    expected = USES[use](select(without.orders))

    assert USES[use](select(shop.orders)) == expected
    assert in_command(shop, lambda: USES[use](select(shop.orders))) == expected
    assert replayed(lambda: select(shop.orders).first()) == (0, order)


def test_a_range_keeps_a_none_that_no_bound_is_compared_with():
    shop = shop_of(4)
    shop.orders.update({4: Order(None), 5: Order(1)})
    one, both = shop.orders.index("show"), shop.orders.index("show", "seat")
    selections = one.range(), one.range(1), one.find(None), both.range((1,), (2,)), both.find(1)

    assert [len([*rows]) for rows in selections] == [6, 3, 1, 3, 3]
    assert one.range(None, 5, reverse=True).first()[0] == 5


class Keys(TypedDict):
    n: NotRequired[int]


class Place(NamedTuple):
    n: int | None


@dataclass
class Plain:
    n: int


@dataclass
class Outer:
    inner: Plain | None


@pytest.mark.parametrize(
    ("annotation", "index", "value", "stop"),
    [
        (Outer, "inner.n", Outer(None), 5),
        (Plain | None, "n", None, 5),
        (Keys, "n", {}, 5),
        (Any, "n", {}, 5),
        (dict[str, int], "n", {}, 5),
        (dict[str, Place], "n", {"n": Place(None)}, (5,)),
    ],
)
def test_a_missing_field_counts_as_none(annotation, index, value, stop):
    body = {"__annotations__": {"rows": Table[int, annotation]}, "rows": table(indexes=[index])}
    rows = type(Machine)("Sample", (Machine,), body)().rows
    rows[1] = value

    assert not rows.index(index).range(None, stop, include_none=False)
    assert not rows.index(index).range(None, stop)
    assert rows.index(index).range(None, stop, include_none=True)

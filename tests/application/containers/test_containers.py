"""Fields against Python's own containers: behaviour, equal keys, and cost in rows."""

from __future__ import annotations

import copy
import dataclasses
import decimal
import operator
import pickle
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from enum import IntEnum, StrEnum
from types import new_class
from typing import Any, Literal

import attrs
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.applications import MINUTE, Inventory, OutOfStock, at_the_end_of_the_stack
from support.effort import EFFORT

from dengine_sm import Machine, command
from dengine_sm.application._containers.containers import collect
from dengine_sm.application._containers.layout import ITEMS
from dengine_sm.application._model.scope import OwnRows, Scope
from dengine_sm.storage._overlay import Overlay

Step = Callable[[Any, int, int, list[int]], Any]
"""Gets a container, two numbers and some more."""


def holder(annotation: Any) -> Any:
    """Return a machine with one field, `held`."""
    body = {"__annotations__": {"held": annotation}, "__module__": __name__}
    return new_class("Holder", (Machine,), {}, lambda names: names.update(body))()


def as_command(machine: Any, function: Callable[[], Any]) -> Any:
    return machine.__scope__.run(lambda _: function(), (), {}, False)


def item_rows(machine: Any) -> int:
    return sum(key.startswith(ITEMS) for key in machine.__scope__.commit())


COMPARISONS = [operator.eq, operator.ne, operator.lt, operator.le, operator.gt, operator.ge]
DICT: dict[str, Step] = {
    "set": lambda d, a, b, more: operator.setitem(d, a, b),
    "update": lambda d, a, b, more: d.update(dict.fromkeys(more, b)),
    "|=": lambda d, a, b, more: operator.ior(d, [(n, n) for n in more]) is d,
    "del": lambda d, a, b, more: operator.delitem(d, a),
    "pop": lambda d, a, b, more: d.pop(a),
    "pop many": lambda d, a, b, more: [d.pop(n, None) for n in more],
    "popitem": lambda d, a, b, more: d.popitem(),
    "pop first": lambda d, a, b, more: d.pop(next(iter(d))),
    "setdefault": lambda d, a, b, more: d.setdefault(a, b),
    "clear": lambda d, a, b, more: d.clear(),
    "get": lambda d, a, b, more: (d.get(a), d.get(b, 7), a in d, "a" in d, d[a]),
    "unhashable": lambda d, a, b, more: d.get(more),
    "reversed": lambda d, a, b, more: [
        [*reversed(one)] for one in (d, d.keys(), d.values(), d.items())
    ],
    "views": lambda d, a, b, more: (
        d.keys() & more,
        d.keys() - more,
        (a, b) in d.items(),
        b in d.values(),
        len(d.values()),
    ),
    "copies": lambda d, a, b, more: repr(
        (d.copy(), d | {a: b}, {a: b} | d, d.fromkeys(more), copy.copy(d), copy.deepcopy(d))
    ),
    "pickle": lambda d, a, b, more: repr(pickle.loads(pickle.dumps(d))),
    "==": lambda d, a, b, more: (d == dict(d), d == {a: b}, d != {a: b}, d == more, repr(d)),
}
SET: dict[str, Step] = {
    **{
        name: lambda s, a, b, more, name=name: getattr(s, name)(a)
        for name in ("add", "discard", "remove", "__contains__")
    },
    **{
        name: lambda s, a, b, more, name=name: getattr(s, name)(iter(more))
        for name in (
            *("symmetric_difference", "symmetric_difference_update"),
            *("issubset", "issuperset", "isdisjoint"),
        )
    },
    **{
        name: lambda s, a, b, more, name=name: getattr(s, name)(*[{*more}, range(b, 9)][: a % 3])
        for name in (
            *("update", "difference_update", "intersection_update"),
            *("union", "difference", "intersection"),
        )
    },
    **{
        one.__name__: lambda s, a, b, more, one=one: (one(s, {*more}), one({*more}, s))
        for one in (operator.or_, operator.and_, operator.sub, operator.xor, *COMPARISONS)
    },
    **{
        one.__name__: lambda s, a, b, more, one=one: one(s, {*more} if a else s) is s
        for one in (operator.ior, operator.iand, operator.isub, operator.ixor)
    },
    "pop": lambda s, a, b, more: s.add(s.pop()),
    "clear": lambda s, a, b, more: s.clear(),
    "copies": lambda s, a, b, more: (s.copy(), copy.copy(s), pickle.loads(pickle.dumps(s))),
}
LIST: dict[str, Step] = {
    **{
        name: lambda s, a, b, more, name=name: getattr(s, name)(a)
        for name in ("append", "pop", "remove", "index", "count", "__contains__", "__getitem__")
    },
    **{
        one.__name__: lambda s, a, b, more, one=one: (one(s, more), one(more, s))
        for one in (operator.add, *COMPARISONS)
    },
    "extend": lambda s, a, b, more: s.extend(more if a else s),
    "+=": lambda s, a, b, more: operator.iadd(s, iter(more)) is s,
    "*=": lambda s, a, b, more: operator.imul(s, a % 3) is s,
    "*": lambda s, a, b, more: (s * a, b * s),
    "insert": lambda s, a, b, more: s.insert(a, b),
    "set": lambda s, a, b, more: operator.setitem(s, a, b),
    "del": lambda s, a, b, more: operator.delitem(s, a),
    "pop last": lambda s, a, b, more: s.pop(),
    "index from": lambda s, a, b, more: s.index(a, b, len(more)),
    "slice": lambda s, a, b, more: (s[a:b], s[:a], s[a::-1], s[a:b:2], s[::b]),
    "set slice": lambda s, a, b, more: operator.setitem(s, slice(a, b), more),
    "set own slice": lambda s, a, b, more: operator.setitem(s, slice(a, b), s),
    "set steps": lambda s, a, b, more: operator.setitem(s, slice(a, None, b), more),
    "del slice": lambda s, a, b, more: operator.delitem(s, slice(a, b)),
    "del steps": lambda s, a, b, more: operator.delitem(s, slice(a, None, b)),
    "reverse": lambda s, a, b, more: s.reverse(),
    "sort": lambda s, a, b, more: s.sort(key=abs if a > 0 else None, reverse=b > 0),
    "clear": lambda s, a, b, more: s.clear(),
    "copies": lambda s, a, b, more: repr((s, s.copy(), [*reversed(s)], copy.deepcopy(s))),
}
KINDS = {dict: (dict[int, int], DICT), set: (set[int], SET), list: (list[int], LIST)}


def outcome(step: Step, *arguments: Any) -> Any:
    try:
        return step(*arguments)
    except (LookupError, ValueError, TypeError, StopIteration) as exc:
        return type(exc)


def content(container: Any, kind: type) -> Any:
    items = [*container.items()] if kind is dict else [*container]
    return len(container), sorted(items) if kind is set else items


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@settings(max_examples=50 * EFFORT, deadline=None, derandomize=True)
@given(rng=st.randoms(use_true_random=True))
def test_a_field_behaves_as_pythons_own_through_nested_rollbacks(kind: type, rng: Any) -> None:
    annotation, steps = KINDS[kind]
    machine = holder(annotation)
    growing = "extend" if kind is list else "update"

    def run(real: Any, depth: int) -> Any:
        for _ in range(rng.randrange(40 >> 2 * depth)):
            if depth < 2 and rng.random() < 0.2:
                real = nested(real, depth + 1)
            else:
                name = growing if rng.random() < 0.2 else rng.choice([*steps])
                more = [rng.randint(-6, 6) for _ in range(rng.randrange(6))]
                numbers = rng.randint(-6, 6), rng.randint(-6, 6), more
                expected = outcome(steps[name], real, *numbers)
                assert expected == outcome(steps[name], machine.held, *numbers), (name, numbers)
            assert content(real, kind) == content(machine.held, kind)
        return real

    def nested(real: Any, depth: int) -> Any:
        kept = [real]

        def body() -> None:
            changed = run(real.copy(), depth)
            if rng.random() < 0.5:
                raise ZeroDivisionError
            kept.append(changed)

        with suppress(ZeroDivisionError):
            as_command(machine, body)
        return kept[-1]

    run(kind(), 0)
    machine.held.clear()

    assert item_rows(machine) == 0


def test_fields_change_by_operators_and_a_result_is_a_copy() -> None:
    class Sample(Machine):
        names: list[str]
        tags: set[str]
        counts: dict[str, int]

        @command
        def change(self, name: str) -> dict[str, list[list[str]]]:
            self.names += [name]
            self.tags |= {name, "b"}
            self.counts |= {name: 1}
            return {"all": [self.names]}

    machine = Sample()
    first = machine.change("a")
    machine.change("b")

    assert first == {"all": [["a"]]}
    assert (machine.names, machine.tags, machine.counts) == ([*"ab"], {*"ab"}, {"a": 1, "b": 1})


def test_a_set_keeps_the_order_of_insertion() -> None:
    held = holder(set[int]).held

    held.update([3, 1, 2, 3])
    held.symmetric_difference_update([9, 1, 0])

    assert (repr(held), held.pop()) == ("{3, 2, 9, 0}", 3)


def test_what_a_test_prepares_survives_a_refused_command() -> None:
    machine = Inventory()
    machine.stock["chair"] = 5

    with pytest.raises(OutOfStock):
        machine.reserve("o1", "chair", 9, MINUTE)

    assert machine.stock == {"chair": 5}


@pytest.mark.parametrize("most", [1, 2, 3, 100])
def test_collecting_in_steps_leaves_only_live_rows(most: int) -> None:
    machine = holder(dict[int, int])
    machine.held.update(dict.fromkeys(range(20), 0))
    for key in (0, 3, 5, 6, 7, 11, 12, 19):
        del machine.held[key]
    machine.held.clear()
    machine.held[1] = 1

    while collect(machine.__scope__.rows, most):
        pass

    assert (machine.held, item_rows(machine)) == ({1: 1}, 2)


@pytest.mark.parametrize("kind", [dict, list])
def test_clearing_at_the_end_of_the_stack_happens_wholly_or_not(kind: type) -> None:
    def clear_at(depth: int) -> None:
        return clear_at(depth - 1) if depth else machine.held.clear()

    def clear_as_deep_as_possible() -> None:
        for depth in range(sys.getrecursionlimit(), 0, -1):
            with suppress(RecursionError):
                clear_at(depth)
                return

    machine = holder(KINDS[kind][0])
    KINDS[kind][1]["extend" if kind is list else "update"](machine.held, 1, 1, [1, 2, 3])

    with at_the_end_of_the_stack():
        as_command(machine, clear_as_deep_as_possible)

    assert (len(machine.held), item_rows(machine)) == (0, 0)


# Loops that change their container


@pytest.mark.parametrize("order", [iter, reversed])
@pytest.mark.parametrize("name", ["set", "pop many", "popitem", "pop first", "clear"])
def test_a_loop_sees_the_keys_that_it_began_with_and_that_are_left(name: str, order: Any) -> None:
    machine = holder(dict[int, int])
    machine.held.update(dict.fromkeys(range(8), 0))
    del machine.held[2], machine.held[3]
    model = dict(machine.held)
    left = (key for key in [*order(model)] if key in model)

    for key, expected in zip(order(machine.held), left, strict=True):
        assert key == expected
        as_command(machine, lambda k=key: DICT[name](machine.held, k + 8, 0, [k - 1, k + 1]))
        DICT[name](model, key + 8, 0, [key - 1, key + 1])


def test_a_loop_over_items_sees_present_values() -> None:
    held = holder(dict[int, int]).held
    held.update({0: 1, 1: 0, 2: 0})

    for key, value in held.items():
        held[key + 1] = 2 * value

    assert held == {0: 1, 1: 2, 2: 4, 3: 8}


# Equal keys


class Colour(StrEnum):
    RED = "red"
    BLUE = "blue"


class Level(IntEnum):
    LOW = 1


@attrs.frozen
class Name:
    text: str = attrs.field(eq=str.lower)
    note: str = attrs.field(default="", eq=False)


@attrs.frozen
class Tags:
    tags: tuple[float, ...] = attrs.field(eq=frozenset)


@dataclasses.dataclass(frozen=True)
class Amount:
    value: Decimal
    note: str = dataclasses.field(default="", compare=False)


@dataclasses.dataclass(frozen=True)
class Mail:
    address: str

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Mail) and self.address.lower() == other.address.lower()

    def __hash__(self) -> int:
        return hash(self.address.lower())


NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)
EAST = timezone(timedelta(hours=2))
LONG = "k" * 5000
NUMBERS = [1, True, 1.0, 0, -0.0, False, 0.5, 2**70, 2.0**70, 2**70 + 1, float("inf"), -1]
DECIMALS = [*map(Decimal, ["1.50", "1.5", "15E-1", "1.51", "0", "-0.00", "1E+30", 10**30, "Inf"])]


@pytest.mark.parametrize(
    ("annotation", "keys", "others"),
    [
        (float, NUMBERS, [Decimal(1), Decimal("0.50"), Level.LOW, "1", None, (1,)]),
        (Decimal, DECIMALS, [1.5, 0, 1.51, 10**30, float("inf")]),
        (float | Decimal | str | None, [*NUMBERS, *DECIMALS, "1", None], [b"1"]),
        (datetime, [NOON, NOON.astimezone(EAST), NOON.replace(tzinfo=EAST)], [datetime.min]),
        (Colour, [Colour.RED, Colour.BLUE], ["red", "RED"]),
        (Level, [Level.LOW], [1, 1.0, 2]),
        (Colour | None, [Colour.RED, None], ["red", "RED"]),
        (Literal["a", 1, Colour.RED], ["a", 1, Colour.RED], [True, "red", "b"]),
        (str, ["red", "é", "e\u0301", "", LONG, LONG + "a", LONG], [Colour.RED, b"red", "\ud800"]),
        (str | bytes, ["a", b"a", "é", "é".encode(), "", b""], [None]),
        (tuple[float, ...], [(1, 2), (1.0, 2), (1,), (), (2, 1)], [1, (1, "2")]),
        (Name, [Name("Ann", "a"), Name("ANN", "b"), Name("Bob")], ["ann"]),
        (Tags, [Tags((0, 8)), Tags((8, 0.0)), Tags((8,))], [Tags(())]),
        (Amount | Name, [*map(Amount, DECIMALS), Amount(Decimal(0), "b"), Name("a")], [0]),
        (Mail, [Mail("A@b"), Mail("a@B"), Mail("c@b")], [Mail("C@B"), Mail("d")]),
        (tuple[Mail, int], [(Mail("A"), 1), (Mail("a"), True), (Mail("a"), 2)], [1]),
    ],
    ids=lambda value: "" if type(value) is list else str(value),
)
def test_keys_are_equal_when_python_finds_them_equal(
    annotation: Any, keys: list[Any], others: list[Any]
) -> None:
    real, held = {}, holder(dict[annotation, int]).held

    for number, key in enumerate(keys):
        real[key] = held[key] = number

    assert repr(real) == repr(held)
    assert [*map(real.get, keys + others)] == [*map(held.get, keys + others)]
    assert [real.pop(key, None) for key in keys[::-1]] == [held.pop(k, None) for k in keys[::-1]]


def test_the_decimal_context_changes_neither_keys_nor_values() -> None:
    held = holder(dict[Decimal, Decimal]).held
    numbers = [Decimal("1.23456789"), Decimal("1.23456788"), Decimal("123456789E+30")]

    with decimal.localcontext(prec=2, capitals=0, traps=[decimal.Inexact, decimal.FloatOperation]):
        held.update(zip(numbers, numbers, strict=True))
        assert held.get(0.1) is None

    assert repr([held[key] for key in numbers]) == repr([*held]) == repr(numbers)


# Cost


class Counting(OwnRows):
    reads = 0

    def get(self, key: bytes) -> bytes | None:  # type: ignore[override]  # as `Rows`
        self.reads += 1
        return super().get(key)

    def scan(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        raise AssertionError("a container needs no scan")


def cost(kind: type, size: int, work: Callable[[Any], Any]) -> tuple[int, int]:
    """Return the rows read and written, in a container that has lost most of its items."""
    machine = holder(KINDS[kind][0])
    held = machine.held
    KINDS[kind][1]["extend" if kind is list else "update"](held, 1, 1, [*range(5 * size)])
    if kind is list:
        del held[:size], held[-size:]
    else:
        for key in [*range(size), *range(size + 1, 3 * size), *range(4 * size, 5 * size)]:
            held.pop(key) if kind is dict else held.remove(key)
    stored = Counting(machine.__scope__.commit())
    rows = Overlay(stored)
    work(Scope(machine.__scope__.binding, rows).machine.held)
    return stored.reads, len(rows.changes)


CONSTANT: dict[str, tuple[type, Callable[[Any], Any]]] = {
    **{f"{kind.__name__} len": (kind, len) for kind in KINDS},
    **{f"{kind.__name__} clear": (kind, lambda held: held.clear()) for kind in KINDS},
    **{f"{kind.__name__} first": (kind, lambda held: next(iter(held))) for kind in KINDS},
    "dict across a gap": (dict, lambda d: [*zip(range(3), d.values(), strict=False)]),
    "dict last": (dict, lambda d: next(reversed(d.items()))),
    "dict popitem": (dict, lambda d: d.popitem()),
    "dict set": (dict, lambda d: (d.setdefault(-1, 0), -2 in d, -3 in d.keys())),  # noqa: SIM118
    "dict as a queue": (dict, lambda d: (d.pop(next(iter(d))), d.update({-1: 0}), next(iter(d)))),
    "dict ==": (dict, lambda d: d == {}),
    "set pop": (set, lambda s: s.pop()),
    "set with a small one": (set, lambda s: (s & {1}, s.intersection({1}), s >= {1}, s == {1})),
    "set in place": (set, lambda s: (operator.isub(s, {1}), operator.ior(s, {-1}))),
    "list last": (list, lambda s: (s[-1], next(reversed(s)), s[-2:])),
    "list append": (list, lambda s: (s.append(1), s.extend([1, 2]))),
    "list pop": (list, lambda s: s.pop()),
    "list as a queue": (list, lambda s: (s.append(s.pop(0)), s.insert(0, 1))),
    "list set": (list, lambda s: operator.setitem(s, len(s) // 2, 1)),
}


@pytest.mark.parametrize("name", CONSTANT)
def test_the_rows_read_and_written_do_not_grow_with_the_container(name: str) -> None:
    kind, work = CONSTANT[name]

    small, large = cost(kind, 10, work), cost(kind, 100, work)

    assert small == large
    assert max(large) <= 20

"""A change to a stored value in place is saved, or raises."""

from __future__ import annotations

from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from types import FunctionType
from typing import TypedDict

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import BaseModel
from support.applications import node_of, program
from support.effort import EFFORT
from support.site import small_site

from dengine_sm import Machine, Rejected, Table, UniqueViolation, command, query, table
from dengine_sm.application._model.scope import Scope
from dengine_sm.storage._overlay import Overlay

pytestmark = pytest.mark.free_threaded


class Person(BaseModel):
    email: str = ""
    tags: list[str] = []


class Box(Machine):
    owner: Person = Person()
    lists: dict[str, list[int]]
    queue: list[list[int]]
    people: Table[int, Person] = table(unique=["email"])

    @command
    def do(self, name: str) -> None:
        ACTIONS[name](self)

    @query
    def look(self, name: str) -> None:
        ACTIONS[name](self)

    @query
    def all(self) -> tuple[Person, dict[str, list[int]], list[list[int]], dict[int, Person]]:
        return self.owner, dict(self.lists), [*self.queue], dict(self.people)


def fill(box):
    box.lists.setdefault("a", []).append(1)
    box.queue.append(first := [1])
    first.append(2)
    box.people[1] = person = Person()
    person.email = "one"
    box.people[2] = Person(email="two")
    box.owner.tags.append("x")


def change(box):
    for numbers in [*box.lists.values(), *box.queue]:
        numbers.append(3)
    box.people.index("email").find("one").first()[1].tags.append("y")
    box.people[1].email = "new"


def change_and_fail(box):
    change(box)
    raise Rejected


def catch(box):
    box.lists["a"].append(2)
    with suppress(Rejected):
        box.do("change_and_fail")


def use_what_was_rolled_back(box):
    numbers = box.lists["a"]
    with suppress(Rejected):
        box.do("change_and_fail")
    numbers.append(4)


def look_and_change(box):
    box.lists["a"].append(2)
    box.look("change")


def swap(box):
    one, two = box.people[1], box.people[2]
    one.email, two.email = two.email, one.email
    assert [*box.people.index("email").find("one").keys()] == [2]


def delete_and_change(box):
    held = box.lists.pop("a"), box.queue.pop(), box.people.pop(1).tags
    for one in held:
        one.append("no longer stored")


def clear_and_change(box):
    held = box.lists["a"], box.queue[0], box.people[1].tags
    for container, one in zip((box.lists, box.queue, box.people), held, strict=True):
        container.clear()
        one.append("no longer stored")


ACTIONS = {name: one for name, one in globals().items() if isinstance(one, FunctionType)}
ACTIONS["collide"] = lambda box: setattr(box.people[1], "email", "two")
ACTIONS["wrong_type"] = lambda box: box.lists["a"].append("text")
TWO = {2: Person(email="two")}
FILLED = Person(tags=["x"]), {"a": [1]}, [[1, 2]], {1: Person(email="one")} | TWO


async def test_changes_in_place_are_committed(tmp_path):
    async with node_of(Box, tmp_path) as node:
        await node.execute(Box.do, "fill")
        (await node.query(Box.all))[1]["a"].append("the caller's own copy")
        assert await node.query(Box.all) == FILLED
        await node.execute(Box.do, "change")

    async with node_of(Box, tmp_path) as node:
        people = {1: Person(email="new", tags=["y"])} | TWO
        assert await node.query(Box.all) == (FILLED[0], {"a": [1, 3]}, [[1, 2, 3]], people)
    assert Box.owner == Person()


@pytest.fixture
def box():
    box = Box()
    box.do("fill")
    return box


@pytest.mark.parametrize(
    ("call", "action", "error", "message"),
    [
        ("do", "change_and_fail", Rejected, None),
        ("do", "collide", UniqueViolation, "same email"),
        ("do", "wrong_type", TypeError, "expected int"),
        ("do", "look_and_change", TypeError, "a query changed the state"),
        ("look", "change", TypeError, "a query changed the state"),
    ],
)
def test_a_change_that_cannot_be_saved_raises(box, call, action, error, message):
    with pytest.raises(error, match=message):
        getattr(box, call)(action)

    assert box.all() == FILLED


def test_an_inner_command_that_fails_takes_back_only_its_own_changes(box):
    box.do("catch")

    assert box.all() == (FILLED[0], {"a": [1, 2]}, *FILLED[2:])


def test_a_name_from_before_a_failed_call_sees_the_rollback_and_stays_in_the_state(box):
    box.do("use_what_was_rolled_back")

    assert box.all() == (FILLED[0], {"a": [1, 4]}, *FILLED[2:])


def test_a_rollback_restores_the_arguments_that_are_state_and_no_others():
    machine = program("""
        class App(Machine):
            lists: dict[int, list[int]]

            @command
            def outer(self) -> tuple[list[int], list[str]]:
                self.lists[0], errors = [], []
                try:
                    self.inner(self.lists[0], errors)
                except Rejected:
                    return self.lists[0], errors

            @command
            def inner(self, stored: list[int], errors: list[str]) -> None:
                stored.append(1)
                self.lists[0].pop()
                errors.append("no")
                raise Rejected
    """).App()

    assert machine.outer() == ([], ["no"])


@pytest.mark.parametrize("kind", ["@dataclasses.dataclass", "@attrs.define"])
def test_an_inner_query_may_fill_a_cached_property(kind):
    machine = program(f"""
        from functools import cached_property

        {kind}
        class Order:
            items: list[int]

            @cached_property
            def total(self):
                return sum(self.items)

        class App(Machine):
            orders: dict[int, Order]

            @command
            def pay(self) -> int:
                self.orders[0], self.orders[1] = Order([1]), Order([2])
                return self.total(self.orders[1])

            @query
            def total(self, order: Order) -> int:
                return self.orders[0].total + order.total
    """).App()

    assert machine.pay() == 3


def test_a_unique_index_holds_for_the_end_of_a_command(box):
    box.do("swap")

    assert [one.email for one in box.people.values()] == ["two", "one"]


@pytest.mark.parametrize(("action", "left"), [("delete_and_change", TWO), ("clear_and_change", {})])
def test_a_removed_value_does_not_come_back(box, action, left):
    box.do(action)

    assert box.all() == (FILLED[0], {}, [], left)


def test_a_deep_copy_of_a_field_is_no_part_of_the_state(box):
    deepcopy(box.lists)["a"].clear()
    deepcopy(box.queue)[0].clear()
    deepcopy(box.people)[1].tags.append("a copy")

    assert box.all() == FILLED


def test_a_test_may_change_values_outside_of_commands(box):
    box.lists["a"].append(2)

    assert deepcopy(box).lists == box.all()[1] == {"a": [1, 2]}


AT = st.integers(-4, 4)
SLICES = st.builds(slice, st.none() | AT, st.none() | AT, st.sampled_from([None, 2, -1]))
STEPS = st.one_of(
    st.tuples(st.just("insert"), AT, st.builds(list)),
    st.tuples(st.just("append"), st.builds(list)),
    st.tuples(st.sampled_from(["pop", "__getitem__"]), AT),
    st.tuples(st.just("__setitem__"), AT, st.builds(list)),
    st.tuples(st.just("__setitem__"), SLICES, st.lists(st.builds(list), max_size=3)),
    st.tuples(st.just("__delitem__"), SLICES),
    st.tuples(st.sampled_from(["reverse", "sort"])),
)


@settings(max_examples=30 * EFFORT, derandomize=True)
@given(st.lists(STEPS, max_size=8))
def test_items_that_a_command_holds_follow_their_list(steps):
    def play(queue):
        held = [*queue]
        for name, *args in deepcopy(steps):
            with suppress(IndexError, ValueError):
                getattr(queue, name)(*args)
            held += [*queue]
        for number, one in enumerate(held):
            one.append(number)

    box, model = Box(), [[number] for number in range(5)]
    box.queue.extend(deepcopy(model))
    box.__scope__.run(lambda box: play(box.queue), (), {}, False)
    play(model)

    assert box.queue == model


async def test_a_query_may_read_a_value_of_an_earlier_schema(tmp_path):
    source = """
        @dataclasses.dataclass
        class Note:
            text: str
            %s

        class App(Machine):
            notes: dict[int, Note]

            @command
            def add(self) -> None:
                self.notes[0] = Note("a")

            @query
            def first(self) -> Note:
                return self.notes[0]
    """
    old, new = program(source % ""), program(source % "stars: int = 3")
    async with node_of(old.App, tmp_path) as node:
        await node.execute(old.App.add)

    async with node_of(new.App, tmp_path) as node:
        assert await node.query(new.App.first) == new.Note("a", 3)


class Reading(BaseModel):
    level: float = 1
    unit: str = "m"


class Noted(BaseModel, extra="allow"):
    _seen: int = 0


@dataclass
class Gauge:
    level: float = 1


@dataclass(frozen=True)
class Sealed:
    level: float = 1


class Levels(TypedDict, total=False):
    low: float
    high: float


class Flat(Machine):
    """Most of its values are not encoded to notice a change."""

    model: Table[int, Reading]
    noted: Table[int, Noted]
    record: dict[int, Gauge]
    typed: dict[int, Levels]
    numbers: list[list[float]]
    members: dict[int, set[float]]
    pairs: dict[int, dict[float, float]]
    sealed: dict[int, list[Sealed]]


FLAT_CHANGES = [
    ("model", Reading.model_construct(level=1), lambda one: setattr(one, "level", True)),
    ("model", Reading.model_construct(level=1), lambda one: setattr(one, "level", 1.0)),
    ("model", Reading(level=0.0), lambda one: vars(one).update(level=-0.0)),
    ("model", Reading(), lambda one: setattr(one, "level", one.level)),
    ("model", Reading.model_construct(level=1), lambda one: one.model_fields_set.clear()),
    ("noted", Noted(), lambda one: setattr(one, "_seen", 1)),
    ("noted", Noted(), lambda one: setattr(one, "more", 1)),
    ("record", Gauge(), lambda one: setattr(one, "level", True)),
    ("typed", {"low": 1}, lambda one: one.update(high=one.pop("low"))),
    ("numbers", [1], lambda one: one.append(one.pop() + 0.0)),
    ("numbers", [1], lambda one: one.append(1)),
    ("members", {1}, lambda one: one.add(bool(one.pop()))),
    ("pairs", {1: 1}, lambda one: one.update({1.0: one.pop(1)})),
    ("sealed", [Sealed()], lambda one: object.__setattr__(one[0], "level", 2)),
]


@pytest.mark.parametrize("is_assigned", [False, True])
@pytest.mark.parametrize(("name", "value", "change"), FLAT_CHANGES)
def test_a_change_that_equality_overlooks_is_saved(name, value, change, is_assigned):
    def holding(value):
        machine = Flat()
        machine.numbers.append([])
        getattr(machine, name)[0] = value
        return machine

    observed, changed = holding(deepcopy(value)), deepcopy(value)
    if not is_assigned:
        observed.__scope__.commit()
    change(getattr(observed, name)[0])
    change(changed)

    expected = holding(changed).__scope__.commit()
    assert expected == observed.__scope__.commit() != holding(value).__scope__.commit()


@pytest.mark.parametrize(
    ("name", "change", "message"),
    [
        ("model", lambda one: delattr(one, "unit"), "lacks the field 'unit'"),
        ("model", lambda one: vars(one).update(other=vars(one).pop("unit")), "lacks the field"),
        ("record", lambda one: setattr(one, "other", 1), "has no field 'other'"),
    ],
)
def test_a_deleted_or_unknown_attribute_fails_the_command(name, change, message):
    machine = Flat()
    machine.model[0], machine.record[0] = Reading(), Gauge()

    with pytest.raises(TypeError, match=message):
        machine.__scope__.run(lambda _: change(getattr(machine, name)[0]), (), {}, False)


def test_a_scope_knows_whether_the_time_was_read(box):
    scope = box.__scope__
    scope.set_times(1500, 0)
    box.all()
    assert not scope.has_read_time

    assert (box.now.timestamp(), Box.now.timestamp()) == (1.5, 0)
    assert scope.has_read_time


class Watched(Overlay):
    """Notes what is read."""

    def __init__(self, rows):
        super().__init__(rows)
        self.seen = []

    def get(self, key):
        self.seen.append(row := super().get(key))
        return row

    def get_from(self, key, start):
        self.seen.append(rest := super().get_from(key, start))
        return rest


def test_a_lookup_reads_nothing_that_an_insert_of_another_key_changes(box):
    def rows_read():
        rows = Watched(box.__scope__.commit())
        machine = Scope(box.__scope__.binding, rows).machine
        assert (machine.lists["a"], machine.people[2]) == ([1], TWO[2])
        return rows.seen

    before = rows_read()
    box.lists["b"], box.people[3] = [], Person(email="three")

    assert before == rows_read() != []


def test_a_query_keeps_only_the_flat_values_that_it_holds_or_has_changed():
    machine = small_site(
        ("visited: list[Address] = dataclasses.field(default_factory=list)", ""),
        ("home: Address | None = None", ""),
        more="import weakref",
    )()
    machine.do("for key in range(300): self.users[key] = User('')")
    alive = "sum(bool(one()) for one in [*map(weakref.ref, self.users.values())])"
    held = "(first := self.users[0], sum(one.age for one in self.users.values()))"

    assert int(machine.show(alive)) < 100
    assert machine.show(f"{held}[0] is self.users[0]") == "True"
    for change in (f"setattr({held}[0], 'age', 1)", f"setattr(self.users[1], 'age', 1), {held}"):
        with pytest.raises(TypeError, match="a query changed the state"):
            machine.show(change)

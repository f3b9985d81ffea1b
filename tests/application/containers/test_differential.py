"""Random commands give what plain Python objects give, which roll back by `deepcopy`."""

from __future__ import annotations

import weakref
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from decimal import Decimal
from enum import IntEnum
from random import Random
from typing import Any

import pytest
from support.applications import node_of
from support.effort import EFFORT
from support.nodes import BACKENDS
from support.site import run, small_site, version_2
from support.variants import usually

from dengine_sm import Machine, Rejected, Table, command, query, table

pytestmark = pytest.mark.free_threaded

SEEDS = EFFORT


class Level(IntEnum):
    HIGH = 2
    LOW = 1


Key = Level | int | float | Decimal | str
NUMBERS = [0, 1, 1.0, True, Level.LOW, Decimal(1), 2, Level.HIGH, Decimal("2.0"), 2.5, 3]


@dataclass
class Row:
    code: Level | int | None = None
    tags: list[int] = field(default_factory=list)


class Checked(Machine):
    rows: Table[Level | int | float | Decimal, Row] = table(unique=["code"], indexes=["tags"])
    named: dict[Key, Row]
    queue: list[Row]
    members: set[Key]
    single: Row = Row()

    @command
    def play(self, seed: int) -> list[str]:
        return play(self, seed, 0, [])

    @command
    def inner(self, seed: int, depth: int, alias: Row) -> list[str]:
        return play(self, seed, depth, [alias])

    @query
    def look(self, alias: Row, changes: bool) -> None:
        if changes:
            alias.tags.append(0)

    @query
    def all(self) -> str:
        return shown(self)

    def tagged(self, tag):
        return [*self.rows.index("tags").find(tag).keys()]


class Plain:
    def __init__(self):
        self.rows, self.named, self.queue, self.members, self.single = {}, {}, [], set(), Row()

    def play(self, seed):
        return self.inner(seed, 0)

    def inner(self, seed, depth, *aliases):
        """A rollback restores the rows in place, so that other names for them see it."""
        containers = {name: one for name, one in vars(self).items() if name != "single"}
        before = {name: one.copy() for name, one in containers.items()}
        rows = [(one, deepcopy(one)) for one in stored(self)]
        try:
            seen = play(self, seed, depth, [*aliases])
            codes = [one.code for one in self.rows.values() if one.code is not None]
            if not depth and len({*codes}) < len(codes):
                raise Rejected
        except Rejected:
            vars(self).update(before)
            for one, copy in rows:
                one.code, one.tags[:] = copy.code, copy.tags
            raise
        return seen

    def look(self, alias, changes):
        if changes:
            raise TypeError

    def tagged(self, tag):
        return sorted(key for key, row in self.rows.items() if tag in row.tags)


def stored(state):
    return [state.single, *state.queue, *state.named.values(), *map(state.rows.get, keys(state))]


def keys(state):
    return sorted(state.rows)


def shown(state):
    members = sorted(map(repr, state.members))
    return repr([stored(state), keys(state), [*state.named], members, state.tagged(1)])


def play(state, seed, depth, aliases):
    """Take random steps; return what they saw."""
    random, seen = Random(seed), []
    for _ in range(random.randrange(1, 9)):
        number, key, tag = (
            random.choice(NUMBERS),
            random.choice([*NUMBERS, "1"]),
            random.randrange(3),
        )
        alias = random.choice(aliases or [state.single])
        match random.randrange(14):
            case 0:
                state.rows[number] = Row(tags=[tag])
            case 1:
                state.named[key] = Row(tags=[tag])
            case 2:
                state.queue.insert(tag, Row())
            case 3:
                (state.members.add if tag else state.members.discard)(key)
            case 4:
                state.rows.pop(number, None) if tag else state.named.pop(key, None)
                del state.queue[:tag]
            case 5 | 6:
                aliases.append(random.choice(stored(state)))
            case 7:
                alias.tags.append(tag) if tag else alias.tags.clear()
            case 8:
                alias.code = random.choice([None, 1, Level.LOW, 2, Level.HIGH, 3])
            case 9:
                seen.append(repr([state.tagged(tag), key in state.named, key in state.members]))
            case 10 | 11 if depth < 3:
                with suppress(Rejected):
                    seen += state.inner(
                        random.getrandbits(32), depth + 1, random.choice(stored(state))
                    )
                seen.append(repr(aliases))
            case 12:
                try:
                    state.look(random.choice(stored(state)), bool(tag))
                except TypeError:
                    seen.append("a query may not")
            case 13 if tag:
                raise Rejected
    return [*seen, shown(state)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.parametrize(
    "backend", usually([one for one in BACKENDS if one != "journal"], "file", "sqlite")
)
async def test_commands_give_what_plain_objects_give(tmp_path, backend, seed):
    random, plain = Random(f"{backend} {seed}"), Plain()
    for _restart in range(3):
        async with node_of(Checked, tmp_path, backend=backend) as node:
            for number in (random.getrandbits(32) for _ in range(30)):
                try:
                    expected = plain.play(number)
                except Rejected:
                    with pytest.raises(Rejected):
                        await node.execute(Checked.play, number)
                else:
                    assert await node.execute(Checked.play, number) == expected
                assert await node.query(Checked.all) == shown(plain)


@dataclass
class Seat:
    table: int = 0


@dataclass
class Guest:
    number: int
    group: int = 0
    seat: Seat = field(default_factory=Seat)
    tags: list[int] = field(default_factory=list)
    wishes: set[int] = field(default_factory=set)
    notes: dict[str, Any] = field(default_factory=lambda: {"diet": {"kind": 0}})


ENTRIES = {
    ("group",): lambda one: [one.group],
    ("seat.table", "group"): lambda one: [one.seat.table],
    ("tags",): lambda one: {*one.tags},
    ("wishes",): lambda one: one.wishes,
    ("notes.diet.kind",): lambda one: [one.notes["diet"]["kind"]],
    ("number",): lambda one: [one.number],
}
HANDLES = [
    (lambda one: one, lambda held, to: setattr(held, "group", to)),
    (lambda one: one, lambda held, to: setattr(held, "seat", Seat(to))),
    (lambda one: one, lambda held, _: setattr(held, "number", -held.number)),
    (lambda one: one.seat, lambda held, to: setattr(held, "table", to)),
    (lambda one: one.tags, lambda held, to: held.append(to) if to else held.clear()),
    (lambda one: one.wishes, lambda held, to: held.symmetric_difference_update({to})),
    (lambda one: one.notes["diet"], lambda held, to: held.update(kind=to)),
    (vars, lambda held, to: held.update(group=to)),
    (weakref.ref, lambda held, to: setattr(held(), "group", to)),
]
"""What a command may keep of a row, and how it changes an indexed field through that."""


class Dinner(Machine):
    guests: Table[int, Guest] = table(indexes=[*ENTRIES][:-1], unique=["number"])

    @command
    def invite(self, count: int) -> None:
        for number in range(1, count + 1):
            self.guests[number] = Guest(number)

    @command
    def shuffle(self, seed: int) -> None:
        random, plain = Random(seed), deepcopy(self.guests)
        kinds = {key: random.choice(HANDLES) for key in plain}
        held = {key: hold(self.guests[key]) for key, (hold, _) in kinds.items()}
        for _ in range(150):
            for key in random.sample([*plain], 3):
                (hold, change), to = kinds[key], random.randrange(4)
                change(held[key], to)
                change(hold(plain[key]), to)
            if not random.randrange(4):
                with suppress(Rejected):
                    self.change_and_fail(random.choice([*plain]))
            fields, low = random.choice([*ENTRIES]), random.randrange(4)
            expected = [key for key, one in plain.items() if low in ENTRIES[fields](one)]
            index = self.guests.index(*fields)
            match random.randrange(4):
                case 0:
                    assert sorted(index.find(low).keys()) == expected
                case 1:
                    assert index.find(low).count() == len(expected)
                case 2:
                    assert self.count(fields, low) == len(expected)
                case 3:
                    page = index.find(low).page(2, offset=max(len(expected) - 1, 0))
                    assert len(page.items) == bool(expected)
            negated = [key for key, one in plain.items() if one.number < 0]
            assert [*self.guests.index("number").range(None, 0, reverse=True).keys()] == negated
        assert dict(self.guests) == plain

    @command
    def change_and_fail(self, key: int) -> None:
        self.guests[key].group = 9
        self.guests[key].tags.append(1)
        assert self.guests.index("group").find(9).first()[0] == key
        raise Rejected

    @query
    def count(self, fields: tuple[str, ...], value: int) -> int:
        return self.guests.index(*fields).find(value).count()

    @command
    def seat_all(self, holds_rows: bool) -> int:
        at = 1
        for guest in [*self.guests.values()] if holds_rows else self.guests.values():
            at += self.guests.index("seat.table", "group").find(at).count() == 10
            guest.seat.table = at
        return at


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEEDS))
async def test_lookups_see_changes_in_hundreds_of_held_rows(tmp_path, seed):
    in_memory = Dinner()
    in_memory.invite(300)
    in_memory.shuffle(seed)
    async with node_of(Dinner, tmp_path) as node:
        await node.execute(Dinner.invite, 300)
        await node.execute(Dinner.shuffle, -1 - seed)


@pytest.mark.slow
@pytest.mark.parametrize("holds_rows", [False, True])
def test_only_a_command_that_holds_many_rows_gets_a_warning(caplog, holds_rows):
    dinner = Dinner()
    dinner.invite(700)

    assert dinner.seat_all(holds_rows) == 70
    warnings = [one.partition(":")[0] for one in caplog.messages]
    assert warnings == ["Dinner.seat_all takes quadratic time"] * holds_rows


def test_a_lookup_sees_a_row_again_once_it_is_valid():
    dinner = Dinner()
    dinner.invite(1)
    with pytest.raises(LookupError):
        dinner.count(("no such index",), 0)
    guest, found = dinner.guests[1], dinner.guests.index("group").find(5)

    guest.group, guest.tags = 5, None
    with pytest.raises(TypeError, match="a changed row has an invalid value"):
        found.first()
    guest.tags = []
    assert found


@pytest.mark.slow
async def test_an_inherited_index_sees_changes_in_a_renamed_field(tmp_path):
    indexed = "table()", "table(indexes=['age'])"
    await run(small_site(indexed), tmp_path, "for n in range(50): self.users[n] = User('ann')")
    await run(small_site(indexed, more=version_2()), tmp_path, "pass")
    renamed = "age: int = 0", "years: Annotated[int, StoredAs('age')] = 0"
    alone = small_site(("(Machine)", "(Machine, version=2)"), (" = table()", ""), renamed)
    count = "self.users.index('age').find(1).count()"

    loop = f"for n, one in enumerate([*self.users.values()], 1): one.years = 1; assert {count} == n"
    assert await run(alone, tmp_path, loop, count) == "50"

"""Random commands give what plain Python objects give, which roll back by `deepcopy`."""

from __future__ import annotations

from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from decimal import Decimal
from enum import IntEnum
from random import Random

import pytest
from support.applications import node_of
from support.effort import EFFORT
from support.nodes import BACKENDS

from dengine_sm import Machine, Rejected, Table, command, query, table

SEEDS = 2 * EFFORT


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
@pytest.mark.parametrize("backend", [one for one in BACKENDS if one != "journal"])
async def test_commands_give_what_plain_objects_give(tmp_path, backend, seed):
    random, plain = Random(f"{backend} {seed}"), Plain()
    for _restart in range(3):
        async with node_of(Checked, tmp_path, backend=backend) as node:
            for number in (random.getrandbits(32) for _ in range(50)):
                try:
                    expected = plain.play(number)
                except Rejected:
                    with pytest.raises(Rejected):
                        await node.execute(Checked.play, number)
                else:
                    assert await node.execute(Checked.play, number) == expected
                assert await node.query(Checked.all) == shown(plain)

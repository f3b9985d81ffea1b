"""Random commands whose rows share parts give what plain Python objects give.

The plain objects are copied row by row after each command, because each row stores its own copy.
"""

from contextlib import suppress
from copy import copy, deepcopy
from dataclasses import dataclass, field
from http import HTTPStatus
from random import Random

import pytest
from support.applications import node_of
from support.effort import EFFORT

from dengine_sm import Machine, Rejected, Table, command, query, table

CODES = [0, 200, HTTPStatus.OK, HTTPStatus.NOT_FOUND]


@dataclass(eq=False)
class Note:
    code: int = 0


@dataclass
class Row:
    note: Note = field(default_factory=Note)
    tags: list[int] = field(default_factory=list)


class Sharing(Machine):
    rows: Table[int, Row] = table(indexes=["tags", "note.code"])
    histories: dict[int, list[Note]]
    grid: list[list[int]]
    single: Row = Row()

    @command
    def play(self, seed: int) -> list[str]:
        return play(self, seed)

    @command
    def change_and_fail(self, note: Note, tags: list[int]) -> None:
        note.code = 7
        tags.append(7)
        self.single.tags = tags
        self.histories.setdefault(0, []).append(note)
        raise Rejected

    @query
    def all(self) -> str:
        return shown(self)

    def found(self, code):
        return [[*self.rows.index(name).find(code).keys()] for name in ("tags", "note.code")]


class Plain:
    def __init__(self):
        self.rows, self.histories, self.grid, self.single = {}, {}, [], Row()

    def play(self, seed):
        seen = play(self, seed)
        self.rows = {key: deepcopy(row) for key, row in self.rows.items()}
        self.histories = {key: [*map(copy, notes)] for key, notes in self.histories.items()}
        self.grid = [*map(copy, self.grid)]
        self.single = deepcopy(self.single)
        return seen

    def change_and_fail(self, note, tags):
        raise Rejected

    def found(self, code):
        rows = [(int(key), self.rows[key]) for key in sorted(self.rows)]
        return [
            [key for key, row in rows if code in row.tags],
            [key for key, row in rows if row.note.code == code],
        ]


def shown(state):
    def codes(row):
        return int(row.note.code), [*map(int, row.tags)]

    rows = [(int(key), codes(state.rows[key])) for key in sorted(state.rows)]
    histories = [
        (int(key), [int(note.code) for note in notes]) for key, notes in state.histories.items()
    ]
    grid = [[*map(int, tags)] for tags in state.grid]
    return repr([rows, histories, grid, codes(state.single), state.found(200)])


def play(state, seed):
    """Take random steps with the parts that the command holds; return what they saw."""
    random = Random(seed)
    notes, lists, seen = [], [], []
    for _ in range(random.randrange(1, 16)):
        key, code = random.choice(CODES), random.choice(CODES)
        row = state.rows.get(key, state.single)
        note = random.choice([*notes, row.note, Note()])
        tags = random.choice([*lists, row.tags, []])
        match random.randrange(13):
            case 0:
                state.rows[code] = Row(note, tags)
            case 1:
                state.rows[code] = copy(row)
            case 2:
                row.note = note
                row.tags = tags
            case 3:
                for account in key, code:
                    state.histories.setdefault(account, []).append(note)
            case 4:
                state.grid[:1] = [tags] * random.randrange(3)
            case 5:
                notes += [note, *state.histories.get(key, [])[-1:]]
                lists += [tags, *state.grid[-1:]]
            case 6 | 7:
                note.code = code
            case 8 | 9:
                tags.append(code) if code else tags.clear()
            case 10:
                seen.append(repr(state.found(code)))
            case 11:
                state.rows.pop(key, None)
                state.histories.pop(code, None)
            case 12 if tags is row.tags and note is row.note:
                with suppress(Rejected):
                    state.change_and_fail(note, tags)

    # Reading all rows would make the command track them, so only some commands do that.
    return [*seen, shown(state)] if seed % 3 == 0 else seen


@pytest.mark.parametrize("seed", range(EFFORT))
def test_an_instance_gives_what_plain_objects_give(seed):
    random, plain, machine = Random(seed), Plain(), Sharing()

    for number in (random.getrandbits(32) for _ in range(150)):
        assert machine.play(number) == plain.play(number)
        assert machine.all() == shown(plain)


@pytest.mark.parametrize("seed", range(EFFORT))
def test_direct_changes_of_an_instance_give_what_plain_objects_give(seed):
    random, plain, machine = Random(f"direct {seed}"), Plain(), Sharing()
    # A call from outside would end the direct changes, whereas a nested one is a part of them.
    vars(machine)["change_and_fail"] = plain.change_and_fail

    for number in (random.getrandbits(32) for _ in range(100)):
        assert play(machine, number) == plain.play(number)
        assert machine.all() == shown(plain)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(EFFORT))
async def test_a_node_gives_what_plain_objects_give(tmp_path, seed):
    random, plain = Random(f"node {seed}"), Plain()

    for _restart in range(2):
        async with node_of(Sharing, tmp_path) as node:
            for number in (random.getrandbits(32) for _ in range(50)):
                assert await node.execute(Sharing.play, number) == plain.play(number)
                assert await node.query(Sharing.all) == shown(plain)

"""New entries of trees: they wait until the tree is read or the command ends, and are merged."""

from __future__ import annotations

import random
from contextlib import suppress
from contextvars import copy_context
from copy import deepcopy
from dataclasses import dataclass
from hashlib import sha256
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.effort import EFFORT

from dengine_sm import Machine, Rejected, Table, UniqueViolation, command, query, table
from dengine_sm._base.codec import encode
from dengine_sm.application._containers import btree, layout
from dengine_sm.application._containers.btree import Tree
from dengine_sm.application._types.sort_keys import sort_key

pytestmark = pytest.mark.one_python

Model = dict[int, tuple[int, int | None]]


@dataclass
class Row:
    group: int
    code: int | None


def contents(rows):
    return {key: (row.group, row.code) for key, row in rows.items()}


def check(rows, model):
    assert [*rows] == sorted(model)
    assert [*rows.index("group").range().keys()] == sorted(model, key=lambda k: (model[k][0], k))
    assert rows.index("code").range().count() == len(rows) == len(model)
    assert contents(rows) == model


class Mixed(Machine):
    rows: Table[int, Row] = table(indexes=["group"], unique=["code"])

    @query
    def agrees_with(self, model: Model) -> None:
        check(self.rows, model)

    @command
    def play(self, seed: int, depth: int, model: Model) -> Model:
        """Make random changes, to the table and to a copy of its model."""
        rng, model = random.Random(seed), {**model}
        for _ in range(rng.randrange(40)):
            key, group, step = rng.randrange(150), rng.randrange(5), rng.randrange(100)
            code = rng.choice([None, None, rng.randrange(60)])
            if step < 65:
                if code is not None and any(v[1] == code for k, v in model.items() if k != key):
                    with pytest.raises(UniqueViolation):
                        self.rows[key] = Row(group, code)
                else:
                    self.rows[key], model[key] = Row(group, code), (group, code)
            elif step < 75 and key in model:
                del self.rows[key], model[key]
            elif step < 85 and key in model:
                self.rows[key].group, model[key] = group, (group, model[key][1])
            elif 85 <= step < 90 and depth:
                with suppress(Rejected):
                    model = self.play(rng.randrange(1 << 30), depth - 1, model)
            elif step == 90:
                check(self.rows, model)
            elif step == 91:
                self.agrees_with(model)
            elif step == 92:
                assert [*deepcopy(self).rows] == sorted(model)
            elif step == 93:
                assert self.rows.next_key() > max(model, default=0)
            elif step == 94 and key < 20:
                self.rows.clear()
                model.clear()
        if rng.random() < 0.3:
            raise Rejected
        return model


@pytest.mark.parametrize("seed", range(4))
def test_a_command_sees_its_own_entries_and_a_rollback_drops_them(seed):
    machine, model = Mixed(), {}
    for number in range(12):
        with suppress(Rejected):
            model = machine.play(seed * 100 + number, 2, model)
        check(machine.rows, model)


@pytest.mark.parametrize("page_bytes", [0, 200, 768])
def test_batches_of_any_size_give_a_sorted_set(page_bytes, monkeypatch):
    monkeypatch.setattr(btree, "_PAGE_BYTES", page_bytes)
    rng, rows, expected = random.Random(page_bytes), {}, set()
    tree = Tree(b"t", rows.get, rows, Exception)
    for size in [0, 700, *rng.choices([1, 2, 5, 200], k=25)]:
        start = rng.choice([b"", b"\xfe" * (len(expected) // 100)])
        new = [start + rng.randbytes(rng.choice([1, 3, 20, 900])) for _ in range(size)]
        tree.add(*new)
        expected.update(new)
        for entry in rng.sample(sorted(expected), len(expected) // 50):
            tree.remove(entry)
            expected.remove(entry)
        assert [*tree.walk(b"", b"\xff" * 999)] == sorted(expected)
    assert all([*tree.walk(one, one + b"\0")] == [one] for one in expected)


@pytest.mark.parametrize(
    "keys", [range(1000), range(1000, 0, -1), [*range(28), *range(2000, 1028, -1)]]
)
def test_keys_in_order_write_few_bytes_and_leave_few_pages(keys):
    rows, written = {}, 0
    for key in keys:
        changes = {}
        Tree(b"t", rows.get, changes, Exception).add(sort_key(key))
        rows.update(changes)
        written += sum(map(len, changes.values()))
    assert written / 1000 < 250
    assert len(rows) < 100


class Journal(Machine):
    lines: Table[int, str]

    @command
    def write(self, keys: list[int | None]) -> list[int]:
        """Set some keys, delete the negative ones, and generate one for each None."""
        generated = []
        for key in keys:
            if key is None:
                generated.append(self.lines.add(""))
            elif key < 0:
                del self.lines[-key]
            else:
                self.lines[key] = ""
        return generated


def test_a_generated_key_is_above_the_stored_and_the_deferred_ones():
    journal = Journal()

    assert journal.write([None, 2, None, 50, 7, None, None, 90]) == [1, 3, 51, 52]
    assert journal.write([8, None, 200, -200, None, 300, None]) == [91, 201, 301]


def test_generated_keys_leave_the_entries_deferred(monkeypatch):
    batches, add = [], Tree.add
    monkeypatch.setattr(Tree, "add", lambda tree, *new: (batches.append(len(new)), add(tree, *new)))

    assert Journal().write([None] * 100) == [*range(1, 101)]
    assert batches == [100]


@dataclass(frozen=True)
class Tagged:
    name: str
    tags: frozenset[int]


class Catalog(Machine):
    items: Table[int, Tagged] = table(indexes=["tags"], unique=["name"])

    @command
    def put(self, keys: list[int]) -> None:
        for key in keys:
            if key < 0:
                self.items.pop(-key, None)
            else:
                tags = frozenset([key % 7, key % 11])
                self.items[key] = Tagged(f"item {key}" * (key % 9 + 1), tags)


@pytest.mark.newest_python
@pytest.mark.slow
def test_a_replay_of_calls_gives_the_pages_of_release_0_3_0():
    catalog, context = Catalog(), copy_context()
    context.run(btree.GROWS_AS_RELEASED.set, True)

    context.run(catalog.put, [(number * 7919) % 3001 - 500 for number in range(2500)])

    rows = catalog.__scope__.commit().items()
    pages = sorted(row for row in rows if row[0][:1] + row[0][2:3] == layout.ITEMS + b"o")
    assert sha256(repr(pages).encode()).hexdigest()[:16] == "c7d79204753e98e3"


@pytest.mark.newest_python
@settings(max_examples=30 * EFFORT, derandomize=True)
@given(st.lists(st.sampled_from([0, 1, 23, 24, 255, 256, 4096, 65_536]), max_size=30))
def test_joined_strings_equal_their_encoding(sizes):
    strings = [*map(bytes, sizes)]

    assert layout.encode_strings(strings) == encode(strings)


@settings(max_examples=30 * EFFORT, derandomize=True)
@given(st.sets(st.lists(st.sampled_from([0, 1, 128]), max_size=4).map(bytes), min_size=2))
def test_a_bound_is_the_shortest_start_above_the_entry_before(entries):
    for below, entry in pairwise(sorted(entries)):
        starts = (entry[:size] for size in range(len(entry) + 1))
        assert btree._bound(below, entry) == next(one for one in starts if one > below)

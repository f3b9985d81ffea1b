"""The work that a node leaves out between evaluating a command and answering it."""

import asyncio

import pytest
from support.applications import node_of

from dengine_sm import Machine, command
from dengine_sm.application._runtime import effects, executor

pytestmark = pytest.mark.free_threaded

events = []


class Counter(Machine):
    count: int = 0

    @command
    def add(self) -> int:
        self.count += 1
        events.append(f"ran {self.count}")
        return self.count


@pytest.mark.parametrize("node", ["", "a node"])
def test_the_fields_of_an_effect_are_those_of_its_entry(node):
    effect = effects.Effect(b"base", b"id", {b"set": b"row", b"deleted": None}, b"notes")
    [entry] = effect.entries(node)

    assert effect.fields(node) == effects.read_entry(entry)


async def test_a_node_does_not_decode_its_own_effect(tmp_path, monkeypatch):
    async with node_of(Counter, tmp_path) as node:
        monkeypatch.delattr(effects, "read_entry")

        assert [await node.execute(Counter.add) for _ in range(2)] == [1, 2]


async def test_a_batch_is_answered_before_the_next_one_runs(tmp_path, monkeypatch):
    async def add():
        events.append(f"answered {await node.execute(Counter.add)}")

    async with node_of(Counter, tmp_path) as node:
        monkeypatch.setattr(executor, "_BATCH_ROWS", 0)
        events.clear()
        await asyncio.gather(add(), add())

    assert events == ["ran 1", "answered 1", "ran 2", "answered 2"]


def test_the_fields_of_an_effect_keep_the_rows_that_were_encoded():
    # A container that a command has leaked still writes into the rows of its evaluation.
    effect = effects.Effect(b"base", b"id", rows := {b"key": b"logged"}, b"notes")
    [entry], fields = effect.entries(""), effect.fields("")

    rows[b"key"] = b"not logged"

    assert fields == effects.read_entry(entry)

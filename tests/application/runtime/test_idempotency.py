"""Idempotency keys that callers choose."""

from __future__ import annotations

import asyncio
from datetime import timedelta

import pytest
from support.applications import Inventory, OutOfStock, builder, node_of, program, rows_of

from dengine_sm import CommandFailed, IdempotencyKeyReused, Machine, ManualClock, command


async def test_a_key_runs_its_command_once_also_after_a_restart(tmp_path):
    async with node_of(Inventory, tmp_path) as node:
        calls = [node.once("a").execute(Inventory.add, "chair", 2) for _ in range(5)]
        assert await asyncio.gather(*calls) == [2] * 5
        assert await node.once("b").execute(Inventory.add, "chair", 2) == 4

    async with node_of(Inventory, tmp_path) as node:
        assert await node.once("a").execute(Inventory.add, quantity=2, item="chair") == 2
        with pytest.raises(IdempotencyKeyReused, match="'a' was used for"):
            await node.once("a").execute(Inventory.add, "chair", 3)
        assert await node.query(Inventory.free, "chair") == 4


async def test_a_rejection_is_repeated(tmp_path):
    reserve = Inventory.reserve, "order", "chair", 2, timedelta(minutes=1)
    async with node_of(Inventory, tmp_path) as node:
        for _ in range(2):
            await node.execute(Inventory.add, "chair")
            with pytest.raises(OutOfStock, match="left=1"):
                await node.once("a").execute(*reserve)

        with pytest.raises(IdempotencyKeyReused, match="that first call was rejected"):
            await node.once("a").execute(Inventory.add, "chair")


async def test_a_retry_with_migrated_arguments_hears_that_the_first_call_has_committed(tmp_path):
    source = """
        from dataclasses import dataclass
        from dengine_sm import Table, migration

        @dataclass
        class Euros:
            amount: int

        @dataclass
        class Cents:
            cents: int

        class Old(Machine, data_name="New"):
            refunds: Table[int, Euros]

            @command
            def refund(self, refund: Euros) -> None:
                self.refunds.add(refund)

        class New(Machine):
            refunds: Table[int, Cents]

            @migration("refunds.amount", fills="refunds.cents")
            def to_cents(self, key: int, old: Euros) -> None:
                self.refunds[key].cents = old.amount * 100

            @command
            def refund(self, refund: Cents) -> None:
                self.refunds.add(refund)
    """
    code = program(source)
    async with node_of(code.Old, tmp_path) as node:
        await node.once("a").execute(code.Old.refund, code.Euros(5))

    async with node_of(code.New, tmp_path) as node:
        with pytest.raises(IdempotencyKeyReused, match="that first call has committed") as raised:
            await node.once("a").execute(code.New.refund, code.Cents(500))

    assert raised.value.outcome_known


async def test_a_retry_runs_after_a_bug_was_fixed_and_fits_a_new_default(tmp_path):
    source = """
        class App(Machine):
            @command
            def invert(self, number: int%s) -> float:
                return %s
    """
    old = program(source % ("", "1 / number")).App
    new = program(source % (", digits: int = 2", "-1.0")).App
    async with node_of(old, tmp_path) as node:
        await node.once("fine").execute(old.invert, 2)
        with pytest.raises(CommandFailed):
            await node.once("bug").execute(old.invert, 0)

    async with node_of(new, tmp_path) as node:
        assert await node.once("fine").execute(new.invert, 2) == 0.5
        assert await node.once("bug").execute(new.invert, 0) == -1


class Counter(Machine, key_retention=timedelta(minutes=10)):
    count: int = 0

    @command
    def add(self) -> int:
        self.count += 1
        return self.count


@pytest.mark.slow
@pytest.mark.every_python
async def test_keys_are_kept_for_the_retention_and_then_deleted(tmp_path):
    clock = ManualClock()
    async with builder(Counter, tmp_path).clock(clock).build() as node:
        await node.once("first").execute(Counter.add)
        rows = len(rows_of(node))
        await asyncio.gather(*(node.once(str(key)).execute(Counter.add) for key in range(600)))

        clock.advance(599)
        assert await node.once("first").execute(Counter.add) == 1
        for _ in range(3):
            clock.advance(1)
            assert await node.once("first").execute(Counter.add) == 602

        assert len(rows_of(node)) == rows


@pytest.mark.parametrize("key", ["", "k" * 256, b"key", None, "\ud800"])
async def test_a_bad_key_is_refused(tmp_path, key):
    async with node_of(Counter, tmp_path) as node:
        with pytest.raises(TypeError, match="expected"):
            node.once(key)

"""New versions of a class, and their converters."""

from __future__ import annotations

import asyncio
import random
from datetime import timedelta
from pathlib import Path
from types import new_class
from typing import Any

import attrs
import pytest
from support.applications import (
    application_of,
    builder,
    node_of,
    program,
)
from support.effort import EFFORT
from support.polling import until_result

from dengine_sm import (
    CommandFailed,
    Machine,
    ManualClock,
    Node,
    Rejected,
    command,
    query,
)
from dengine_sm._base.codec import encode
from dengine_sm.application import SchemaError, result_of
from dengine_sm.application._model import schema_agreement, schema_change
from dengine_sm.application._model.scope import first_rows
from dengine_sm.application.failures import ConversionFailed
from dengine_sm.errors import (
    DEngineError,
)
from dengine_sm.storage._overlay import Overlay

pytestmark = pytest.mark.one_python


class Stock(Machine, version=1):
    stock: dict[str, int]
    order: dict[int, str]

    @command
    def put(self, item: str, quantity: int) -> int:
        self.stock[item] = quantity
        self.order[len(self.order)] = item
        return self.stock[item]

    @command
    def drop(self, item: str) -> None:
        self.stock.pop(item, None)

    @command
    def sell(self, item: str) -> None:
        del self.stock[item]


class NewStock(Stock, version=2):
    stock: dict[str, str]  # type: ignore[assignment]  # the new type
    order: dict[int, bytes]  # type: ignore[assignment]  # the new type

    @staticmethod
    def convert_stock(quantity: int) -> str:
        return f"{quantity:d}"  # refuses its own result

    @staticmethod
    def convert_order(item: str) -> bytes:
        return item.encode()

    @query
    def quantity(self, item: str) -> str:
        return self.stock[item]

    @command
    def put(self, item: str, quantity: int) -> str:  # type: ignore[override]  # the new type
        self.stock[item] = f"{quantity}!"
        return self.stock[item]


class LaterStock(NewStock, version=3):
    stock: dict[str, str]

    @staticmethod
    def convert_stock(quantity: str) -> str:
        return f"{quantity}?"


def field(node: Node, name: str) -> list[Any]:
    return [*getattr(application_of(node).machine, name).items()]


async def described(node: Node, name: str) -> Any:
    return (await node.describe_machine() or {}).get(name)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2 * EFFORT))
async def test_a_new_version_is_in_force_at_once_and_converts_across_restarts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr("dengine_sm.application._runtime.maintenance._MAINTENANCE_ITEMS", 3)
    monkeypatch.setattr("dengine_sm.application._node_side.commit_loop._MAINTENANCE_S", 3600)
    rng, stock = random.Random(seed), dict[str, Any]((str(n), n) for n in range(150))
    async with node_of(Stock, tmp_path) as node:
        await asyncio.gather(*(node.execute(Stock.put, *item) for item in stock.items()))

    converted = 1
    for version in (2, 2, 3, 3) if seed % 2 else (3, 3):
        for newer in range(converted + 1, version + 1):
            convert = LaterStock.versions[newer].converters["stock"]
            stock, converted = {key: convert(value) for key, value in stock.items()}, newer
        backend = rng.choice(["file", "sqlite"])
        async with node_of(LaterStock.versions[version], tmp_path, backend=backend) as node:
            for n in rng.sample(range(160), 8):
                if rng.random() < 0.5:
                    stock[str(n)] = f"{n}!"
                    assert stock[str(n)] == await node.execute(Stock.put, str(n), n)
                else:
                    stock.pop(str(n), None)
                    await node.execute(Stock.drop, str(n))
            if rng.random() < 0.5:
                await node.take_snapshot()
            assert "stock" in await described(node, "converting")
            assert [*stock.items()] == field(node, "stock")

    async with node_of(LaterStock, tmp_path) as node:
        while await described(node, "converting"):
            await node.tick()
        assert [*stock.items()] == field(node, "stock")
        assert field(node, "order")[0] == (0, b"0")
        assert await node.describe_machine() == {"version": 3, "oldest_needed": 3}


async def test_an_idle_node_finishes_converting(tmp_path: Path) -> None:
    async with node_of(Stock, tmp_path) as node:
        await asyncio.gather(*(node.execute(Stock.put, str(n), n) for n in range(600)))

    async with node_of(NewStock, tmp_path) as node:
        await until_result(lambda: described(node, "oldest_needed"), lambda version: version != 1)

        assert [(str(n), str(n)) for n in range(600)] == field(node, "stock")


KINDS = """
class Old(Machine):
    single: int = 1
    items: list[int]
    members: set[int]
    values: dict[str, int]

    @command
    def fill(self) -> None:
        self.single = 7
        self.items += [3, 1, 2]
        self.members.update([3, 1, 2])
        self.values.update(a=1, b=2)

    @command
    def show(self) -> str:
        return f"{self.single!r} {self.items} {self.members} {self.values}"

class New(Old, version=2):
    single: str = ""
    items: list[str]
    members: set[str]
    values: dict[str, str]
    added: int = 5

    @staticmethod
    def convert_single(old: int) -> str:
        return str(old)

    convert_items = convert_values = convert_single
    convert_members = staticmethod(lambda old: str(old % 2))
"""
CONVERTED = "'7' ['3', '1', '2'] {'1', '0'} {'a': '1', 'b': '2'}"


async def show(machine: Any, data_dir: Path, *, fill: bool = False) -> Any:
    async with node_of(machine, data_dir) as node:
        if fill:
            await node.execute(machine.fill)
        return await node.execute(machine.show)


@pytest.mark.newest_python
@pytest.mark.parametrize("name", ["single", "items", "members", "values"])
async def test_a_failing_converter_refuses_the_start_and_changes_nothing(
    tmp_path: Path, name: str
) -> None:
    good, wrong = program(KINDS), program(f"{KINDS}    convert_{name} = staticmethod(abs)")
    before = await show(good.Old, tmp_path, fill=True)

    with pytest.raises(ConversionFailed, match=r"abs\(\d\): TypeError: expected str, observed \d"):
        await show(wrong.New, tmp_path)

    assert before == await show(good.Old, tmp_path)
    assert await show(good.New, tmp_path) == CONVERTED


async def test_a_converter_that_is_broken_after_the_deploy_pauses_until_it_is_fixed(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    good = program(KINDS)
    wrong = program(KINDS + "    convert_values = staticmethod(lambda old: str(1 // (2 - old)))")
    await show(good.Old, tmp_path, fill=True)
    with monkeypatch.context() as patch:
        patch.setattr(schema_change, "convert_some", lambda *_: None)
        await show(good.New, tmp_path)

    with pytest.raises(CommandFailed, match=r"<lambda>\(2\): ZeroDivisionError"):
        await show(wrong.New, tmp_path)

    assert "converting pauses until the node starts with a fix" in caplog.text
    assert await show(good.New, tmp_path) == CONVERTED


async def test_code_without_a_needed_version_stops(tmp_path: Path) -> None:
    async with builder(NewStock, tmp_path).build() as node:
        await node.execute(Stock.put, "a", 1)

    with pytest.raises(DEngineError, match="version 2 of Stock"):
        await builder(Stock, tmp_path).build().start()


@attrs.frozen
class Card:
    pin: str


def bell(version: int) -> Any:
    """Return a class without earlier versions."""

    class Bell(Machine, version=version):
        if version == 1:
            card: Card = Card("1234")
        rings: int = 0
        if version == 2:  # in another order
            card: Card = Card("1234")  # type: ignore[no-redef]  # in one class only

        @command
        def ring(self) -> int:
            self.rings += 1
            return self.rings

        @command
        def plan(self) -> None:
            self.call_later(timedelta(hours=1), Bell.ring)

    return Bell


BELL, BELL_ALONE = bell(1), bell(2)
BELL_WITH_BASE: Any = new_class("Bell", (BELL,), {"version": 2})


def test_deleting_a_base_changes_no_call() -> None:
    assert BELL_WITH_BASE.ring.to_bytes((), {}) == BELL_ALONE.ring.to_bytes((), {})


async def test_timers_and_old_clients_keep_an_old_class_needed(tmp_path: Path) -> None:
    clock, old_call, needed = ManualClock(), BELL.ring.to_bytes((), {}), []
    async with builder(BELL, tmp_path).clock(clock).build() as node:
        await node.execute(BELL.plan)
    with pytest.raises(SchemaError, match="needs version 1"):
        await node_of(BELL_ALONE, tmp_path).start()

    async with builder(BELL_WITH_BASE, tmp_path).clock(clock).build() as node:
        for call in (b"", old_call):
            await node.propose(call)
            needed.append(await described(node, "oldest_needed"))
            clock.advance(3601)
            await node.tick()
            await node.execute(BELL_WITH_BASE.ring)
            needed.append(await described(node, "oldest_needed"))

    assert needed == [1, 2, 1, 2]
    async with node_of(BELL_ALONE, tmp_path) as node:
        for call in (old_call, encode([2, "unknown", []])):
            with pytest.raises(TypeError, match="nothing was proposed"):
                await node.propose(call)
        assert await node.execute(BELL_ALONE.ring) == 5


async def test_a_call_of_a_later_version_is_rejected(tmp_path: Path) -> None:
    async with node_of(Stock, tmp_path) as node:
        result = await node.propose(NewStock.put.to_bytes(("x", 2), {}))

    with pytest.raises(Rejected, match="no command 'put' of version 2: 1 is in force"):
        result_of(NewStock.put, result)


async def test_calls_use_the_version_in_force_whatever_the_caller_has(tmp_path: Path) -> None:
    async with builder(Stock, tmp_path).build() as node:
        assert await node.execute(NewStock.put, "a", 1) == 1  # type: ignore[comparison-overlap]

    async with builder(NewStock, tmp_path).build() as node:
        await node.tick()
        assert await node.execute(Stock.put, "a", 1) == "1!"  # type: ignore[comparison-overlap]
        assert await node.query(NewStock.quantity, "a") == "1!"


def test_only_a_node_that_is_silent_while_others_speak_is_passed_over() -> None:
    rows, versions = Overlay(first_rows(Stock)), []

    for minute, node, machine in [
        (0, "a", Stock),
        (0, "b", Stock),
        (30, "a", NewStock),  # the log's servers were down
        (31, "b", Stock),
        *((minute, "a", NewStock) for minute in range(31, 36)),
    ]:
        schema_agreement.announce(
            rows, schema_agreement.Offer(schema_agreement.offer_of(machine)), node, minute * 60_000
        )
        versions.append(schema_agreement.agreed(rows, schema_agreement.offer_of(machine)))

    assert versions == [1, 1, 1, 1, 1, 1, 1, 1, 2]

"""Commands and queries on a node."""

from __future__ import annotations

import asyncio
import io
from datetime import datetime
from pathlib import Path
from typing import cast

import pytest
from support.applications import (
    MINUTE,
    Inventory,
    OutOfStock,
    builder,
    node_of,
)
from support.polling import until, until_async

from dengine_sm import (
    CommandFailed,
    Machine,
    ManualClock,
    NodeBuilder,
    Timer,
    command,
    query,
)
from dengine_sm._tools.restore import restore
from dengine_sm.application import Application
from dengine_sm.contract import LogId
from dengine_sm.errors import (
    ConfigError,
    StorageError,
)

pytestmark = pytest.mark.free_threaded


async def test_state_survives_restarts_with_and_without_a_snapshot(tmp_path: Path) -> None:
    async with builder(Inventory, tmp_path).build() as node:
        await node.execute(Inventory.add, "chair", 10)
        assert await node.execute(Inventory.reserve, "o1", "chair", 3, MINUTE) == 7
        await node.take_snapshot()
        await node.execute(Inventory.add, "lamp")

    async with builder(Inventory, tmp_path).build() as node:
        assert await node.query(Inventory.free, "chair") == 7
        assert await node.query(Inventory.free, item="lamp") == 1


async def test_a_backend_refuses_the_data_of_an_application(tmp_path: Path) -> None:
    async with builder(Inventory, tmp_path / "first").build() as node:
        await node.execute(Inventory.add, "chair")
        backup = b"".join([piece async for piece in node.backup()])
    restore(io.BytesIO(backup), tmp_path / "restored")

    for directory in (tmp_path / "first", tmp_path / "restored"):
        with pytest.raises(ConfigError, match="expected the class, backend or --machine"):
            await NodeBuilder(builder(Inventory, directory).build().config).build().start()
        async with builder(Inventory, directory).build() as node:
            assert await node.query(Inventory.free, "chair") == 1


async def test_a_rejection_arrives_as_itself_and_a_bug_with_its_line(tmp_path: Path) -> None:
    class Door(Machine):
        count: int = 0

        @command
        def kick(self) -> None:
            self.count += 1
            raise ZeroDivisionError("ouch")

        @query
        def kicks(self) -> int:
            return self.count

    async with builder(Inventory, tmp_path / "1").build() as node:
        with pytest.raises(OutOfStock) as refused:
            await node.execute(Inventory.reserve, "o1", "chair", 3, MINUTE)
    async with builder(Door, tmp_path / "2").build() as node:
        with pytest.raises(CommandFailed, match="ZeroDivisionError: ouch") as failed:
            await node.execute(Door.kick)
        assert await node.query(Door.kicks) == 0

    assert refused.value.left == 0
    source = Path(failed.value.file).read_text().splitlines()
    assert "ouch" in source[failed.value.line - 1]


async def test_data_belongs_to_the_first_class_in_the_line(tmp_path: Path) -> None:
    class Goods(Machine, version=2, data_name="Inventory"):
        stock: dict[str, int]

    async with builder(Inventory, tmp_path).build() as node:
        await node.execute(Inventory.add, "chair")

    with pytest.raises(ConfigError, match=r"renamed needs data_name='Inventory'"):
        await builder(Slow, tmp_path).build().start()
    assert Goods.data_name == type("NewGoods", (Goods,), {}, version=3).data_name == "Inventory"


async def test_a_disk_that_refuses_a_snapshot_is_told_as_such(tmp_path: Path) -> None:
    application = Application(Inventory, tmp_path)
    application.start()

    with pytest.raises(StorageError, match="cannot write the snapshot"):
        await application.generate_snapshot_data(tmp_path / "missing", LogId.ZERO)


async def test_watch_yields_each_new_value(tmp_path: Path) -> None:
    async with builder(Inventory, tmp_path).build() as node:
        seen = []
        watching = node.watch(Inventory.free, "chair")
        for expected in (0, 2, 5):
            async for free in watching:
                seen.append(free)
                break
            assert seen[-1] == expected
            await node.execute(Inventory.add, "lamp", 1)
            await node.execute(Inventory.add, "chair", expected or 2)
            if expected == 2:
                await node.execute(Inventory.add, "chair", 1)
        await watching.aclose()


async def test_a_query_sees_one_state_while_commands_go_on(tmp_path: Path) -> None:
    async with builder(Slow, tmp_path).build() as node:
        await node.execute(Slow.add, 0)
        looking = asyncio.create_task(node.query(Slow.look_twice))
        await until_async(lambda: Slow.looked_once)
        await node.execute(Slow.add, 1)
        Slow.may_go_on = True

        assert await looking == (1, 1)


class Slow(Machine):
    """A query that waits until a command has run."""

    items: set[int]

    looked_once = False
    may_go_on = False

    @command
    def add(self, item: int) -> None:
        self.items.add(item)

    @query
    def look_twice(self) -> tuple[int, int]:
        first = len(self.items)
        Slow.looked_once = True
        until(lambda: Slow.may_go_on)
        return first, len(self.items)


async def test_a_wrong_result_and_a_writing_query_leave_no_trace(tmp_path: Path) -> None:
    class Notes(Machine):
        lines: list[str]
        tags: set[int]
        sizes: dict[str, int]

        @command
        def add(self, line: str) -> str:
            self.lines.append(line)
            self.tags.symmetric_difference_update([3, 1, 2])
            self.sizes[line] = len(line)
            return cast("str", line or None)

        @query
        def spoil(self) -> None:
            self.lines.append("")

        @query
        def show(self) -> str:
            return f"{self.lines} {self.tags} {self.sizes} {[*reversed(self.sizes)]}"

    async with builder(Notes, tmp_path).build() as node:
        await node.execute(Notes.add, "a")
        with pytest.raises(CommandFailed, match="expected str"):
            await node.execute(Notes.add, "")
        with pytest.raises(TypeError, match="a query changed the state"):
            await node.query(Notes.spoil)
        assert await node.query(Notes.show) == "['a'] {3, 1, 2} {'a': 1} ['a']"


async def test_a_command_has_the_time_of_its_node(tmp_path: Path) -> None:
    class Watch(Machine):
        @command
        def look(self) -> datetime:
            return self.now

    clock = ManualClock()
    async with builder(Watch, tmp_path).clock(clock).build() as node:
        assert (await node.execute(Watch.look)).timestamp() * 1000 == clock.wall_ms()


async def test_commands_may_have_the_names_of_released_methods(tmp_path: Path) -> None:
    class Jobs(Machine):
        done: list[str]
        commit: int = 0

        @command
        def run(self, name: str) -> None:
            self.commit += 1
            self.done.append(name)

        @command
        def settle(self, name: str) -> Timer:
            return self.call_later(MINUTE, Jobs.run, name)

        @command
        def cancel(self, timer: Timer, why: str) -> bool:
            self.run(why)
            return bool(super().cancel(timer))

        @query
        def seed(self) -> tuple[int, tuple[str, ...]]:
            return self.commit, tuple(self.done)

    clock = ManualClock()
    async with builder(Jobs, tmp_path).clock(clock).build() as node:
        timers = [await node.execute(Jobs.settle, name) for name in "ab"]
        assert await node.execute(Jobs.cancel, timers[0], "no")
        clock.advance(60)
        await node.tick()

        assert await node.query(Jobs.seed) == (2, ("no", "b"))


async def test_a_query_may_return_views_of_the_state(tmp_path: Path) -> None:
    class Shelf(Inventory, version=2):
        @query
        def names(self) -> list[str]:
            return cast("list[str]", self.stock.keys())

    async with node_of(Shelf, tmp_path, backend="sqlite") as node:
        await node.execute(Shelf.add, "chair")
        names = await node.query(Shelf.names)

    assert [*names] == ["chair"]

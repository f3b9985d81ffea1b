"""The check for lost fields fails a command for good only if waiting would not help."""

from __future__ import annotations

import pytest
from support.applications import node_of, program
from support.shared_nodes import Cluster

from dengine_sm import CommandFailed, DeployPending

SHOP = """
@dataclasses.dataclass
class Item:
    n: int
    {more}

class Shop(Machine):
    rows: dict[int, Item]

    @command
    def do(self, code: str) -> None:
        exec(code, globals() | dict(self=self, rows=self.rows))

    @command
    def remind(self, item: Item) -> None:
        pass

    @query
    def all(self) -> dict[int, tuple[int, str]]:
        return {{key: (one.n, getattr(one, "tag", "")) for key, one in self.rows.items()}}
"""
TAG = "tag: str = ''"
SWAP = "rows[1], rows[2] = Item(rows[2].n), Item(rows[1].n)"


def shop(more=""):
    return program(SHOP.format(more=more)).Shop


async def run(machine, directory, code):
    async with node_of(machine, directory) as node:
        await node.execute(machine.do, code)
        return await node.query(machine.all)


@pytest.mark.slow
async def test_numbers_that_any_python_shares_do_not_mark_a_copy(tmp_path):
    """CPython 3.15 has one object for each integer up to 1024; earlier versions stop at 256."""
    old, new = shop(), shop(TAG)
    await run(old, tmp_path, "pass")
    await run(new, tmp_path, "rows[1], rows[2] = Item(1023, 'a'), Item(1024, 'b')")

    await run(old, tmp_path, SWAP)
    await run(old, tmp_path, "for key, one in [*rows.items()]: rows[key] = Item(one.n + 1)")

    with pytest.raises(CommandFailed, match="with a copy of another"):
        await run(old, tmp_path, "rows[2] = Item(rows[1].n)")
    assert await run(new, tmp_path, "pass") == {1: (1025, "a"), 2: (1024, "b")}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "expected"),
    [
        (SWAP, {1: (6000, ""), 2: (5000, "")}),
        ("rows[1] = Item(7); del rows[2]", {1: (7, "")}),
        ("self.call_later(timedelta(hours=1), Shop.remind, rows.pop(2))", {1: (5000, "")}),
    ],
)
async def test_a_command_that_would_lose_a_dropped_field_waits(tmp_path, code, expected):
    old, new = shop(TAG), shop("__dropped__ = ('tag',)")
    async with Cluster(tmp_path) as cluster:
        behind = await cluster.start(old)
        await behind.execute(old.do, "rows[1], rows[2] = Item(5000, 'a'), Item(6000, 'b')")
        ahead = await cluster.start(new)

        with pytest.raises(DeployPending):
            await ahead.execute(new.do, code)
        assert await behind.query(old.all) == {1: (5000, "a"), 2: (6000, "b")}

        await behind.stop()
        await ahead.execute(new.do, code)
        assert await ahead.query(new.all) == expected

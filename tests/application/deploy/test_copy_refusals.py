"""The check for lost fields fails a command for good only if waiting would not help."""

from __future__ import annotations

import pytest
from support.applications import builder, node_of, program
from support.shared_nodes import Cluster

from dengine_sm import CommandFailed, DeployPending, ManualClock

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
        self.rows[9] = Item(item.n)
        self.call_later(timedelta(days=1), Shop.remind, Item(item.n))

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
@pytest.mark.parametrize("n", [1, 5000])
async def test_a_refusal_does_not_depend_on_the_objects_that_python_shares(tmp_path, n):
    old, new = shop(), shop(TAG)
    await run(old, tmp_path, "pass")
    await run(new, tmp_path, f"rows[1], rows[2] = Item({n}, 'a'), Item({n + 1}, 'b')")

    with pytest.raises(CommandFailed, match=r"reads one Item.* in place, or declare the field"):
        await run(old, tmp_path, SWAP)

    assert await run(new, tmp_path, "pass") == {1: (n, "a"), 2: (n + 1, "b")}


FROZEN = {
    "dataclass": "@dataclasses.dataclass(frozen=True)\nclass Item:",
    "named tuple": "class Item(NamedTuple):",
    "model": (
        "import pydantic\nclass Item(pydantic.BaseModel, frozen=True):\n    _seen: int = 0\n"
        "    def __init__(self, n, tag=None):\n"
        "        super().__init__(n=n, **({'tag': tag} if tag else {}))"
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", FROZEN)
async def test_a_frozen_record_is_only_told_to_declare_the_field(tmp_path, kind):
    source = SHOP.replace("@dataclasses.dataclass\nclass Item:", "{header}")
    old, new = (program(source.format(header=FROZEN[kind], more=more)).Shop for more in ("", TAG))
    await run(old, tmp_path, "pass")
    await run(new, tmp_path, "rows[1], rows[2] = Item(1, 'a'), Item(2, 'b')")

    async with node_of(old, tmp_path) as node:
        for code in SWAP, "rows[3] = Item(rows.pop(1).n)", "self.rows = {1: Item(5)}":
            with pytest.raises(CommandFailed, match=r"lose its value: [^.]*\. Declare the field"):
                await node.execute(old.do, code)

    assert await run(new, tmp_path, "pass") == {1: (1, "a"), 2: (2, "b")}
    assert await run(new, tmp_path, SWAP) == {1: (2, ""), 2: (1, "")}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "expected"),
    [
        (SWAP, {1: (6000, ""), 2: (5000, "")}),
        ("rows[1] = Item(7); del rows[2]", {1: (7, "")}),
        ("self.call_later(timedelta(hours=1), Shop.remind, Item(rows.pop(2).n))", {1: (5000, "")}),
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


async def test_a_timer_runs_once_the_field_that_it_carries_is_dropped(tmp_path):
    old, new, last, clock = shop(), shop(TAG), shop("__dropped__ = ('tag',)"), ManualClock()
    for machine, code in [
        (old, "pass"),
        (new, "rows[1] = Item(5, 'a')"),
        (old, "self.call_later(timedelta(hours=1), Shop.remind, rows.pop(1))"),
    ]:
        async with builder(machine, tmp_path).clock(clock).build() as node:
            await node.execute(machine.do, code)

    async with builder(last, tmp_path).clock(clock).build() as node:
        clock.advance(7200)
        await node.execute(last.do, "pass")

        assert await node.query(last.all) == {9: (5, "")}

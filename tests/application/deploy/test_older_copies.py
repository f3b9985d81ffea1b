"""Older code stores the records that it has built, unless they may be copies that lose a value."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from support.applications import node_of, program
from support.variants import spread

from dengine_sm import CommandFailed
from dengine_sm.application._types import copies

pytestmark = pytest.mark.one_python

SHOP = """
import attrs, pydantic

{head}
    n: int = 0
    {fields}

def copy(item, **changes):
    return {copy}

@dataclasses.dataclass
class Box:
    item: Item

class Shop(Machine):
    rows: Table[int, Item] = table(indexes=["n"])
    named: dict[int, Item]
    queue: list[Item]
    boxes: dict[int, Box]

    @command
    def do(self, code: str) -> None:
        places = ("rows", "named", "queue", "boxes")
        exec(code, globals() | dict(zip(places, (getattr(self, one) for one in places))))

    @query
    def show(self, place: str) -> list[tuple[int, str]]:
        items = self.queue if place == "queue" else getattr(self, place).values()
        return [(one.n, one.tag) for one in (getattr(one, "item", one) for one in items)]
"""
KINDS = {
    "dataclass": ("@dataclasses.dataclass\nclass Item:", "dataclasses.replace(item, **changes)"),
    "attrs": ("@attrs.define\nclass Item:", "attrs.evolve(item, **changes)"),
    "model": ("class Item(pydantic.BaseModel):", "item.model_copy(update=changes)"),
}
NAME, TAG = "name: str = ''", "tag: str = ''"
FILL = """
rows.clear(); named.clear(); queue.clear(); boxes.clear()
for n, tag in (1, 'a'), (2, 'b'):
    rows[n] = item = Item(n=n, name=%r, tag=tag)
    named[n] = copy(item); queue.append(copy(item)); boxes[n] = Box(copy(item))
"""
ADDED = [(2, "a"), (3, "b"), (1, "")]
KEYED = [
    ("@[3] = Item(name=@[1].name)\nfor one in @.values(): one.n += 1", ADDED),
    ("@[3] = copy(@[2], n=5); @[3] = copy(@[1]); @[1].n = 2; @[2].n = 3", ADDED),
    (
        "@[3] = Item(name=@[1].name)\n"
        "for one in @.values(): one.n += 1; rows.index('n').find(1).count()\n"
        "@[3].n += 1",
        [(2, "a"), (3, "b"), (2, "")],
    ),
    ("@[1] = copy(@[1], n=5)", [(5, "a"), (2, "b")]),
    ("@[1], @[2] = Item(n=5), Item(n=6)", [(5, "a"), (6, "b")]),
    ("@[3] = @.pop(2); @[4] = Item(n=4)", [(1, "a"), (2, "b"), (4, "")]),
]
HARMLESS = [
    *(
        (place, code.replace("@", place), rows)
        for place in ("rows", "named")
        for code, rows in KEYED
    ),
    ("queue", "queue[:] = [copy(one) for one in queue[::-1]]", [(2, "b"), (1, "a")]),
    ("queue", "queue.insert(1, Item(n=5))", [(1, "a"), (5, ""), (2, "b")]),
    ("queue", "queue[:] = [Item(n=5), *queue]", [(5, ""), (1, "a"), (2, "b")]),
    ("queue", "queue.append(Item(name=queue[0].name))\nfor one in queue: one.n += 1", ADDED),
    (
        "boxes",
        "boxes[3] = Box(Item(name=boxes[1].item.name))\nfor box in boxes.values(): box.item.n += 1",
        ADDED,
    ),
    ("boxes", "boxes[1].item = copy(boxes[1].item, n=5)", [(5, "a"), (2, "b")]),
]
SWAP = "rows[1], rows[2] = copy(rows[2]), copy(rows[1])"
IN_DOUBT = [
    SWAP,
    "rows[1] = copy(rows[2], n=7)",
    "rows[1] = copy(rows[2], n=1)",
    "for key, one in [*rows.items()]: rows[key] = copy(one, n=one.n + 1)",
    "for box in boxes.values(): box.item = copy(box.item, n=box.item.n + 1)",
    "rows[3] = one = rows.pop(1); rows[1] = copy(one)",
    "boxes[3] = box = boxes.pop(1); boxes[1] = Box(copy(box.item))",
    "rows[3] = queue[0]; queue[0] = Item(n=7)",
    "try: rows[3] = Item(n=rows.pop(1).n)\nexcept TypeError: pass",
]


def shop(kind, *fields):
    head, copy = KINDS[kind]
    return program(SHOP.format(head=head, copy=copy, fields="\n    ".join(fields))).Shop


async def run(machine, directory, code):
    async with node_of(machine, directory) as node:
        await node.execute(machine.do, code)


async def shown(machine, directory, place):
    async with node_of(machine, directory) as node:
        return await node.query(machine.show, place)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "name"), spread(KINDS, ["equal", ""]))
async def test_older_code_inserts_moves_and_replaces_one_row(tmp_path, kind, name):
    old, new = shop(kind, NAME), shop(kind, NAME, TAG)
    await run(old, tmp_path, "pass")
    await run(new, tmp_path, FILL % name)

    for place, code, expected in HARMLESS:
        await run(old, tmp_path, code)

        async with node_of(new, tmp_path) as node:
            assert expected == await node.query(new.show, place), code
            await node.execute(new.do, FILL % name)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "name"), spread(KINDS, ["equal", ""]))
async def test_a_record_that_may_be_a_copy_is_refused(tmp_path, kind, name):
    old, new = shop(kind, NAME), shop(kind, NAME, TAG)
    await run(old, tmp_path, "pass")
    await run(new, tmp_path, FILL % name)

    async with node_of(old, tmp_path) as node:
        for code in IN_DOUBT:
            print(code)
            with pytest.raises(CommandFailed, match=r"Item\.tag, and would lose its value"):
                await node.execute(old.do, code)

    for place in "rows", "named", "queue", "boxes":
        assert await shown(new, tmp_path, place) == [(1, "a"), (2, "b")]


async def test_older_code_rebuilds_rows_whose_newer_values_are_equal(tmp_path):
    old, new = shop("dataclass", NAME), shop("dataclass", NAME, TAG)
    await run(old, tmp_path, "pass")
    await run(new, tmp_path, FILL % "equal" + "rows[2].tag = 'a'")

    await run(old, tmp_path, SWAP)

    assert await shown(new, tmp_path, "rows") == [(2, "a"), (1, "a")]


async def test_a_row_without_newer_values_is_not_overwritten_by_a_copy(tmp_path):
    old, new = shop("dataclass", NAME), shop("dataclass", NAME, TAG)
    await run(old, tmp_path, "pass")
    await run(new, tmp_path, "rows[1], rows[2] = Item(1), Item(2, tag='b')")

    for code in "rows[1] = copy(rows[2])", "del rows[1]; rows[1] = copy(rows[2])":
        with pytest.raises(CommandFailed, match="reads one Item, and overwrites another"):
            await run(old, tmp_path, code)


async def test_a_duplicate_of_an_equal_value_hides_no_loss(tmp_path):
    frozen = "@dataclasses.dataclass(frozen=True)\nclass Item:"
    old, new = (
        program(SHOP.format(head=frozen, copy="None", fields=fields)).Shop for fields in ("", TAG)
    )
    await run(old, tmp_path, "pass")
    await run(new, tmp_path, "rows[1], rows[2] = Item(1, 'a'), Item(2, 'a')")

    with pytest.raises(CommandFailed, match="removes such a Item"):
        await run(old, tmp_path, "rows[3] = Item(rows.pop(1).n); named[2] = rows[2]")


async def test_declaring_the_field_ends_the_refusal(tmp_path):
    old, new = shop("dataclass", NAME), shop("dataclass", NAME, TAG)
    await run(old, tmp_path, "pass")
    await run(new, tmp_path, FILL % "equal")

    await run(old, tmp_path, "pass")

    await run(shop("dataclass", NAME, TAG), tmp_path, SWAP)

    assert await shown(new, tmp_path, "rows") == [(2, "b"), (1, "a")]


async def test_the_check_is_linear_in_the_rows(tmp_path, monkeypatch):
    old, new = shop("dataclass", NAME), shop("dataclass", NAME, TAG)
    await run(old, tmp_path, "pass")
    await run(new, tmp_path, "for n in range(200): named[n] = Item(n, tag='a')")
    monkeypatch.setattr(copies, "encode", encode := Mock(wraps=copies.encode))

    counts = []
    for rows in 100, 200:
        await run(old, tmp_path, f"for n in range({rows}): named[n] = Item(named[n].n + 1)")
        counts.append(encode.call_count)
        encode.reset_mock()
    await run(new, tmp_path, "for n in range(200): named[n] = copy(named[n], n=0)")

    assert 0 < counts[1] <= 2 * counts[0]
    assert encode.call_count == 0

"""Older code may store records that only look like copies; the results are those of 0.3.0."""

from __future__ import annotations

import pytest
from support.applications import node_of, program
from support.variants import spread

from dengine_sm import CommandFailed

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
    item = Item(n=n, name=%r, tag=tag)
    rows[n] = named[n] = item; queue.append(item); boxes[n] = Box(item)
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
    ("for key, one in [*@.items()]: @[key] = copy(one, n=one.n + 1)", ADDED[:2]),
    ("a, b = @[1], @[2]; @[1], @[2] = copy(a, n=b.n), copy(b, n=a.n)", [(2, "a"), (1, "b")]),
]
HARMLESS = [
    *(
        (place, code.replace("@", place), rows)
        for place in ("rows", "named")
        for code, rows in KEYED
    ),
    ("rows", "rows[3] = rows.pop(2); rows[2] = Item(name='new')", [(1, "a"), (0, ""), (2, "b")]),
    ("queue", "queue.append(Item(name=queue[0].name))\nfor one in queue: one.n += 1", ADDED),
    (
        "boxes",
        "boxes[3] = Box(Item(name=boxes[1].item.name))\nfor box in boxes.values(): box.item.n += 1",
        ADDED,
    ),
    ("boxes", "for box in boxes.values(): box.item = copy(box.item, n=box.item.n + 1)", ADDED[:2]),
]
SWAP = "rows[1], rows[2] = copy(rows[2]), copy(rows[1])"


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
async def test_records_that_become_equal_to_others_are_no_copies(tmp_path, kind, name):
    old, new = shop(kind, NAME), shop(kind, NAME, TAG)
    await run(old, tmp_path, "pass")
    await run(new, tmp_path, FILL % name)

    for place, code, expected in HARMLESS:
        await run(old, tmp_path, code)

        async with node_of(new, tmp_path) as node:
            assert expected == await node.query(new.show, place), code
            await node.execute(new.do, FILL % name)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
async def test_a_copy_is_recognized_among_equal_names(tmp_path, kind):
    old, new = shop(kind, NAME), shop(kind, NAME, TAG)
    await run(old, tmp_path, "pass")
    await run(new, tmp_path, FILL % "equal")

    with pytest.raises(CommandFailed, match="overwrites a Item with a copy of another"):
        await run(old, tmp_path, SWAP)


async def test_rows_that_share_the_default_of_an_added_field_are_no_copies(tmp_path):
    name = "name: str = 'default'"
    first, old, new = (
        shop("dataclass", *one) for one in ([TAG], [TAG, name], [TAG, name, "x: int = 0"])
    )
    await run(first, tmp_path, "rows[1], rows[2] = Item(1), Item(2)")
    await run(old, tmp_path, "pass")
    await run(new, tmp_path, "rows[1].x = 1")

    await run(old, tmp_path, "rows[1] = Item(n=rows[2].n, name=rows[2].name)")

    assert await shown(new, tmp_path, "rows") == [(2, ""), (2, "")]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "code", "is_warned"),
    [
        ("", SWAP, True),
        ("equal", "rows[1] = copy(rows[2], n=7)", True),
        ("", "rows[3] = one = rows.pop(1); rows[1] = copy(one)", True),
        ("equal", "for key, one in [*rows.items()]: rows[key] = copy(one, n=one.n + 1)", False),
        ("", "rows[3] = Item()\nfor one in rows.values(): one.n += 1", False),
    ],
)
async def test_a_record_that_may_be_a_copy_gets_a_warning(tmp_path, caplog, name, code, is_warned):
    old, new = shop("dataclass", NAME), shop("dataclass", NAME, TAG)
    await run(old, tmp_path, "pass")
    await run(new, tmp_path, FILL % name)

    await run(old, tmp_path, code)

    text = "Shop.do is missing the field Item.tag, and has stored a record that may be a copy"
    assert is_warned == (text in caplog.text)

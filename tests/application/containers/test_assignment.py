"""Assigning a whole container, against plain Python; and the places that errors name."""

from __future__ import annotations

import re
from contextlib import suppress  # noqa: F401 - for the code that the tests send
from copy import deepcopy
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated, NamedTuple

import pytest
from support.applications import node_of
from support.site import run, site

from dengine_sm import CommandFailed, Machine, Rejected, Table, command, query, table
from dengine_sm.application import Secret
from dengine_sm.application._containers.layout import ITEMS


@dataclass
class Row:
    n: int
    total: Decimal = Decimal(0)


class Login(NamedTuple):
    token: Annotated[str, Secret]


FIRST = {
    "rows": {1: Row(1), 2: Row(2), 3: Row(3)},
    "named": {7: Row(7), 5: Row(5)},
    "queue": [Row(1), Row(2), Row(3)],
    "other": [Row(9)],
    "numbers": [1, 2, 3],
    "counts": {"a": 1, "b": 2},
    "tags": {"a", "b"},
}


def shown(state):
    held = {name: deepcopy(getattr(state, name)) for name in FIRST}
    return repr(held | {"rows": sorted(held["rows"].items()), "tags": sorted(held["tags"])})


def executed(code, state):
    exec(code, names := globals() | {"self": state, "seen": None})
    return repr(names["seen"])


class Shop(Machine):
    rows: Table[int, Row] = table(unique=["n"])
    named: dict[int, Row]
    queue: list[Row]
    other: list[Row]
    numbers: list[int]
    counts: dict[str, int]
    tags: set[str]
    owner: Row | None
    tokens: dict[Annotated[str, Secret], Row]
    logins: Table[Login, int]
    revoked: set[Annotated[str, Secret]]

    def __init__(self):
        super().__init__()
        for name, value in deepcopy(FIRST).items():
            setattr(self, name, value)

    @command
    def do(self, code: str) -> str:
        return executed(code, self)

    @command
    def fail(self, code: str) -> None:
        executed(code, self)
        raise Rejected

    @query
    def look(self, code: str) -> str:
        return executed(code, self)

    @query
    def show(self) -> str:
        return shown(self)


class Plain:
    def __init__(self):
        vars(self).update(deepcopy(FIRST))

    def fail(self, code):
        raise Rejected


def undone(code):
    return f"\nwith suppress(Rejected): self.fail({code!r})\n"


LIKE_PYTHON = [
    "self.rows = {5: Row(1), 1: Row(2)}; self.named = {}; self.tags = {'c'}; self.numbers = [4]",
    "self.queue = [one for one in self.queue if one.n != 2]; self.queue[0].n = 8",
    "batch, self.queue = self.queue, []; self.queue.append(batch.pop()); seen = batch",
    "old = self.counts; self.counts = {}; old['c'] = 3; self.counts['d'] = 4; seen = old",
    "old = self.tags; self.tags = set(); old.clear(); old.add('x'); self.tags.add('y'); seen = old",
    "self.other = []; old = self.other; self.other = []; old += [Row(4)]; self.other += [Row(5)]"
    "; seen = old",
    "self.rows[1].n = 8; old = self.rows; self.rows = {}; old[4] = Row(4); seen = dict(old)",
    "self.queue, self.other = self.other, self.queue; self.other[0].n = 8",
    "self.rows, self.named = self.named, self.rows",
    "one = self.named[7]; one.n = 8; self.named = {1: one}; one.total += 1; seen = self.named",
    "one = self.rows[1]; self.rows = {}; one.n = 'gone'",
    "old = self.named; self.named = {**old}; old[7].n = 8; seen = old[7] is self.named[7]",
    "self.rows[1].n = 2; seen = len(self.rows.index('n').find(2)) if hasattr(self, 'do') else 2"
    "; self.rows = {}",
    "self.numbers.append(4); seen = []\nfor one in self.numbers:"
    " self.numbers = [n for n in self.numbers if n != one]; seen.append(one)",
    *(
        f"seen = []\nfor one in self.{name}{view}: self.{name} = {empty}; seen.append(one)"
        for name, view, empty in [
            *(("rows", ".items()", {}), ("named", ".items()", {}), ("counts", "", {})),
            *(("queue", "", []), ("numbers", "", [])),
        ]
    ),
    "old = self.queue; self.queue = []; self.queue = old",
    "plain = [1]; self.numbers = plain; plain.append(2); self.numbers = plain",
    "self.rows |= {4: Row(4)}; seen = self.rows | {1: 0}, {0: 0} | self.rows",
    "held, one = self.rows, self.rows[1]; one.n = 8"
    + undone("self.rows[1].n = 9; self.rows = {}; self.rows = {6: Row(6)}")
    + "one.total += 1; held[4] = Row(4); held[2].n = 6; seen = held is self.rows",
    "held = self.tags" + undone("self.do('self.tags = set()')") + "held.add('c')",
    "held = self.queue" + undone("self.queue = self.queue[1:]") + "held[0].n = 8",
]


@pytest.mark.parametrize("code", LIKE_PYTHON)
def test_an_assignment_gives_pythons_result(code):
    shop, plain = Shop(), Plain()

    assert shop.do(code) == executed(code, plain)
    assert shop.show() == shown(plain)
    shop.do("for name in FIRST: getattr(self, name).clear()")
    assert not any(key.startswith(ITEMS) for key in shop.__scope__.commit())


@pytest.mark.slow
@pytest.mark.every_python
async def test_a_node_stores_what_was_assigned(tmp_path):
    async with node_of(Shop, tmp_path) as node:
        for code in LIKE_PYTHON:
            plain = Plain()
            await node.execute(Shop.do, "for one in deepcopy(FIRST).items(): setattr(self, *one)")
            with pytest.raises(Rejected):
                await node.execute(Shop.fail, code)
            assert await node.execute(Shop.do, code) == executed(code, plain)
            assert await node.query(Shop.show) == shown(plain)
    async with node_of(Shop, tmp_path) as node:
        assert await node.query(Shop.show) == shown(plain)


@pytest.mark.parametrize(
    "code",
    [
        "self.rows = {1: Row(5), 4: Row(6), 5: Row(6)}",
        "self.rows |= {1: Row(5), 4: Row(6), 5: Row(6)}",
        "self.rows = {4: Row(4), 5: None}",
        "self.rows = [Row(4)]",
        "self.queue = [Row(4), 5]",
        "self.tags = 'abc'",
    ],
)
def test_a_refused_assignment_changes_nothing(code):
    shop, plain = Shop(), Plain()
    before = "held, one = self.rows, self.rows[1]; one.n = self.queue[0].n = 8\n"
    after = "\none.total += 1; held[9] = Row(9)"

    shop.do(f"{before}with pytest.raises((Rejected, TypeError)): {code}{after}")

    executed(before + after, plain)
    assert shop.show() == shown(plain)


@pytest.mark.parametrize(
    "code",
    [
        "self.counts = counts = {}; counts['a'] = 1",
        "numbers = [1]; self.numbers = numbers; numbers[0] = 2",
        "old = self.queue; self.queue, self.other = self.other, self.queue; old.pop()",
    ],
)
def test_a_later_change_of_the_assigned_object_is_refused(code):
    shop = Shop()

    with pytest.raises(TypeError, match=r"was changed after it was assigned .* change self\."):
        shop.do(code)

    assert shop.show() == shown(Plain())


@pytest.mark.parametrize(
    "code", ["self.rows = {}", "self.revoked = set()", "self.rows |= {4: Row(4)}"]
)
def test_a_query_cannot_assign(code):
    shop = Shop()

    for call in shop.look, lambda code: shop.do(f"self.look({code!r})"):
        with pytest.raises(TypeError, match="a query changed the state"):
            call(code)

    assert shop.show() == shown(Plain())


def test_a_test_keeps_the_old_container_and_may_change_what_it_assigned():
    shop, row = Shop(), Row(4)
    rows, queue = shop.rows, shop.queue

    shop.rows = {1: row}
    row.n = 5
    shop.do("self.queue = []")

    assert (rows, queue, shop.rows) == (FIRST["rows"], FIRST["queue"], {1: Row(5)})


def test_an_assigned_table_reuses_no_key_and_takes_a_selection():
    shop = Shop()

    shop.rows = shop.rows.range(None, 2)
    shop.numbers = shop.rows.range().keys()

    assert (shop.rows.add(Row(4)), shop.numbers) == (4, [1])


def test_a_replayed_assignment_fails_as_it_did():
    shop = Shop()
    shop.__scope__.rows.is_replaying = True
    del vars(shop)["counts"]

    with pytest.raises(AttributeError, match=r"^Shop\.counts is a dict: change its items$"):
        shop.counts = {}
    with pytest.raises(TypeError, match=r"^expected int, observed 'a'$"):
        shop.counts["a"] = "a"


@pytest.mark.slow
@pytest.mark.every_python
@pytest.mark.parametrize("place", ["users", "named", "queue"])
async def test_older_code_keeps_newer_fields_or_is_refused(tmp_path, place):
    unused = [
        (f" {one}:", f" # {one}:") for one in ("users", "named", "queue", "owner") if one != place
    ]
    old, new = site(*unused), site(*unused, User="nick: str = ''")
    keys = "'ab'" if place == "named" else "(1, 2)"
    values = "self.queue" if place == "queue" else f"self.{place}.values()"

    def assigned(users):
        return f"self.{place} = " + (users if place == "queue" else f"dict(zip({keys}, {users}))")

    await run(old, tmp_path, "pass")
    await run(new, tmp_path, assigned("[User('ann', nick='a'), User('bob', nick='b')]"))
    await run(old, tmp_path, assigned(f"[*{values}][::-1]"))
    with pytest.raises(CommandFailed, match=r"User\.nick, and would lose its value"):
        await run(old, tmp_path, assigned(f"[*map(dataclasses.replace, {values})]"))

    assert await run(new, tmp_path, show=f"[one.nick for one in {values}]") == "['b', 'a']"


TOTAL = "Row.total: expected Decimal, observed 1.5"
PLACES = {
    "self.rows[17] = Row(4, 1.5)": f"rows[17]: {TOTAL}",
    "self.rows[2].total = 1.5": f"rows[2]: {TOTAL}",
    "self.rows = {4: Row(4, 1.5)}": f"rows[4]: {TOTAL}",
    "self.rows['a'] = Row(4)": "rows['a']: the key: expected int, observed 'a'",
    "self.named[5].total = 1.5": f"named[5]: {TOTAL}",
    "self.counts['a'] = 1.5": "counts['a']: expected int, observed 1.5",
    "self.counts[1] = 1": "counts[1]: the key: expected str, observed 1",
    "self.queue.append(Row(4, 1.5))": f"queue[3]: {TOTAL}",
    "self.queue[2].total = 1.5; self.queue.pop(0)": f"queue[1]: {TOTAL}",
    "self.numbers[::2] = [1, None]": "numbers[2]: expected int, observed None",
    "self.numbers.insert(1, None)": "numbers[1]: expected int, observed None",
    "self.tags.add(1)": "tags: expected str, observed 1",
    "self.owner = Row(4, 1.5)": f"owner: {TOTAL}",
    "self.owner = Row(4); self.owner.total = 1.5": f"owner: {TOTAL}",
    "self.tokens['hush'] = Row(4, 1.5)": f"tokens[<secret>]: {TOTAL}",
    "self.tokens['hush'] = one = Row(4); one.total = 1.5": f"tokens[<secret>]: {TOTAL}",
    "self.tokens[b'hush'] = Row(4)": "tokens[<secret>]: the key: expected str, observed <secret>",
    "self.logins[Login('hush')] = None": "logins[<secret>]: expected int, observed None",
    "self.revoked.add(b'hush')": "revoked: expected str, observed <secret>",
}


@pytest.mark.parametrize("code", PLACES)
def test_an_error_names_the_field_and_the_row(code):
    with pytest.raises(TypeError, match=f"^{re.escape(PLACES[code])}") as caught:
        Shop().do(code)

    assert "hush" not in str(caught.value)

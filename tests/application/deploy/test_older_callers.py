"""Newer fields keep their values through the calls, copies, timers and tasks of older code."""

from __future__ import annotations

import pytest
from support.applications import builder, node_of
from support.polling import until_async
from support.site import prepared, run, site, small_site, source
from support.variants import spread

from dengine_sm import CommandFailed, ManualClock
from dengine_sm.application._model.operations import result_of
from dengine_sm.client import Client
from dengine_sm.server import NodeServer

pytestmark = pytest.mark.one_python

TAKE = """
    @command
    def take(self, code: str, user: User) -> None:
        exec(code, globals() | {"self": self, "user": user})
"""
MORE = """
from copy import deepcopy
from dataclasses import replace
from dengine_sm import after_commit, task

@task
def greet(users: list[User]) -> None: ...

@task
async def send_back(user: User) -> None:
    await send(Site.take, "self.users[1] = user", deepcopy(user))
"""
BODY = "dataclasses.dataclass\nclass User:"
KINDS = {
    "dataclass": [],
    "frozen": [(BODY, "dataclasses.dataclass(frozen=True)\nclass User:")],
    "model": [(f"@{BODY}", "class User(pydantic.BaseModel):")],
    "tuple": [
        (f"@{BODY}", "class User(NamedTuple):"),
        ("dataclasses.field(default_factory=list)", "[]"),
    ],
}
FILL = (
    "for n in 1, 2: self.users[n] = User(name=f'u{n}', credit=n * 100, visited=[Address('x', n)])\n"
    "self.named['a'], self.owner = deepcopy(self.users[1]), deepcopy(self.users[1])\n"
    "self.queue[:] = map(deepcopy, self.users.values())"
)
STATE = "self.users, self.named, self.queue, self.owner"
LOST = r"lacks the field (User.credit|Address.zip)"


async def releases(directory, kind="dataclass"):
    """Return old and new code, after the new code has stored credits of 100 and 200."""
    old = source(*KINDS[kind], Site=TAKE, more=MORE)
    indexed = "table()", "table(indexes=['credit'])"
    newer = {"User": "credit: int = 0", "Address": "zip: int = 0"}
    new = source(*KINDS[kind], indexed, Site=TAKE, more=MORE, **newer)
    return await prepared(directory, (old, "pass"), (new, FILL))


async def send(node, caller, code, user="User(name='Ann', visited=[Address('x')])"):
    """Send a call as a process with the caller's code encodes it."""
    argument = eval(user, caller.take.function.__globals__)
    return result_of(caller.take, await node.propose(caller.take.to_bytes((code, argument), {})))


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
async def test_an_older_callers_record_keeps_the_fields_of_the_one_it_overwrites(tmp_path, kind):
    old, new = await releases(tmp_path, kind)

    async with node_of(new, tmp_path) as node:
        for place in "users[1]", "named['a']", "owner", "users[3]":
            await send(node, old, f"self.{place} = user")

        users = "self.users[1], self.named['a'], self.owner, self.users[3]"
        shown = f"[(one.name, one.credit, one.visited[0].zip) for one in ({users})]"
        assert await node.query(new.show, shown) == repr([("Ann", 100, 1)] * 3 + [("Ann", 0, 0)])
        assert await node.query(new.show, "[*self.users.index('credit').find(100).keys()]") == "[1]"


@pytest.mark.parametrize(
    ("code", "credit"),
    [
        ("self.users[2] = user; self.users[1].credit -= 5", 95),
        ("self.users[2] = user; self.users[1].name = 'Eve'", 100),
        ("self.users[1].name = user.name; del self.users[2]", 100),
        ("self.users[1] = user; self.users[2].age = self.users[1].credit", 100),
        ("self.users[1] = user; assert user.credit", 100),
    ],
)
async def test_newer_code_works_with_the_stored_value_for_an_older_caller(tmp_path, code, credit):
    old, new = await releases(tmp_path)

    async with node_of(new, tmp_path) as node:
        await send(node, old, code)

        assert await node.query(new.show, "self.users[1].credit") == str(credit)


async def test_a_current_caller_resets_a_field(tmp_path):
    _, new = await releases(tmp_path)

    async with node_of(new, tmp_path) as node:
        await send(node, new, "self.users[1] = user")

        assert await node.query(new.show, "self.users[1].credit") == "0"


async def test_an_older_callers_command_fails_where_it_would_lose_a_field(tmp_path):
    old, new = await releases(tmp_path)
    codes = [
        "self.users[1] = replace(user, age=1)",
        "self.users[1] = user; self.users[2] = deepcopy(user)",
        "del self.users[1]; self.users[3] = user",
        "self.queue[0] = user",
        "user.credit += 10; self.users[1] = user",
        "self.users[1].credit = user.credit",
        "self.users[1].credit = user.credit + 10",
        "self.users[1] = replace(self.users[1], credit=user.credit + 10)",
        "del self.users[1]; self.users[2] = user",
        "for name, value in vars(user).items(): setattr(self.owner, name, value)",
        "self.queue[0].visited[0].zip = user.visited[0].zip",
        "self.named['b'] = user; self.named['a'].credit = user.credit",
    ]

    async with node_of(new, tmp_path) as node:
        before = await node.query(new.show, STATE)
        for code in codes:
            print(code)
            with pytest.raises(CommandFailed, match=LOST):
                await send(node, old, code)

            assert await node.query(new.show, STATE) == before


@pytest.mark.parametrize("runs_in", ["old", "new"])
async def test_a_timer_with_a_record_of_older_code_keeps_the_stored_value(tmp_path, runs_in):
    old, new = await releases(tmp_path)
    code = "self.call_later(timedelta(minutes=1), Site.take, 'self.users[1] = user', user)"
    clock = ManualClock()

    async with builder(old if runs_in == "old" else new, tmp_path).clock(clock).build() as node:
        await send(node, old, code)
    async with builder(new, tmp_path).clock(clock).build() as node:
        clock.advance(120)
        await node.execute(new.do, "pass")

        assert (
            await node.query(new.show, "self.users[1].name, self.users[1].credit") == "('Ann', 100)"
        )


LOSING_COPIES = {
    "dataclass": [
        "self.named['b'] = deepcopy(self.users[1]); del self.users[1]",
        "self.named['b'] = u = self.users.pop(1); self.users[1] = deepcopy(u)",
        "u = self.users; u[3] = one = u.pop(1); u[1] = deepcopy(one); u[1].age = 1",
        "self.users[2] = replace(self.users.pop(1))",
        "u = self.users; u[1], u[2] = deepcopy(u[2]), deepcopy(u[1])",
        "u = replace(self.users[1]); self.users.clear(); self.users[1] = u",
        "u = replace(self.named['a']); self.named.clear(); self.named['a'] = u",
        "self.queue.append(replace(self.owner)); self.owner = None",
        "after_commit(greet, [replace(self.users.pop(1), visited=[])])",
    ],
    "frozen": [
        "self.users[1] = replace(self.users.pop(1), age=1)",
        "u = self.users; u[1], u[2] = replace(u[2]), replace(u[1])",
    ],
    "model": [
        "self.users[3] = self.named.pop('a').model_copy()",
        "u = self.users; u[1], u[2] = u[2].model_copy(), u[1].model_copy()",
    ],
    "tuple": [
        "self.queue.append(self.queue.pop(0)._replace(age=1))",
        "self.owner = self.users[2]._replace(visited=[])",
    ],
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
async def test_a_copy_by_older_code_loses_no_field(tmp_path, kind):
    old, new = await releases(tmp_path, kind)
    before = await run(new, tmp_path, show=STATE)

    async with node_of(old, tmp_path) as node:
        for code in LOSING_COPIES[kind]:
            print(code)
            with pytest.raises(CommandFailed, match=LOST):
                await node.execute(old.do, code)

    assert await run(new, tmp_path, show=STATE) == before


@pytest.mark.slow
@pytest.mark.parametrize("runs_in", ["old", "new"])
async def test_a_timer_that_would_lose_a_field_waits_only_in_older_code(tmp_path, caplog, runs_in):
    old, new = await releases(tmp_path)
    inner = "self.users[3] = replace(user); del self.users[1]"
    clock, is_new = ManualClock(), runs_in == "new"

    async with builder(old, tmp_path).clock(clock).build() as node:
        await send(node, old, f"self.call_later(timedelta(minutes=1), Site.take, {inner!r}, user)")
    machine = new if is_new else old
    async with builder(machine, tmp_path).clock(clock).build() as node:
        clock.advance(120)
        await node.execute(machine.do, "pass")

        shown = "[*self.users], len(self.timers), len(self.__scope__.timers.parked)"
        assert await node.query(machine.show, shown) == repr(([1, 2], 1, int(is_new)))
        assert (await node.describe_machine())["timers"].get("waiting_count", 0) == int(not is_new)
    assert ("timer 1 is quarantined, because older code" in caplog.text) == is_new
    assert ("waits for a deploy" in caplog.text) != is_new


async def test_older_code_swaps_records_and_overwrites_them_with_their_own_copies(tmp_path):
    old, new = await releases(tmp_path)
    swap = "u = self.users; u[1], u[2] = u[2], u[1]"

    await run(old, tmp_path, swap)
    await run(old, tmp_path, "self.users[1] = deepcopy(self.users[1])")
    await run(old, tmp_path, "self.users[2] = replace(self.users[2], age=1)")

    shown = "[(one.name, one.credit) for one in self.users.values()]"
    assert await run(new, tmp_path, show=shown) == "[('u2', 200), ('u1', 100)]"


@pytest.mark.parametrize(("kind", "is_local"), spread(KINDS, [True, False]))
async def test_a_task_sends_an_older_callers_record_back(tmp_path, kind, is_local):
    old, new = await releases(tmp_path, kind)

    async with node_of(new, tmp_path) as node:

        async def propose(call, *args):
            result_of(call, await node.propose(call.to_bytes(args, {})))

        async def shown(code):
            return eval(await node.query(new.show, code))

        new.take.function.__globals__["send"] = node.execute if is_local else propose
        await send(node, old, "after_commit(send_back, user)")
        await until_async(lambda: shown("self.users[1].name == 'Ann'"))
        assert await shown("self.users[1].credit, self.users[1].visited[0].zip") == (100, 1)

        await send(node, new, "after_commit(send_back, user)", "User(name='Bob')")
        await until_async(lambda: shown("self.users[1].name == 'Bob'"))
        assert await shown("self.users[1].credit") == 0


@pytest.mark.slow
async def test_position_in_a_list_is_no_identity(tmp_path):
    old, new = await releases(tmp_path)

    await run(old, tmp_path, "self.queue[:] = [deepcopy(one) for one in self.queue[::-1]]")
    twins = "self.queue[0].name = self.queue[1].name"
    assert await run(new, tmp_path, twins, "[one.credit for one in self.queue]") == "[200, 100]"
    with pytest.raises(CommandFailed, match=LOST):
        await run(old, tmp_path, "self.queue[:] = [deepcopy(self.queue[1])]")


async def test_older_code_moves_one_record_and_inserts_another(tmp_path):
    old, new = await releases(tmp_path)

    await run(old, tmp_path, "self.named['b'] = self.users.pop(2); self.users[3] = User('eve')")

    assert (
        await run(new, tmp_path, show="self.named['b'].credit, self.users[3].credit") == "(200, 0)"
    )


OPEN = f"@{BODY}", "class User(pydantic.BaseModel, extra='allow'):"


@pytest.mark.slow
async def test_an_extra_key_that_becomes_a_field_has_one_place(tmp_path):
    old, new = site(OPEN), site(OPEN, User="born: date | None = None")
    await run(old, tmp_path, "self.owner = User(name='ann', born='2000-01-02')")
    shown = "self.owner.born.year, self.owner.model_dump()['born'].year, self.owner.model_extra"

    assert await run(new, tmp_path, "pass", shown) == "(2000, 2000, {})"
    assert (
        await run(new, tmp_path, "self.owner.born = date(1999, 1, 1)", shown) == "(1999, 1999, {})"
    )
    with pytest.raises(CommandFailed, match=r"User\.born, .* stores an extra key of that name"):
        await run(old, tmp_path, "self.owner.born = '1980-01-01'")


@pytest.mark.slow
async def test_a_renamed_field_does_not_hide_an_extra_key(tmp_path):
    await run(site(OPEN), tmp_path, "self.owner = User(name='ann', age=3, years=4)")
    new = site(OPEN, ("age: int", "years: Annotated[int, StoredAs('age')]"))

    with pytest.raises(CommandFailed, match="years: is a renamed field and a stored extra key"):
        await run(new, tmp_path, "self.owner")


async def test_two_fields_of_a_rejection_cannot_share_a_stored_name(tmp_path):
    more = "class Full(Rejected):\n    a: int\n    b: Annotated[int, StoredAs('a')]"

    with pytest.raises(CommandFailed, match="a and b are both stored as 'a'"):
        await run(small_site(more=more), tmp_path, "raise Full(a=1, b=2)")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["Plan", "Tier"])
async def test_a_rollback_restores_the_sort_order_beside_an_addition(tmp_path, name):
    edits = ("Plan(Enum)", "Plan(IntEnum)"), ("table()", "table(indexes=['plan', 'seat'])")
    seat = "seat: 'Seat | None' = None"
    others = "    named: dict[str, User]\n    queue: list[User]\n    owner: User | None\n"
    edits += ("Table[Seat, int]", "Table[Plan, int]"), (others, "")
    old = site(*edits, Plan="PRO = 2", User=seat, Seat="letter: str")
    swapped = ("FREE = 1", "FREE = 3"), ("row: int", "letter: str"), ("class Plan", f"class {name}")
    more = {"Plan": f"PRO = 2\n    TEAM = 1\nPlan = {name}", "Seat": "row: int"}
    new = site(*edits, *swapped, User=f"{seat}\n    nick: str = ''", **more)
    put = "self.users[%d] = User('', plan=Plan.%s, seat=Seat(row=%d, letter='%s'))"
    await run(old, tmp_path, put % (1, "FREE", 1, "z") + "; self.seats[Plan.FREE] = 1")
    await run(new, tmp_path, put % (2, "PRO", 2, "a") + "; self.seats[Plan.PRO] = 2")
    await run(new, tmp_path, "self.seats[Plan.TEAM] = 3")

    shown = "[[*self.users.index(one).range().keys()] for one in ('plan', 'seat')]"
    assert await run(old, tmp_path, "self.seats[Plan.FREE] += 10", shown) == "[[1, 2], [1, 2]]"
    assert await run(new, tmp_path, "pass", shown) == "[[2, 1], [2, 1]]"
    assert await run(new, tmp_path, show="[*self.seats.values()]") == "[3, 2, 11]"


@pytest.mark.slow
@pytest.mark.slow
async def test_an_older_client_keeps_a_newer_field(tmp_path):
    old, new = await releases(tmp_path)
    user = old.take.function.__globals__["User"](
        "Ann", visited=[old.take.function.__globals__["Address"]("x")]
    )

    async with node_of(new, tmp_path) as node, NodeServer(node) as server:
        async with Client(server.address) as client:
            await client.execute(old.take, "self.users[2] = user", user)

        assert (
            await node.query(new.show, "self.users[2].name, self.users[2].credit") == "('Ann', 200)"
        )

"""After a rollback, harmless code runs, suspect code fails, and jobs carry newer fields."""

from __future__ import annotations

import os

import pytest
from support.applications import application_of, builder, node_of, program
from support.newer_fields import (
    CREDIT,
    CREDITS,
    MORE,
    TAKE,
    UNUSED,
    release,
    releases,
    send,
)
from support.polling import until_async
from support.site import prepared, run, site
from support.variants import spread

from dengine_sm import CommandFailed, ManualClock
from dengine_sm.application._model import tasks

pytestmark = pytest.mark.one_python

BODY = "dataclasses.dataclass\nclass User:"
KINDS = {
    "dataclass": [],
    "model": [(f"@{BODY}", "class User(pydantic.BaseModel):")],
    "tuple": [
        (f"@{BODY}", "class User(NamedTuple):"),
        ("dataclasses.field(default_factory=list)", "[]"),
    ],
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "credits"),
    [
        ("del self.users[1]", {2: 200}),
        ("self.users.add(user)", {1: 100, 2: 200, 3: 0}),
        ("self.users[1] = user", {1: 100, 2: 200}),
        ("self.users[3] = deepcopy(self.users[1])", {1: 100, 2: 200, 3: 0}),
        ("self.users[1] = deepcopy(self.users[1])", {1: 100, 2: 200}),
        ("self.users[1] = replace(self.users[1], visited=[])", {1: 100, 2: 200}),
        ("self.users = {3: self.users[1], 2: self.users[2], 4: user}", {2: 200, 3: 100, 4: 0}),
        ("self.queue = [User('eve'), *self.queue]", {1: 100, 2: 200}),
        ("del self.users[1]; self.users[2].visited.append(self.queue[0].visited.pop())", {2: 200}),
        ("later(self, 'pass', self.users.pop(1))", {2: 200}),
    ],
)
async def test_harmless_older_code_runs(tmp_path, code, credits):
    old, new = await releases(tmp_path)

    async with node_of(old, tmp_path) as node:
        await send(node, old, code)

    assert await run(new, tmp_path, show=CREDITS) == repr(credits)


async def test_code_that_knows_a_field_does_not_change_it_for_an_older_caller(tmp_path):
    old, new = await releases(tmp_path)
    code = "self.users[1].credit += 1; self.users.add(user)"

    async with node_of(new, tmp_path) as node:
        with pytest.raises(CommandFailed, match="Declare the field in the caller's code"):
            await send(node, old, code)
        await send(node, new, code)

        assert await node.query(new.show, CREDITS) == "{1: 101, 2: 200, 3: 0}"


IN_DOUBT = [
    "del self.users[1]; self.users.add(User('eve'))",
    "del self.users[1]; self.users.add(user)",
    "del self.users[1]; self.users[1] = User('eve')",
    "del self.users[1]; self.users[2] = replace(self.users[2], age=31)",
    "self.users = {2: self.users[1], 3: User('eve')}",
    "self.users.clear(); self.users[1] = User('eve')",
    "self.queue = [*self.queue[1:], User('eve')]",
    "self.queue.append(User('eve')); self.queue.pop(0)",
    "self.queue[:] = [*self.queue[1:], User('eve')]",
    "self.queue.extend(self.users.values()); self.users = {1: User('eve')}",
    "self.users[1] = replace(self.users[2], age=2000, visited=[])",
    "self.users[3] = replace(self.users.pop(1), name='new', visited=[])",
    "self.users[1].visited = [Address(one.city.upper()) for one in self.users[1].visited]",
    "self.users[1].home = Address(self.users[1].visited.pop().city)",
    "after_commit(greet, [one := self.users.pop(1)]); self.users[3] = User(one.name)",
    "del self.users[1]; self.users[3] = user",
]


async def test_a_record_that_may_be_a_copy_is_refused(tmp_path):
    old, new = await releases(tmp_path)
    before = await run(new, tmp_path, show="self.users, self.queue")

    async with node_of(old, tmp_path) as node:
        for code in IN_DOUBT:
            print(code)
            with pytest.raises(CommandFailed, match=r"would lose .* in place, or declare"):
                await send(node, old, code)

    assert await run(new, tmp_path, show="self.users, self.queue") == before


async def test_a_conversion_to_another_class_loses_no_field_of_the_same_name(tmp_path):
    old, _ = await prepared(
        tmp_path,
        (release(), "pass"),
        (release(User=CREDIT, Address=CREDIT), "self.users[1] = User('u1', credit=100)"),
    )
    convert = "self.queue[0].visited.append(Address(self.users.pop(1).name))"
    await run(old, tmp_path, "self.queue.append(User('eve'))")

    with pytest.raises(CommandFailed, match=r"User\.credit, and would lose"):
        await run(old, tmp_path, convert)


async def test_older_code_deletes_a_record_and_inserts_one_of_an_unrelated_class(tmp_path):
    old, new = await releases(tmp_path)
    await run(old, tmp_path, "self.users[1].visited.clear()")

    await run(old, tmp_path, "del self.users[1]; self.users[2].home = Address('x')")

    assert await run(new, tmp_path, show=CREDITS) == "{2: 200}"


@pytest.mark.parametrize(
    "code",
    [
        "self.users = {1: User('u1'), 2: self.users[2]}",
        "self.queue = [User(one.name[:1] + '1') for one in self.queue]",
        "self.users[3] = replace(self.users.pop(1), name='new')",
    ],
)
async def test_an_assignment_or_an_edited_move_loses_no_field(tmp_path, code):
    old, _ = await releases(tmp_path)

    with pytest.raises(CommandFailed, match="would lose its value"):
        await run(old, tmp_path, code)


async def test_a_callers_copy_of_a_removed_record_is_refused(tmp_path):
    old, _ = await releases(tmp_path)

    async with node_of(old, tmp_path) as node:
        with pytest.raises(CommandFailed, match=r"removes such a .*, and stores a built record"):
            user = "User('u1', 30, visited=[Address('c1')])"
            await send(node, old, "del self.users[1]; self.users[3] = user", user)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "runs_in"), spread(KINDS, ["old", "new", "newer"]))
async def test_a_timer_carries_the_newer_fields(tmp_path, kind, runs_in):
    old, new = await releases(tmp_path, *KINDS[kind])
    fields = {"User": f"{CREDIT}\n    rank: int = 5", "Address": "zip: int = 0"}
    newer = program(release(*KINDS[kind], **fields)).Site
    clock, machine = ManualClock(), {"old": old, "new": new, "newer": newer}[runs_in]
    again = "later(self, 'self.users[2] = user', user)"

    async with builder(old, tmp_path).clock(clock).build() as node:
        await node.execute(old.do, f"later(self, {again!r}, self.users.pop(1))")
    async with builder(machine, tmp_path).clock(clock).build() as node:
        for _ in range(2):
            clock.advance(120)
            await node.execute(machine.do, "pass")

    shown = "[(one.name, one.credit, one.visited[0].zip) for one in self.users.values()]"
    assert await run(newer, tmp_path, show=shown) == "[('u1', 100, 1)]"


async def test_a_timer_carries_a_default_and_leaves_a_later_field_alone(tmp_path):
    old, _ = await releases(tmp_path)
    newer = program(release(User=f"{CREDIT}\n    rank: int = 0", Address="zip: int = 0")).Site
    clock = ManualClock()

    async with builder(old, tmp_path).clock(clock).build() as node:
        await node.execute(old.do, "self.users[3] = User('u3')")
        await node.execute(old.do, "later(self, 'self.users[2] = user', self.users[3])")
    async with builder(newer, tmp_path).clock(clock).build() as node:
        await node.execute(newer.do, "self.users[2].rank = 9")
    async with builder(old, tmp_path).clock(clock).build() as node:
        clock.advance(120)
        await node.execute(old.do, "pass")

    shown = "self.users[2].name, self.users[2].credit, self.users[2].rank"
    assert await run(newer, tmp_path, show=shown) == "('u3', 0, 9)"


@pytest.mark.parametrize(("kind", "runs_in"), spread(KINDS, ["old", "new"]))
async def test_a_task_carries_the_newer_fields(tmp_path, kind, runs_in):
    old, new = await releases(tmp_path, *KINDS[kind])
    machine = old if runs_in == "old" else new
    greeted = machine.take.function.__globals__["greeted"]
    code = "greet.function.__module__ = %r; after_commit(greet, [self.users[1], User(name='eve')])"

    async with node_of(old, tmp_path) as node:
        # Both programs are in this process, so the task's module chooses the one that runs it.
        await node.execute(old.do, code % machine.__module__)
        await until_async(lambda: greeted)

    credits = [None, None] if runs_in == "old" else [100, 0]
    assert [getattr(one, "credit", None) for one in greeted] == credits
    assert [one.name for one in greeted] == ["u1", "eve"]


MAIL = """
from dengine_sm.application import pending_tasks

is_down = False

@task(retry_delay=timedelta(hours=1))
def mail(users: list[User]) -> None:
    if is_down:
        raise OSError
    for one in users:
        greeted.append((one.name, getattr(one, "credit", None), getattr(one, "rank", None)))
"""


@pytest.mark.slow
@pytest.mark.parametrize("is_marked", [True, False])
async def test_a_task_with_newer_fields_waits_beside_those_of_old_code(
    tmp_path, monkeypatch, is_marked
):
    async def sent_by(fields, code, waiting, *, is_down=False):
        machine = site(*UNUSED, Site=TAKE, User=fields, more=MORE + MAIL)
        names = machine.take.function.__globals__
        names["is_down"], names["mail"].function.__module__ = is_down, "mails"
        monkeypatch.setitem(tasks.Task._known, "mail", {"mails": names["mail"]})
        async with builder(machine, tmp_path).clock(clock).build() as node:
            clock.advance(7200)
            await node.execute(machine.do, code)
            await node._core.runner.wait_idle()
            assert len(application_of(node).state.waiting_tasks) == waiting
        return sorted(names["greeted"])

    clock, first, second = ManualClock(), CREDIT, f"{CREDIT}\n    rank: int = 0"
    mail = "after_commit(mail, [self.users[%d]]);"
    fill = "for n in range(4): self.users[n] = User(f'u{n}', credit=n * 100, rank=n)\n"
    await sent_by("", "pass", 0)
    await sent_by(first, "pass", 0)
    await sent_by(second, fill + mail % 3, 0, is_down=True)
    await sent_by(first, mail % 2, 1, is_down=True)

    with monkeypatch.context() as patch:
        if not is_marked:  # as in 0.5.0
            patch.setattr(tasks, "_mark_of", lambda _: os.urandom(4).hex())
        oldest = await sent_by("", mail % 0 + mail % 1, 2 if is_marked else 4)
    between = await sent_by(first, "pass", 1 if is_marked else 3)
    newest = await sent_by(second, "pass", 0)

    assert between == [("u2", 200, None)]
    if is_marked:
        assert (oldest, newest) == ([("u0", None, None), ("u1", None, None)], [("u3", 300, 3)])
    else:
        assert (oldest, newest) == ([], [("u0", 0, 0), ("u1", 100, 1), ("u3", 300, 3)])


@pytest.mark.slow
async def test_a_timer_with_newer_fields_waits_beside_one_of_old_code(tmp_path):
    (old, new), clock = await releases(tmp_path), ManualClock()
    code = "later(self, 'self.users[%d] = user', self.users[%d])"

    for machine, keys, due in (new, (8, 1), []), (old, (9, 2), [9]):
        async with builder(machine, tmp_path).clock(clock).build() as node:
            await node.execute(machine.do, code % keys)
            clock.advance(120 * len(due))
            await node.execute(machine.do, f"assert [*self.users] == {[1, 2, *due]}")
    async with builder(new, tmp_path).clock(clock).build() as node:
        clock.advance(120)
        await node.execute(new.do, "pass")

    assert await run(new, tmp_path, show=CREDITS) == "{1: 100, 2: 200, 8: 100, 9: 200}"


async def test_a_timer_stores_a_copy_of_its_argument_where_that_loses_nothing(tmp_path):
    (old, new), clock = await releases(tmp_path), ManualClock()
    code = "later(self, 'self.users[%d] = replace(user, age=5)', self.users[%d]);"

    async with builder(old, tmp_path).clock(clock).build() as node:
        await node.execute(old.do, "self.users[3] = User('u3')")
        await node.execute(old.do, code % (1, 1) + code % (3, 3) + code % (4, 3))
        clock.advance(120)
        await node.execute(
            old.do, "assert [one.age for one in self.users.values()] == [5, 30, 5, 5]"
        )

    assert await run(new, tmp_path, show=CREDITS) == "{1: 100, 2: 200, 3: 0, 4: 0}"


@pytest.mark.parametrize(
    ("copy", "credits"),
    [
        ("self.users[9] = replace(user, age=5)", {2: 200, 9: 100}),
        ("self.users[9] = replace(user); after_commit(greet, [user])", {2: 200, 9: 100}),
        ("self.users[2] = replace(user)", {2: 100}),
    ],
)
async def test_a_timer_that_would_store_a_copy_of_its_argument_waits(
    tmp_path, caplog, copy, credits
):
    (old, new), clock = await releases(tmp_path), ManualClock()
    code = f"later(self, {copy!r}, self.users.pop(1))"

    async with builder(old, tmp_path).clock(clock).build() as node:
        await node.execute(old.do, code)
        clock.advance(120)
        await node.execute(old.do, "assert 9 not in self.users")
    async with builder(new, tmp_path).clock(clock).build() as node:
        clock.advance(120)
        await node.execute(new.do, "pass")

    assert "would lose its value" in caplog.text
    assert await run(new, tmp_path, show=CREDITS) == repr(credits)


SENDS_BACK = """
@task
async def send_back(user: User) -> None:
    greeted.append(user)
    await node.execute(Site.take, "self.users[9] = user", user)
"""


async def test_a_task_that_would_send_its_argument_back_waits(tmp_path, caplog):
    await releases(tmp_path)
    old = site(*UNUSED, Site=TAKE, more=MORE + SENDS_BACK)
    caplog.set_level("INFO", "dengine_sm")

    async with node_of(old, tmp_path) as node:
        old.take.function.__globals__["node"] = node
        await node.execute(old.do, "after_commit(send_back, self.users.pop(1))")
        await until_async(lambda: "waits for a deploy" in caplog.text or "failed" in caplog.text)
        await node.execute(old.do, "assert 9 not in self.users")

    assert "whose call cannot carry that field" in caplog.text

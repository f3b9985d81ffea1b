"""A `TypedDict` that gains an optional key, which older callers must not erase."""

import pytest
from support.applications import node_of
from support.migrations import shop

from dengine_sm import CommandFailed
from dengine_sm._base.codec import encode
from dengine_sm.application._model.operations import result_of

BODY = """users: dict[int, User]
        @command
        def put(self, key: int, user: User) -> None: self.users[key] = user"""
NICKED = {"name": "a", "nick": "n"}


def release(more=""):
    head = "from typing import NotRequired, TypedDict\nclass User(TypedDict):"
    return shop(BODY, f"{head}\n    name: str; age: NotRequired[int]; {more}").Shop


@pytest.fixture
async def service(tmp_path):
    """The old and the new class, and a node of the new one. Only user 1 has the new key."""
    old, new = release(), release("nick: NotRequired[str]")
    async with node_of(old, tmp_path) as node:
        await node.execute(old.put, 2, {"name": "b", "age": 5})
        await node.execute(old.do, "self.call_later(timedelta(9), Shop.put, 1, {'name': 'timer'})")
    async with node_of(new, tmp_path) as node:
        await node.execute(new.put, 1, NICKED)
        yield old, new, node


async def put(node, caller, *args, lists_keys=True):
    """Send a call as another process would. One of release 0.14.0 does not list its keys."""
    data = caller.put.to_bytes(args, {}) if lists_keys else encode(caller.put.fields(args, {}))
    return result_of(caller.put, await node.propose(data))


@pytest.mark.parametrize("lists_keys", [True, False])
async def test_an_older_caller_may_do_anything_but_erase_the_key(service, lists_keys):
    old, new, node = service

    with pytest.raises(CommandFailed, match=r"its caller lacks the field User\.nick"):
        await put(node, old, 1, {"name": "x"}, lists_keys=lists_keys)
    for key in 2, 3:
        await put(node, old, key, {"name": "x"}, lists_keys=lists_keys)

    users = await node.query(new.ask, "[*map(self.users.get, (1, 2, 3))]")
    assert eval(users) == [NICKED, {"name": "x"}, {"name": "x"}]


async def test_a_caller_that_knows_the_key_may_change_and_erase_it(service):
    _, new, node = service

    await put(node, new, 1, {"name": "a", "nick": "other"}, lists_keys=False)
    await put(node, new, 1, {"name": "a"})

    assert await node.query(new.ask, "self.users[1]") == "{'name': 'a'}"


async def test_an_older_timer_does_not_erase_the_key(service):
    _, new, node = service

    await node.execute(new.do, "self.timers[1] = (0, 0, self.timers[1][2])  # due at once")
    await node.execute(new.do, "")

    assert eval(await node.query(new.ask, "self.users[1], [*self.__scope__.timers.parked]")) == (
        NICKED,
        [1],
    )

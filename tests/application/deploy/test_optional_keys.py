"""A `TypedDict` that gains an optional key, which older callers must not erase."""

from functools import partial

import pytest
from support.applications import node_of, program
from support.migrations import shop
from support.polling import until_result

from dengine_sm import CommandFailed
from dengine_sm.application import Task
from dengine_sm.application._model.operations import result_of
from dengine_sm.config import NodeConfig, NodeSection
from dengine_sm.node import NodeBuilder

BODY = """users: dict[int, User]
        @command
        def put(self, key: int, user: User) -> None: self.users[key] = user"""
NICK = "nick: NotRequired[str]"
NICKED = {"name": "a", "nick": "n"}


def release(more=""):
    head = "from typing import NotRequired, TypedDict\nclass User(TypedDict):"
    return shop(BODY, f"{head}\n    name: str; age: NotRequired[int]; {more}").Shop


@pytest.fixture
async def service(tmp_path):
    """The old and the new class, and a node of the new one. Only user 1 has the new key."""
    old, new = release(), release(NICK)
    async with node_of(old, tmp_path) as node:
        await node.execute(old.put, 2, {"name": "b", "age": 5})
        await node.execute(old.do, "self.call_later(timedelta(9), Shop.put, 1, {'name': 'timer'})")
    async with node_of(new, tmp_path) as node:
        await node.execute(new.put, 1, NICKED)
        yield old, new, node


async def put(node, caller, *args):
    """Send a call as another process would."""
    data = caller.put.to_bytes(args, {})
    return result_of(caller.put, await node.propose(data))


async def test_an_older_caller_may_do_anything_but_erase_the_key(service):
    old, new, node = service

    with pytest.raises(CommandFailed, match=r"its caller lacks the field User\.nick"):
        await put(node, old, 1, {"name": "x"})
    for key in 2, 3:
        await put(node, old, key, {"name": "x"})

    users = await node.query(new.ask, "[*map(self.users.get, (1, 2, 3))]")
    assert eval(users) == [NICKED, {"name": "x"}, {"name": "x"}]


async def test_a_caller_without_a_typed_dict_does_not_erase_the_key(service):
    _, new, node = service
    caller = shop(BODY, "import dataclasses\n@dataclasses.dataclass\nclass User:\n    name: str")

    with pytest.raises(CommandFailed, match=r"its caller lacks the field User\.nick"):
        await put(node, caller.Shop, 1, caller.User("x"))
    await put(node, caller.Shop, 3, caller.User("x"))

    users = await node.query(new.ask, "self.users[1], self.users[3]")
    assert eval(users) == (NICKED, {"name": "x"})


async def test_a_caller_that_knows_the_key_may_change_and_erase_it(service):
    _, new, node = service

    await put(node, new, 1, {"name": "a", "nick": "other"})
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


TASKS = """
from datetime import timedelta
from typing import NotRequired, TypedDict
from dengine_sm import PermanentError, after_commit, on_failure, task

class User(TypedDict):
    name: str; age: NotRequired[int]; {more}

SEND = []

async def save(key: int, user: User) -> None:
    await SEND[0](key, user)

async def save_all(users: dict[int, User]) -> None:
    for key, user in users.items():
        await SEND[0](key, user)

save.__module__ = save_all.__module__ = "in_both_releases"
save, save_all = map(task(attempts=1), (save, save_all))

class Shop(Machine):
    users: dict[int, User]

    @command
    def put(self, key: int, user: User) -> None:
        self.users[key] = user

    @command
    def put_later(self, key: int, user: User) -> None:
        after_commit(save, key, user)

    @command
    def put_by_timer(self, key: int, user: User) -> None:
        self.call_later(timedelta(), Shop.put, key, user)

    @command
    def put_all(self, users: dict[int, User | None]) -> None:
        self.users.update(users)

    @command
    def put_two_later(self, key: int, user: User) -> None:
        after_commit(save_all, {{key: user, key + 10: self.users[3]}})

    @command
    def put_two_by_timer(self, key: int, user: User) -> None:
        self.call_later(timedelta(), Shop.put_all, {{key: user, key + 10: self.users[3]}})

    @on_failure(save)
    @command
    def give_up(self, key: int, user: User) -> None:
        self.users[key] = user

    @query
    def settled(self) -> dict[int, User] | None:
        tasks = [task for task in pending_tasks(self) if task.state != "failed"]
        is_waiting = tasks or len(self.timers) > len(self.__scope__.timers.parked)
        return None if is_waiting else dict(self.users)
"""


def release_with_task(monkeypatch, more):
    monkeypatch.setattr(Task, "_known", {})
    return program("from dengine_sm.application import pending_tasks", TASKS.format(more=more))


@pytest.mark.parametrize("is_encoded", [True, False])
async def test_only_an_older_task_leaves_the_key_alone(tmp_path, monkeypatch, is_encoded):
    def node_without_tasks(code):
        config = NodeConfig(node=NodeSection(data_dir=tmp_path, run_tasks=False))
        return NodeBuilder(config).state_machine(code.Shop).build()

    async def send(key, user):
        if is_encoded:
            await put(node, new.Shop, key, user)
        else:
            await node.execute(new.Shop.put, key, user)

    old = release_with_task(monkeypatch, "")
    async with node_without_tasks(old) as node:
        for key in 1, 2:
            await node.execute(old.Shop.put_later, key, {"name": "old task"})
    new = release_with_task(monkeypatch, NICK)
    new.SEND.append(send)
    async with node_without_tasks(new) as node:
        for key in 1, 3:
            await node.execute(new.Shop.put, key, NICKED)
        await node.execute(new.Shop.put_later, 3, {"name": "new task"})

    node = node_of(new.Shop, tmp_path)
    async with node:
        users = await until_result(lambda: node.query(new.Shop.settled), bool)

    # Neither the older task nor the command that runs for its failure has erased the key.
    assert users == {1: NICKED, 2: {"name": "old task"}, 3: {"name": "new task"}}


@pytest.mark.parametrize("job", ["put_later", "put_by_timer"])
async def test_a_job_does_not_erase_the_key_for_an_older_caller(tmp_path, monkeypatch, job):
    old, new = release_with_task(monkeypatch, ""), release_with_task(monkeypatch, NICK)
    node = node_of(new.Shop, tmp_path)
    new.SEND.append(partial(node.execute, new.Shop.put))

    async with node:
        for key in 1, 3:
            await node.execute(new.Shop.put, key, NICKED)
        for key, caller, name in (1, old, "old"), (2, old, "old"), (3, new, "new"):
            call = getattr(caller.Shop, job)
            result_of(call, await node.propose(call.to_bytes((key, {"name": name}), {})))
        users = await until_result(lambda: node.query(new.Shop.settled), bool)

    assert users == {1: NICKED, 2: {"name": "old"}, 3: {"name": "new"}}


@pytest.mark.parametrize("job", ["put_two_later", "put_two_by_timer"])
async def test_a_job_does_not_erase_the_key_beside_a_record_with_it(tmp_path, monkeypatch, job):
    old, new = release_with_task(monkeypatch, ""), release_with_task(monkeypatch, NICK)
    call = getattr(old.Shop, job)
    node = node_of(new.Shop, tmp_path)
    new.SEND.append(partial(node.execute, new.Shop.put))

    async with node:
        for key in 1, 3:
            await node.execute(new.Shop.put, key, NICKED)
        for key in 1, 2:
            result_of(call, await node.propose(call.to_bytes((key, {"name": "old"}), {})))
        users = await until_result(lambda: node.query(new.Shop.settled), bool)

    assert users == {1: NICKED, 2: {"name": "old"}, 3: NICKED, 12: NICKED}


async def test_a_task_of_old_code_that_carries_the_key_does_not_erase_it(tmp_path, monkeypatch):
    config = NodeConfig(node=NodeSection(data_dir=tmp_path, run_tasks=False))
    old, new = release_with_task(monkeypatch, ""), release_with_task(monkeypatch, NICK)

    async with node_of(old.Shop, tmp_path):
        pass
    async with node_of(new.Shop, tmp_path) as node:
        for key in 1, 3:
            await node.execute(new.Shop.put, key, NICKED)

    old = release_with_task(monkeypatch, "")
    async with NodeBuilder(config).state_machine(old.Shop).build() as node:
        for key in 1, 2:
            await node.execute(old.Shop.put_two_later, key, {"name": "old"})

    new = release_with_task(monkeypatch, NICK)
    node = node_of(new.Shop, tmp_path)
    new.SEND.append(partial(node.execute, new.Shop.put))
    async with node:
        users = await until_result(lambda: node.query(new.Shop.settled), bool)

    assert users == {1: NICKED, 2: {"name": "old"}, 3: NICKED, 12: NICKED}

"""Tasks, idempotency keys and new indexes on a shared log."""

from __future__ import annotations

import asyncio
import threading

import attrs
import pytest
from support.polling import until_async

from dengine_sm import (
    Machine,
    NodeBuilder,
    Table,
    after_commit,
    command,
    current_task,
    query,
    table,
    task,
)
from dengine_sm.application import pending_tasks
from dengine_sm.application._model import task_tables
from dengine_sm.application._tasks import lease, scheduler

attempts = []
released = threading.Event()


@task
def deliver(number: int) -> None:
    attempts.append(current_task().id)
    released.wait()


@attrs.frozen
class Parcel:
    city: str


class Post(Machine):
    parcels: Table[int, Parcel]

    @command
    def add(self, city: str) -> str:
        self.parcels[len(self.parcels)] = Parcel(city)
        return after_commit(deliver, len(self.parcels))

    @query
    def pending(self) -> int:
        return len([*pending_tasks(self)])


class Indexed(Machine, data_name="Post"):
    parcels: Table[int, Parcel] = table(indexes=["city"])

    @query
    def to(self, city: str) -> list[int]:
        return [*self.parcels.index("city").find(city).keys()]


@pytest.fixture
def node_of(server, tmp_path):
    attempts.clear()
    released.clear()
    yield lambda name, cls: NodeBuilder(server.config(tmp_path, name)).state_machine(cls).build()
    released.set()


@pytest.mark.slow
async def test_one_node_runs_a_task_and_another_takes_over(node_of, monkeypatch):
    monkeypatch.setattr(scheduler, "_FINISH_S", 0)
    for module in (lease, task_tables):
        monkeypatch.setattr(module, "LEASE_MS", 2000)
    async with asyncio.timeout(60), node_of("a", Post) as first:
        id = await first.once("key").execute(Post.add, "Oslo")
        await until_async(lambda: attempts)
        async with node_of("b", Post) as second:
            assert await second.once("key").execute(Post.add, "Oslo") == id
            await first.stop()
            released.set()
            async for pending in second.watch(Post.pending):
                if not pending:
                    break

    assert len(attempts) >= 2
    assert {*attempts} == {id}


async def test_an_index_is_built_while_older_code_writes(node_of):
    released.set()
    async with node_of("a", Post) as old, node_of("b", Indexed) as new:
        for city in ("Oslo", "Lima", "Oslo"):
            await old.execute(Post.add, city)

        assert await new.query(Indexed.to, "Oslo") == [0, 2]

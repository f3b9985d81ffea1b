"""A running node deploys when a batch needs that, and knows when other code has outdated it."""

from __future__ import annotations

import asyncio

import pytest
from application.runtime.contested_log import ContestedLog
from support.applications import application_of, program
from support.polling import until_async
from support.shared_nodes import Cluster
from support.virtual_time import VirtualStore

from dengine_sm import DEngineError, Rejected
from dengine_sm.application._deploy.row_check import RowCheck
from dengine_sm.application.failures import SchemaError

pytestmark = [pytest.mark.usefixtures("virtual_time"), pytest.mark.one_python]


@pytest.fixture
async def cluster(tmp_path):
    async with Cluster(tmp_path, VirtualStore) as cluster:
        yield cluster


BELL = """
    class Bell(Machine):
        rung: int = 0

        @command
        def ring(self) -> None:
            self.{counter} += 1

        @command
        def ring_later(self) -> None:
            self.call_later(timedelta(seconds=1), Bell.ring)

        @query
        def count(self) -> int:
            return self.{counter}
"""


async def test_a_timer_that_writes_a_new_field_deploys_it_without_a_command(cluster):
    old = program(BELL.format(counter="rung")).Bell
    new = program(BELL.format(counter="chimes") + "        chimes: int = 0").Bell
    node = await cluster.start(old)
    await node.execute(old.ring_later)
    await node.stop()
    node = await cluster.start(new)
    state = application_of(node).state
    assert not state.is_deployed

    await asyncio.sleep(2)

    assert await node.query(new.count) == 1
    assert not state.waiting_timers


USERS = """
    @attrs.frozen
    class User:
        name: str

    class Site(Machine, dropped={dropped}):
        users: Table[int, User] = table({indexes})

        @command
        def add(self, number: int, name: str) -> None:
            self.users[number] = User(name)

        @query
        def count(self) -> int:
            return len(self.users)
"""


async def test_a_duplicate_waits_for_the_check_of_a_new_unique_index_and_is_refused(
    cluster, monkeypatch
):
    async def run_when_allowed(self, target):
        is_checking.set()
        await may_check.wait()
        await run(self, target)

    is_checking = asyncio.Event()
    may_check = asyncio.Event()
    run = RowCheck.run
    old = program(USERS.format(indexes="", dropped=[]) + "        note: int = 0").Site
    new = program(USERS.format(indexes="unique=['name']", dropped=["note"])).Site
    old_node = await cluster.start(old)  # which holds up the drop, and so the index
    await old_node.execute(old.add, 1, "Ada")
    node = await cluster.start(new)
    monkeypatch.setattr(RowCheck, "run", run_when_allowed)
    await old_node.stop()
    await is_checking.wait()

    log = ContestedLog(cluster, node)
    call = asyncio.ensure_future(node.execute(new.add, 2, "Ada"))
    await asyncio.sleep(2)
    assert not call.done()
    may_check.set()

    with pytest.raises(Rejected, match="name"):
        await call
    assert await node.query(new.count) == 1
    assert log.kinds.count("effect") == 2  # the deploy, and the refusal


VERSION_2 = """
    class Bell2(Bell, version=2):
        chimes: int = 0
"""


async def test_a_node_is_outdated_once_the_log_needs_a_version_that_it_lacks(cluster):
    old = program(BELL.format(counter="rung")).Bell
    new = program(BELL.format(counter="rung"), VERSION_2).Bell2
    service = await cluster.start(old)
    temporary = await cluster.start(old, is_temporary=True)
    evaluator = temporary._core.committer.evaluator
    assert evaluator.why_outdated() is None

    await service.stop()
    service = await cluster.start(new)
    await until_async(lambda: temporary.last_applied == service.last_applied)

    reason = evaluator.why_outdated()
    assert "the log needs version 2" in reason
    with pytest.raises(DEngineError) as raised:
        await temporary.execute(old.ring)
    assert str(raised.value) == reason
    assert service._core.committer.evaluator.why_outdated() is None


async def test_a_node_is_not_outdated_by_a_new_field_or_by_a_log_without_a_schema(cluster):
    old = program(BELL.format(counter="rung")).Bell
    new = program(BELL.format(counter="chimes") + "        chimes: int = 0").Bell
    temporary = await cluster.start(old, is_temporary=True)
    evaluator = temporary._core.committer.evaluator
    assert evaluator.why_outdated() is None

    await cluster.start(old)
    service = await cluster.start(new)
    await service.execute(new.ring)
    await until_async(lambda: temporary.last_applied == service.last_applied)

    assert evaluator.why_outdated() is None


@pytest.mark.parametrize("is_written_after_the_check", [False, True])
async def test_a_unique_index_is_not_deployed_over_a_duplicate(
    cluster, monkeypatch, is_written_after_the_check
):
    async def run_and_let_write(self, target):
        await run(self, target)
        checked.append(target)
        await old_node.execute(old.add, 2, "Ada")

    checked = []
    run = RowCheck.run
    old = program(USERS.format(indexes="", dropped=[])).Site
    new = program(USERS.format(indexes="unique=['name']", dropped=[])).Site
    old_node = await cluster.start(old)
    await old_node.execute(old.add, 1, "Ada")
    if not is_written_after_the_check:
        await old_node.execute(old.add, 2, "Ada")
    monkeypatch.setattr(RowCheck, "run", run_and_let_write)

    with pytest.raises(SchemaError, match="name"):
        await cluster.start(new)

    assert bool(checked) == is_written_after_the_check
    await old_node.execute(old.add, 3, "Ada")
    assert await old_node.query(old.count) == 3

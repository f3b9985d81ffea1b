"""What a node does about the stored drops, timers and tasks when it becomes the service."""

from __future__ import annotations

import asyncio

import pytest
from support.applications import application_of, program
from support.shared_nodes import Cluster
from support.virtual_time import VirtualStore

from dengine_sm import Machine, after_commit, command, task
from dengine_sm._base.codec import encode
from dengine_sm.application._containers.layout import FINISHED_DROPS
from dengine_sm.application._model.task_records import PARKED, TASK_REPORT
from dengine_sm.application._model.task_tables import Tasks
from dengine_sm.application.failures import SchemaError

pytestmark = [pytest.mark.usefixtures("virtual_time"), pytest.mark.one_python]


@pytest.fixture
async def restart(tmp_path):
    """Return a function that stops the running node, and starts a class on the same log."""

    async def restart(machine):
        if cluster.nodes:
            await cluster.nodes[-1].stop()
        return await cluster.start(machine)

    async with Cluster(tmp_path, VirtualStore) as cluster:
        yield restart


async def maintain(node, maintenance):
    await node._core.committer.evaluator._commit_maintenance(maintenance)


async def change_rows(node, changes):
    await maintain(node, lambda evaluation: evaluation.rows.update(changes))


# Drops

FIRST = """
    class Desk(Machine):
        count: int = 0
        note: int = 7
"""
WITH_NOTE = """
    class Desk(Machine):
        count: int = 0
        note: str = ""

        @command
        def swap(self, note: str) -> str:
            earlier = self.note
            self.note = note
            return earlier
"""
WITHOUT_NOTE = """
    class Desk(Machine, dropped=["note"]):
        count: int = 0
"""


@pytest.mark.parametrize("is_recorded", [True, False])
async def test_a_field_is_dropped_once_even_if_an_earlier_release_has_not_recorded_the_drop(
    restart, is_recorded
):
    with_note = program(WITH_NOTE).Desk
    without_note = program(WITHOUT_NOTE).Desk
    await restart(program(FIRST).Desk)

    node = await restart(without_note)
    if not is_recorded:
        await change_rows(node, {FINISHED_DROPS: None})
        await restart(without_note)

    node = await restart(with_note)
    assert await node.execute(with_note.swap, "after the drop") == ""

    await restart(without_note)
    node = await restart(with_note)
    assert await node.execute(with_note.swap, "") == "after the drop"


# Timers

BELL = """
    class Bell(Machine):
        rung: int = 0

        @command
        def count(self) -> int:
            return self.rung
"""
RINGING = """
        @command
        def ring(self) -> None:
            self.rung += 1

        @command
        def ring_later(self) -> None:
            self.call_later(timedelta(seconds=1), Bell.ring)
"""


@pytest.mark.newest_python
@pytest.mark.parametrize(("step", "rung"), [(1, 0), (2, 2)])
async def test_a_quarantined_timer_runs_again_only_if_its_command_was_edited(restart, step, rung):
    first = program(BELL + RINGING).Bell
    node = await restart(first)
    await node.execute(first.ring_later)
    await maintain(node, lambda evaluation: evaluation.timers.park(1))

    second = program(BELL + RINGING.replace("+= 1", f"+= {step}")).Bell
    node = await restart(second)
    await asyncio.sleep(2)

    assert await node.execute(second.count) == rung


async def test_new_code_that_lacks_the_command_of_a_pending_timer_does_not_start(restart):
    ringing = program(BELL + RINGING).Bell
    node = await restart(ringing)
    await node.execute(ringing.ring_later)

    with pytest.raises(SchemaError, match="Keep the command until these timers have run"):
        await restart(program(BELL).Bell)


async def test_older_code_starts_and_lists_the_timers_that_it_cannot_run(restart):
    await restart(program(BELL).Bell)
    newer = program(BELL + RINGING + "        volume: int = 0").Bell
    node = await restart(newer)
    await node.execute(newer.ring_later)

    node = await restart(program(BELL.replace("count", "tell")).Bell)

    [(name, _)] = application_of(node).state.waiting_timers.values()
    assert name == "ring"


# Tasks

delivered = []


@task
def deliver(text: str) -> None:
    delivered.append(text)


class Outbox(Machine):
    posted: int = 0

    @command
    def post(self, text: str) -> str:
        return after_commit(deliver, text)


async def post_without_delivery(node):
    """Store a task that this node does not run, and return its id."""
    delivered.clear()
    await node._core.end_jobs(0)
    return await node.execute(Outbox.post, "letter")


@pytest.mark.newest_python
@pytest.mark.parametrize("is_edited", [True, False])
async def test_a_quarantined_task_runs_at_once_only_if_it_was_edited(restart, caplog, is_edited):
    def park(evaluation):
        code = deliver._code + 1 if is_edited else deliver._code
        report = TASK_REPORT + encode(["", [[1, "died", PARKED + code]]])
        Tasks(evaluation.rows).report(report, evaluation.elapsed_ms)

    node = await restart(Outbox)
    await post_without_delivery(node)
    await maintain(node, park)

    await restart(Outbox)
    await asyncio.sleep(1)

    assert delivered == (["letter"] if is_edited else [])
    assert ("is parked" in caplog.text) != is_edited


async def test_a_task_that_is_stored_after_the_start_wakes_the_runner(restart):
    delivered.clear()
    node = await restart(Outbox)

    for text in ("first", "second"):
        await asyncio.sleep(0.3)
        await node.execute(Outbox.post, text)
        await asyncio.sleep(0.05)
        assert delivered[-1:] == [text]

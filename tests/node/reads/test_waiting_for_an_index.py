"""A caller that waits for a log index goes on exactly when the state in use has applied it."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from dengine_sm import CorruptionError, LogId, NotRunningError
from dengine_sm.node._commands.progress import Progress


@pytest.fixture
def manager():
    return SimpleNamespace(is_rebuilding=False, machine=object())


@pytest.fixture
def progress(manager):
    progress = Progress(manager, proposer=None, spawn=lambda work: work.close())
    progress.applied = LogId(1, 5)
    return progress


async def begin_waits(progress, *indexes):
    waits = [asyncio.ensure_future(progress.wait_applied(index)) for index in indexes]
    await asyncio.sleep(0)
    return waits


async def test_only_the_callers_whose_index_is_applied_go_on(progress):
    waits = await begin_waits(progress, 8, 7, 6, 7, 5)
    assert [wait.done() for wait in waits] == [False, False, False, False, True]
    waits[2].cancel()

    progress.applied = LogId(1, 7)
    progress.wake_waiters()
    await asyncio.sleep(0)
    assert [wait.done() for wait in waits] == [False, True, True, True, True]

    progress.applied = LogId(1, 8)
    progress.wake_waiters()
    await waits[0]


async def test_during_a_rebuild_even_an_applied_index_is_awaited(progress, manager):
    manager.is_rebuilding = True
    [wait] = await begin_waits(progress, 1)
    assert not wait.done()

    manager.is_rebuilding = False
    progress.wake_waiters()
    await wait


async def test_a_stop_refuses_present_and_future_callers(progress):
    [wait] = await begin_waits(progress, 6)

    progress.fail(NotRunningError("stopped"))

    with pytest.raises(NotRunningError):
        await wait
    with pytest.raises(NotRunningError):
        await progress.wait_applied(1)


async def test_a_stop_ends_the_wait_for_a_repair(progress, manager):
    repair = asyncio.ensure_future(progress.repair(CorruptionError("damaged"), manager.machine))
    await asyncio.sleep(0)

    progress.fail(NotRunningError("stopped"))

    with pytest.raises(NotRunningError):
        await repair


def test_damage_requests_no_rebuild_while_one_is_requested_or_running(progress, manager):
    manager.is_rebuilding = True
    progress.on_damage(CorruptionError("of the state that is being replaced"))
    assert progress.damage is None

    manager.is_rebuilding = False
    progress.on_damage(CorruptionError("first"))
    progress.on_damage(CorruptionError("second"))
    assert str(progress.damage) == "first"

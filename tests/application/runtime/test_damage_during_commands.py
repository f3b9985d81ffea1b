"""A command of a `Machine` never commits on rows that the engine has failed to read or write."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from support.applications import application_of
from support.polling import until_async
from support.shared_nodes import Cluster
from support.virtual_time import VirtualStore

from dengine_sm import CorruptionError, Machine, NotRunningError, command, query
from dengine_sm.application._runtime.state import complete_rows
from dengine_sm.storage._rows import STATE

pytestmark = [pytest.mark.usefixtures("virtual_time"), pytest.mark.one_python]

before_runs = []
"""One of these functions is called at the beginning of each run of `add`."""


class Tally(Machine):
    counts: dict[str, int]

    @command
    def add(self, key: str) -> int:
        if before_runs:
            before_runs.pop(0)()

        count = 0
        with suppress(Exception):  # a careless author
            count = self.counts[key]
        self.counts[key] = count + 1
        return count + 1

    @query
    def count(self, key: str) -> int:
        return self.counts[key]


@pytest.fixture
async def node(tmp_path):
    before_runs.clear()
    async with Cluster(tmp_path, VirtualStore) as cluster:
        node = await cluster.start(Tally)
        await node.execute(Tally.add, "needle")
        yield node


def break_reads(node):
    """Let the state in use fail to read the row of the key `needle`."""

    class DamagedView:
        def __init__(self):
            self._view = view()
            self.scan = self._view.scan
            self.close = self._view.close

        def get(self, key):
            if b"needle" in key:
                raise CorruptionError("damaged row")
            return self._view.get(key)

    store = application_of(node).state.store
    view = store.view
    store.view = DamagedView


async def test_a_command_that_meets_damage_runs_again_on_the_rebuilt_state(node):
    damaged = application_of(node)
    break_reads(node)

    assert await node.execute(Tally.add, "needle") == 2
    assert application_of(node) is not damaged
    assert [series.name for series in application_of(node).state.metrics.series()] == ["add"]
    assert await node.query(Tally.count, "needle") == 2


async def test_a_command_fails_if_the_rebuilt_state_is_damaged_too(node, monkeypatch):
    manager = node._core.manager
    finish_rebuild = manager.finish_rebuild

    async def finish_and_break():
        is_finished = await finish_rebuild()
        if is_finished:
            break_reads(node)
        return is_finished

    monkeypatch.setattr(manager, "finish_rebuild", finish_and_break)
    break_reads(node)

    async with asyncio.timeout(5):
        with pytest.raises(CorruptionError, match="damaged row"):
            await node.execute(Tally.add, "needle")


async def test_a_command_waits_for_a_running_rebuild(node, monkeypatch):
    manager = node._core.manager
    finish_rebuild = manager.finish_rebuild
    may_finish = asyncio.Event()

    async def finish_later():
        await may_finish.wait()
        return await finish_rebuild()

    monkeypatch.setattr(manager, "finish_rebuild", finish_later)
    node._core.progress.on_damage(CorruptionError("damaged"))
    await until_async(lambda: manager.is_rebuilding)
    was_rebuilding = []
    before_runs.append(lambda: was_rebuilding.append(manager.is_rebuilding))

    call = asyncio.ensure_future(node.execute(Tally.add, "needle"))
    await asyncio.sleep(0.1)
    may_finish.set()

    assert await call == 2
    assert was_rebuilding == [False]


async def test_a_command_runs_again_if_a_rebuild_replaces_the_state_under_it(node, virtual_time):
    may_go_on = virtual_time.Event()
    before_runs.append(may_go_on.wait)
    call = asyncio.ensure_future(node.execute(Tally.add, "needle"))
    await until_async(lambda: not before_runs)

    damaged = application_of(node)
    await node._core.progress.repair(CorruptionError("damaged"), damaged)
    await asyncio.sleep(0.1)
    may_go_on.set()

    assert await call == 2
    assert await node.query(Tally.count, "needle") == 2


async def test_a_stopped_state_evaluates_nothing(node):
    state = application_of(node).state
    await node.stop()

    with pytest.raises(NotRunningError):
        state.evaluate(state.new_evaluation(), [], (0, 0))


async def test_a_scan_for_a_snapshot_notices_a_missing_row(node):
    state = application_of(node).state
    with state.pinned() as rows:
        keys = [key for block_keys, _ in complete_rows(rows) for key in block_keys]
    assert STATE in keys
    assert len(keys) == state.progress.rows + 1

    state.store.write({key: None for key in keys if b"needle" in key})

    with state.pinned() as rows, pytest.raises(CorruptionError, match="a scan finds"):
        list(complete_rows(rows))


@pytest.mark.parametrize("raises_another", [False, True])
async def test_a_failed_read_ends_an_evaluation_whose_code_has_caught_it(node, raises_another):
    def read_carelessly(evaluation):
        with suppress(CorruptionError):
            evaluation.rows.get(b"needle")
        if raises_another:
            raise KeyError("a consequence")

    state = application_of(node).state
    break_reads(node)

    with state.pinned() as rows, pytest.raises(CorruptionError, match="damaged row"):
        state.evaluate(state.new_evaluation(), [], (0, 0), read_carelessly, rows)


async def test_a_command_runs_on_the_rebuilt_state_if_the_old_one_closes_before_it_begins(
    node, virtual_time
):
    def evaluate_late(*arguments):
        is_waiting.set()
        may_go_on.wait()
        return evaluate(*arguments)

    is_waiting = virtual_time.Event()
    may_go_on = virtual_time.Event()
    damaged = application_of(node)
    evaluate = damaged.state.evaluate
    damaged.state.evaluate = evaluate_late
    call = asyncio.ensure_future(node.execute(Tally.add, "needle"))
    await until_async(is_waiting.is_set)

    await node._core.progress.repair(CorruptionError("damaged"), damaged)
    await until_async(lambda: not damaged.state.is_open)
    may_go_on.set()

    assert await call == 2


async def test_a_command_fails_if_its_state_refuses_it_and_has_not_been_replaced(node):
    def refuse_once(*_):
        del state.evaluate
        raise NotRunningError("closed")

    state = application_of(node).state
    state.evaluate = refuse_once

    with pytest.raises(NotRunningError, match="closed"):
        await node.execute(Tally.add, "needle")

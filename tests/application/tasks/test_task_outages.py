"""An outage of the log is not the death of the node that runs the tasks."""

from __future__ import annotations

import asyncio
import math
from contextlib import AsyncExitStack, nullcontext
from types import SimpleNamespace

import pytest
from application.cluster_releases import cluster, state_of, tasks_of, with_task  # noqa: F401
from support.logs import PLACES, LogServer
from support.polling import until_async

from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm.application._model import task_tables
from dengine_sm.application._tasks import lease, scheduler
from dengine_sm.config import LogSection, NodeSection
from dengine_sm.log import _outage
from dengine_sm.log.store import StoreUnavailableError
from dengine_sm.node._start.evaluation_context import NodeContext

pytestmark = pytest.mark.slow


def unplug(node):
    """Make the store of a node fail; return what ends that."""

    async def fail(*_):
        raise StoreUnavailableError("no route", is_in_doubt=False)

    names, store = ("append", "tail", "announce"), node._core.shared.store
    vars(store).update(dict.fromkeys(names, fail))
    return lambda: [delattr(store, name) for name in names]


@pytest.fixture
def answers(monkeypatch):
    """The results of the runners' probes of the log."""
    answers, probe = [], NodeContext.reaches_log

    async def reaches_log(context):
        answers.append(await probe(context))
        return answers[-1]

    monkeypatch.setattr(NodeContext, "reaches_log", reaches_log)
    monkeypatch.setattr(scheduler, "_POLL_S", 0.02)
    monkeypatch.setattr(lease, "_RECOVERY_S", 600)
    return answers


def outlast_lease(holder, other):
    other._core.clock.observe(0, tasks_of(holder).runner()[1] + task_tables.LEASE_MS)


@pytest.mark.parametrize("holder_returns", [True, False])
async def test_the_holder_has_time_to_reconnect(cluster, answers, monkeypatch, holder_returns):  # noqa: F811
    if not holder_returns:
        monkeypatch.setattr(lease, "_RECOVERY_S", 0.1)
    code = with_task("long", "GO_ON.wait()")
    holder = await cluster.start(code.Site)
    await holder.execute(code.Site.order, [1])
    await until_async(lambda: code.RUNS)
    other = await cluster.start(code.Site)

    plug_holder, plug_other = unplug(holder), unplug(other)
    outlast_lease(holder, other)
    await until_async(lambda: False in answers)
    answers.clear()
    plug_other()
    await until_async(lambda: len(code.RUNS) > 1 or (holder_returns and sum(answers) > 10))
    plug_holder()
    code.GO_ON.set()
    await until_async(lambda: not state_of(other).has_tasks())

    assert ([1] if holder_returns else [1, 1]) == code.RUNS


def deafen(node):
    """Make the reads of a node fail; return what ends that."""
    store = node._core.shared.store

    async def fail(_):
        raise StoreUnavailableError("no route")

    store.read = fail
    return lambda: delattr(store, "read")


@pytest.mark.parametrize("log", ["lite", *PLACES[1:]])
async def test_so_it_has_from_a_node_that_hears_of_the_task_later(cluster, answers, tmp_path, log):  # noqa: F811
    async def start(name):
        if server is None:
            return await cluster.start(code.Site)
        config = NodeConfig(NodeSection(data_dir=tmp_path / name), log=LogSection(url=server.url))
        return await stack.enter_async_context(NodeBuilder(config).state_machine(code.Site).build())

    async with AsyncExitStack() as stack:
        code = with_task("long", "GO_ON.wait()")
        server = None if log == "lite" else stack.enter_context(LogServer(log, tmp_path))
        holder, other = await start("holder"), await start("other")
        stack.callback(code.GO_ON.set)
        hear = deafen(other)
        await holder.execute(code.Site.order, [])  # this ends the read that is under way
        await until_async(lambda: other._core.shared._client.outage.cause)
        await holder.execute(code.Site.order, [1])
        await until_async(lambda: code.RUNS)

        stack.callback(unplug(holder))
        with server.down() if server else nullcontext():
            outlast_lease(holder, other)
        hear()
        await until_async(lambda: len(code.RUNS) > 1 or sum(answers) > 10)

        assert code.RUNS == [1]


async def test_a_claim_that_an_outage_has_held_up_takes_no_later_lease(cluster, answers):  # noqa: F811
    async def held_up(request):
        claims.append(request)
        await is_back.wait()
        await other._core.commit_own(request)
        claims.clear()
        await asyncio.Event().wait()

    code, claims, is_back = with_task("long", "GO_ON.wait()"), [], asyncio.Event()
    other = await cluster.start(code.Site)
    other._core.runner._reports._commit_first = held_up
    await other.execute(code.Site.order, [1])
    await until_async(lambda: claims)
    holder = await cluster.start(code.Site)
    await until_async(lambda: code.RUNS)

    plug_holder = unplug(holder)
    outlast_lease(holder, other)
    is_back.set()
    await until_async(lambda: not claims)
    runner = tasks_of(other).runner()[0]
    plug_holder()
    code.GO_ON.set()
    await cluster.kill(other)

    assert runner == holder._core.shared.node_name


def test_an_outage_or_a_pause_of_the_node_ends_with_the_next_answer(monkeypatch):
    monkeypatch.setattr(_outage, "time", SimpleNamespace(monotonic=lambda: now_s))
    outage, observed = _outage.Outage(), []

    for now_s in 0, 1, 2, 3, 5, 20, 21:
        observed.append(outage.reached_for_s())
        if now_s == 1:
            outage.failed("read", now_s, "no route")
        else:
            outage.succeeded("read")

    assert observed == [math.inf, math.inf, 0, 1, 3, 0, 1]

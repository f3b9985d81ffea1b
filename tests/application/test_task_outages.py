"""An outage of the log is not the death of the node that runs the tasks."""

from __future__ import annotations

import pytest
from application.test_cluster_deploys import cluster, state_of, tasks_of, with_task  # noqa: F401
from support.polling import until_async

from dengine_sm.application._tasks import scheduler
from dengine_sm.log.store import StoreUnavailableError
from dengine_sm.node._core import NodeCore

pytestmark = pytest.mark.slow


def unplug(node):
    """Make the store of a node fail; return what ends that."""

    async def fail(*_):
        raise StoreUnavailableError("no route", is_in_doubt=False)

    names, store = ("append", "tail", "announce"), node._core.shared.store
    vars(store).update(dict.fromkeys(names, fail))
    return lambda: [delattr(store, name) for name in names]


@pytest.mark.parametrize("holder_returns", [True, False])
async def test_the_holder_has_time_to_reconnect(cluster, monkeypatch, holder_returns):  # noqa: F811
    answers, probe = [], NodeCore._reaches_log

    async def reaches_log(core):
        answers.append(await probe(core))
        return answers[-1]

    monkeypatch.setattr(NodeCore, "_reaches_log", reaches_log)
    monkeypatch.setattr(scheduler, "_POLL_S", 0.02)
    monkeypatch.setattr(scheduler, "_RECOVERY_S", 600 if holder_returns else 0.1)
    code = with_task("long", "GO_ON.wait()")
    holder = await cluster.start(code.Site)
    await holder.execute(code.Site.order, [1])
    await until_async(lambda: code.RUNS)
    other = await cluster.start(code.Site)

    plug_holder, plug_other = unplug(holder), unplug(other)
    until_ms = tasks_of(other).runner()[1]
    await until_async(lambda: False in answers and other._core.clock.stamp()[1] > until_ms)
    answers.clear()
    plug_other()
    await until_async(lambda: len(code.RUNS) > 1 or (holder_returns and sum(answers) > 10))
    plug_holder()
    code.GO_ON.set()
    await until_async(lambda: not state_of(other).has_tasks())

    assert ([1] if holder_returns else [1, 1]) == code.RUNS

"""Tasks take turns within their limits, and do not begin once cancelled or during a stop."""

import asyncio
import logging
from collections import Counter
from datetime import timedelta

import attrs
import pytest
from application.cluster_releases import cluster, state_of, tasks_of  # noqa: F401
from support.applications import config_of, node_of, program
from support.cli import cli
from support.polling import until, until_async, until_result

from dengine_sm import ManualClock, NodeBuilder, RateLimit, RetryAfter, connect, sandbox, task
from dengine_sm._base.codec import encode
from dengine_sm._connect.calls.command_queue import CommandQueue
from dengine_sm.application import Task, run_tasks
from dengine_sm.application._containers.table import Table
from dengine_sm.application._runtime import backlog
from dengine_sm.application._tasks import scheduler, status
from dengine_sm.application._tasks.slots import Slots
from dengine_sm.application._tasks.verdicts import Verdicts
from dengine_sm.node import _core

SECOND = timedelta(seconds=1)
APP = """
import asyncio, contextlib, contextvars, threading
from dengine_sm import RateLimit, RetryAfter, after_commit, task
from dengine_sm.application import cancel_task, pending_tasks

begun, gate, step = [], threading.Semaphore(0), lambda number: None
provider = RateLimit(2, per=timedelta(seconds=1))
language = contextvars.ContextVar("language", default="en")

@task({bulk})
{kind} bulk(number: int) -> None:
    begun.append(number)
    {wait}
    step(number)

@task({urgent})
{kind} urgent(number: int) -> None:
    begun.append("urgent")
    step(number)

class App(Machine):
    @command
    def add(self, count: int, name: str = "bulk") -> list[str]:
        return [after_commit(globals()[name], number) for number in range(count)]

    @command
    def drop(self, ids: list[str], regrets: bool = False) -> list[bool]:
        found = [cancel_task(self, id) for id in ids]
        if regrets:
            raise Rejected
        return found

    @command
    def waver(self, ids: list[str]) -> list[bool]:
        with contextlib.suppress(Rejected):
            self.drop([*ids, "unknown"], regrets=True)
        return self.drop([*ids, *self.add(1), *ids])

    @query
    def left(self) -> list[tuple[str, int]]:
        return [(one.state, one.failures) for one in pending_tasks(self)]
"""
WAITS = {
    "def": "gate.acquire()",
    "async def": "while not gate.acquire(False): await asyncio.sleep(0.01)",
}
both_kinds = pytest.mark.parametrize("kind", WAITS)


@pytest.fixture
def app_of(monkeypatch):
    def app_of(kind="def", bulk="", urgent="", *, is_open=False):
        wait = "pass" if is_open else WAITS[kind]
        apps.append(program(APP.format(kind=kind, bulk=bulk, urgent=urgent, wait=wait)))
        return apps[-1]

    apps = []
    monkeypatch.setattr(Task, "_known", {})
    monkeypatch.setattr(scheduler, "_POLL_S", 0.02)
    monkeypatch.setattr(scheduler, "_FINISH_S", 0.01)
    yield app_of
    for one in apps:
        one.gate.release(1000)


def idle_node(app, directory):
    config = config_of(directory)
    config = attrs.evolve(config, node=attrs.evolve(config.node, run_tasks=False))
    return NodeBuilder(config).state_machine(app.App).build()


async def until_renewed(node, clock):
    end_ms = tasks_of(node).runner()[1]
    clock.advance(3)
    await until_async(lambda: tasks_of(node).runner()[1] > end_ms)


async def functions_of(node):
    return (await node.describe_machine()).get("tasks", {}).get("functions")


async def until_counts(node, **counts):
    expected = {name: {"running": one[0], "waiting": one[1]} for name, one in counts.items()}
    await until_result(lambda: functions_of(node), lambda one: (one or {}) == expected)


@pytest.mark.slow
@pytest.mark.every_python
@both_kinds
@pytest.mark.parametrize("restarts", [False, True])
async def test_an_urgent_task_takes_the_next_slot(app_of, tmp_path, monkeypatch, kind, restarts):
    monkeypatch.setattr(backlog, "_KEPT_KEYS", 20)
    monkeypatch.setattr(backlog, "_STEP_ROWS", 20)
    app = app_of(kind)
    async with idle_node(app, tmp_path) as node:
        await node.execute(app.App.add, 50)
        await node.execute(app.App.add, int(restarts), "urgent")
        await node.execute(app.App.add, 50)

    async with node_of(app.App, tmp_path) as node:
        await until_async(lambda: len(app.begun) == 16)
        await node.execute(app.App.add, int(not restarts), "urgent")
        await until_counts(node, bulk=(16, 84), urgent=(0, 1))
        app.gate.release()
        await until_async(lambda: len(app.begun) > 16)
        app.gate.release(99)
        await until_counts(node)

    assert app.begun.pop(16) == "urgent"
    assert sorted(app.begun) == sorted([*range(50)] * 2)


@pytest.mark.slow
@pytest.mark.every_python
@both_kinds
@pytest.mark.parametrize("most", [1, 40])
def test_a_function_has_its_own_slots_and_shows_its_backlog(app_of, tmp_path, kind, most):
    app = app_of(kind, f"concurrency={most}")
    with connect(app.App, tmp_path).serve() as service:
        service.execute(app.App.add, most + 5)
        service.execute(app.App.add, 1, "urgent")
        until(lambda: len(app.begun) == most + 1 and "urgent" in app.begun)

        metrics, shown = service.metrics(), cli("status", "--target", tmp_path).stdout

    assert f'dengine_sm_function_tasks_running{{name="bulk"}} {most}.0' in metrics
    assert 'dengine_sm_function_tasks_waiting{name="bulk"} 5.0' in metrics
    assert f"bulk: {most} running, 5 waiting" in shown
    assert f"bulk: 0 running, {most + 5} waiting" in cli("status", "--target", tmp_path).stdout


async def test_the_status_counts_each_task_only_once(app_of, tmp_path, monkeypatch):
    monkeypatch.setattr(backlog, "_STEP_ROWS", 2)
    monkeypatch.setattr(status, "_MOST_STEPS", 2)
    async with idle_node(app := app_of(), tmp_path) as node:
        ids = await node.execute(app.App.add, 5)
        assert (await node.describe_machine())["tasks"]["uncounted"] == 1
        await until_counts(node, bulk=(0, 5))
        monkeypatch.delattr(backlog, "_step")

        await node.execute(app.App.drop, ids[:2])

        assert await functions_of(node) == {"bulk": {"running": 0, "waiting": 3}}


async def test_a_restart_finds_the_newest_tasks_in_its_first_step(app_of, tmp_path, monkeypatch):
    monkeypatch.setattr(backlog, "_STEP_ROWS", 4)
    async with idle_node(app := app_of(), tmp_path) as node:
        ids = await node.execute(app.App.add, 50)
        await node.execute(app.App.drop, ids[-1:])
        await node.execute(app.App.add, 1, "urgent")

        state_of(node).backlog.read()

        assert state_of(node).backlog.counts() == {"bulk": 3, "urgent": 1}


@pytest.mark.slow
@pytest.mark.every_python
async def test_a_function_that_has_moved_keeps_its_limit(app_of, tmp_path):
    async with idle_node(old := app_of(), tmp_path) as node:
        await node.execute(old.App.add, 9)
    Task._known.clear()
    new = app_of(bulk="concurrency=2")

    async with node_of(new.App, tmp_path) as node:
        await node.execute(new.App.add, 1)
        await until_async(lambda: len(new.begun) >= 2)
        await until_counts(node, bulk=(2, 8))
        new.gate.release(10)
        await until_counts(node)

    assert len(new.begun) == 10


@both_kinds
def test_functions_that_share_a_rate_limit_start_evenly_spaced(app_of, tmp_path, kind):
    app, times = app_of(kind, *["rate_limit=provider"] * 2, is_open=True), []
    with sandbox(service := connect(app.App, tmp_path)) as clock:
        start, app.step = clock.now, lambda _: times.append((clock.now - start) / SECOND)
        for _ in range(2):
            service.execute(app.App.add, 3)
            service.execute(app.App.add, 1, "urgent")
            clock.advance(60 * SECOND)

    assert times == [0, 0.5, 1, 1.5, 60, 60.5, 61, 61.5]
    assert "urgent" in app.begun[:2]


async def test_the_node_keeps_the_lease_while_its_rate_limit_applies(app_of, cluster):  # noqa: F811
    app = app_of(bulk="rate_limit=RateLimit(1, per=timedelta(hours=1))", is_open=True)
    holder = await cluster.start(app.App, clock=(clock := ManualClock()))
    await holder.execute(app.App.add, 2)
    await until_async(lambda: len(tasks_of(holder).new) == 1)
    other = await cluster.start(app.App, clock=clock)

    await until_renewed(holder, clock)

    assert app.begun == [0]
    assert await functions_of(other) == {"bulk": {"running": None, "waiting": 1}}


@both_kinds
def test_retry_after_is_no_failure(app_of, tmp_path, caplog, kind):
    def step(_):
        if len(app.begun) < 3:
            raise RetryAfter(30 * SECOND)

    app = app_of(kind, "attempts=1", is_open=True)
    app.step = step
    with sandbox(service := connect(app.App, tmp_path)) as clock:
        service.execute(app.App.add, 1)
        clock.advance(59.999 * SECOND)
        assert (len(app.begun), service.query(app.App.left)) == (2, [("failing", 0)])
        clock.advance(0.001 * SECOND)

        assert service.query(app.App.left) == []
        assert '{kind="task",name="bulk",outcome="failed"} 0.0' in service.metrics()
    assert not [one for one in caplog.records if one.levelno >= logging.ERROR]


async def test_the_runner_is_idle_only_when_each_end_is_logged(app_of, tmp_path, monkeypatch):
    app = app_of(is_open=True)
    monkeypatch.setattr(Verdicts, "record", lambda *_: app.gate.acquire())
    async with node_of(app.App, tmp_path) as node:
        await node.execute(app.App.add, 1)
        idle = asyncio.create_task(node._core.runner.wait_idle())
        await until_counts(node)

        assert not (await asyncio.wait([idle], timeout=0.05))[0]
        app.gate.release()
        await idle


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (RetryAfter(-SECOND), []),
        (RetryAfter(timedelta.max), [("failing", 0)]),
        (ExceptionGroup("", [RetryAfter(SECOND), RetryAfter(9 * SECOND)]), [("failing", 0)]),
        (ExceptionGroup("", [RetryAfter(SECOND), OSError()]), [("failed", 1)]),
    ],
)
def test_retry_after_may_have_any_delay_and_be_in_a_group(app_of, tmp_path, error, expected):
    def step(_):
        if len(app.begun) == 1:
            raise error

    (app := app_of(bulk="attempts=1", is_open=True)).step = step
    with sandbox(service := connect(app.App, tmp_path)) as clock:
        service.execute(app.App.add, 1)
        clock.advance(5 * SECOND)

        assert expected == service.query(app.App.left)


@pytest.mark.parametrize(
    ("make", "error", "text"),
    [
        (lambda f: task(concurrency=0)(f), ValueError, "send: concurrency: expected 1 or more"),
        (lambda f: task(concurrency=True)(f), TypeError, "concurrency: expected an int"),
        (lambda f: task(rate_limit=100)(f), TypeError, "expected a RateLimit, observed 100"),
        (lambda f: task(shutdown_grace=25)(f), TypeError, "shutdown_grace: expected a timedelta"),
        (lambda f: task(shutdown_grace=-SECOND)(f), ValueError, "no negative duration"),
        (lambda _: RateLimit(0.5, SECOND), TypeError, "count: expected an int"),
        (lambda _: RateLimit(1, 1), TypeError, "per: expected a timedelta"),
        (lambda _: RateLimit(1, timedelta()), ValueError, "per: expected a positive"),
        (lambda _: RetryAfter("30"), TypeError, "delay: expected a timedelta, observed '30'"),
    ],
)
def test_a_wrong_value_is_refused_where_it_is_written(make, error, text):
    def send() -> None: ...

    with pytest.raises(error, match=text):
        make(send)


@pytest.mark.slow
@pytest.mark.every_python
@both_kinds
async def test_a_task_that_another_node_has_cancelled_does_not_begin(app_of, cluster, kind):  # noqa: F811
    app, clock = app_of(kind), ManualClock()
    holder = await cluster.start(app.App, clock=clock)
    ids = await holder.execute(app.App.add, 40)
    await until_async(lambda: len(app.begun) == 16)

    await (await cluster.start(app.App, clock=clock)).execute(app.App.drop, ids[10:39])
    await until_counts(holder, bulk=(16, 1))
    app.gate.release(40)
    await until_counts(holder)

    assert sorted(app.begun) == [*range(16), 39]


def test_a_task_that_is_cancelled_while_its_loop_is_blocked_does_not_begin(app_of, tmp_path):
    app = app_of("async def", is_open=True)
    app.step = lambda _: app.gate.acquire()
    with sandbox(service := connect(app.App, tmp_path)) as clock:
        ids = service.execute(app.App.add, 5)
        until(lambda: app.begun)

        service.execute(app.App.drop, ids[1:4])
        app.gate.release(5)
        clock.wait_for_tasks()

    assert app.begun == [0, 4]


def test_one_command_scans_once_for_all_its_cancellations(app_of, monkeypatch):
    machine, reads, value = app_of().App(), [], Table._value
    ids = machine.add(200)
    monkeypatch.setattr(Table, "_value", lambda *args: reads.append(1) or value(*args))

    assert machine.drop([*ids[:99:-1], *"unknown"]) == [True] * 100 + [False] * 7

    assert len(reads) < 500
    assert machine.__scope__.task_search is None
    assert machine.waver(ids[:1]) == [True, True, False]


@both_kinds
@pytest.mark.parametrize("has_node", [True, False])
def test_an_attempt_sees_no_context_variable_of_another(app_of, tmp_path, kind, has_node):
    app, seen = app_of(kind, "concurrency=1", is_open=True), []
    app.step = lambda _: (seen.append(app.language.get()), app.language.set("de"))
    if has_node:
        with sandbox(service := connect(app.App, tmp_path)) as clock:
            service.execute(app.App.add, 3)
            clock.wait_for_tasks()
    else:
        (machine := app.App()).add(3)
        run_tasks(machine)

    assert seen == ["en"] * 3


@pytest.mark.slow
@pytest.mark.every_python
@both_kinds
async def test_a_stop_begins_no_task_and_keeps_the_lease_during_the_grace(
    app_of,
    cluster,  # noqa: F811
    monkeypatch,
    kind,
):
    monkeypatch.setattr(_core, "_FINISH_S", 0)
    app = app_of(kind, "concurrency=2, shutdown_grace=timedelta(minutes=2)")
    node = await cluster.start(app.App, clock=(clock := ManualClock()))
    await node.execute(app.App.add, 5)
    await until_async(lambda: len(app.begun) == 2)

    stopping = asyncio.create_task(node.stop())
    await until_async(lambda: node._core.runner._is_finishing)
    await until_renewed(node, clock)
    await node.execute(app.App.add, 1, "urgent")
    monkeypatch.setattr(scheduler, "_FINISH_S", 60)
    app.gate.release(5)
    await stopping

    assert sorted(app.begun) == [0, 1]
    await until_counts(await cluster.start(app.App, clock=clock))
    assert Counter(app.begun) == Counter([*range(5), "urgent"])


async def test_many_suspects_run_in_a_group_and_not_one_by_one(app_of, tmp_path):
    async with idle_node(app := app_of(bulk="concurrency=30"), tmp_path) as node:
        await node.execute(app.App.add, 70)
    (tmp_path / "TASKS").write_bytes(encode([[key, 2, 0] for key in range(1, 31)]))

    async with node_of(app.App, tmp_path) as node:
        await until_counts(node, bulk=(16, 54))
        app.gate.release(70)
        await until_counts(node)
        await node.execute(app.App.add, 30)
        await until_counts(node, bulk=(30, 0))


@both_kinds
@pytest.mark.parametrize(("options", "free"), [("concurrency=3", 3), ("rate_limit=provider", 1)])
async def test_the_tasks_with_a_free_slot_begin_before_a_stop(
    app_of, tmp_path, monkeypatch, kind, options, free
):
    monkeypatch.setattr(scheduler, "_FINISH_S", 60)
    app = app_of(kind, f"{options}, shutdown_grace=timedelta(milliseconds=1)")
    builder = NodeBuilder(config_of(tmp_path)).state_machine(app.App).clock(ManualClock())

    async with builder.build() as node:
        await node.execute(app.App.add, 5)

    await until_async(lambda: len(app.begun) >= free)
    assert sorted(app.begun) == [*range(free)]


@pytest.mark.parametrize("is_batch", [False, True])
def test_an_outcome_waits_for_a_command_in_the_connections_queue(
    app_of, tmp_path, monkeypatch, is_batch
):
    def send(_):
        monkeypatch.setattr(CommandQueue, "_append", lambda *arguments: held.append(arguments))
        service.execute_many(app.App.add, [(0,)]) if is_batch else service.execute(app.App.add, 0)

    def begin_report(slots, real=Slots.begin_report):
        reports.append(real(slots))
        return reports[-1]

    app, held, reports = app_of(bulk="attempts=1", is_open=True), [], []
    app.step, append = send, CommandQueue._append
    monkeypatch.setattr(Slots, "begin_report", begin_report)
    with connect(app.App, tmp_path) as service, service.serve():
        service.execute(app.App.add, 1)
        queue, calls = until(lambda: held)[0]
        [attempt] = queue._worker.node._core.runner._slots.attempts.values()
        attempt.timeout_s = 0
        first_report = until(lambda: reports)[0]

        monkeypatch.setattr(CommandQueue, "_append", append)
        with queue._lock:
            queue._append(calls)
        until(lambda: service.query(app.App.left) == [("failed", 1)])

    assert first_report == {}


def test_a_task_whose_batch_waits_for_its_input_times_out(app_of, tmp_path):
    def rows():
        yield (0,)
        app.gate.acquire()

    app = app_of(bulk="attempts=1, timeout=timedelta(seconds=0.2)", is_open=True)
    app.step = lambda _: service.execute_many(app.App.add, rows())
    with connect(app.App, tmp_path) as service, service.serve():
        service.execute(app.App.add, 1)

        assert until(lambda: service.query(app.App.left) == [("failed", 1)])
        app.gate.release()

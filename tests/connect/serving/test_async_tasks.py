"""Under `connect`, async tasks share an event loop on which they cannot block the node."""

from __future__ import annotations

import asyncio
import multiprocessing
import threading

import pytest
from support.applications import node_of, program
from support.polling import until, until_async
from support.urls import url as url

from dengine_sm import connect, connect_async, sandbox
from dengine_sm._base.concurrency import loop_thread
from dengine_sm.application._tasks import scheduler

JOBS = """
import asyncio, sys, threading
from dengine_sm import after_commit, task
from dengine_sm.application import pending_tasks

events, loops, released = [], set(), threading.Event()

async def run(name):
    loops.add(asyncio.get_running_loop())
    events.append(name)
    if name.startswith("block"):
        released.wait(60)
    elif name == "wait":
        try:
            await asyncio.Event().wait()
        finally:
            events.append("cancelled")
    elif name == "call":
        blocking.execute(Jobs.note, "blocking")
        await awaited.execute(Jobs.note, "awaited")
    elif name == "exit":
        await asyncio.gather(leave())

async def leave():
    sys.exit(1)

@task(attempts=1)
async def job(name: str) -> None:
    await run(name)

@task(attempts=1, timeout=timedelta(seconds=0.3))
async def brief(name: str) -> None:
    await run(name)

class Jobs(Machine):
    notes: list[str]

    @command
    def start(self, names: list[str], is_brief: bool = False) -> None:
        for name in names:
            after_commit(brief if is_brief else job, name)

    @command
    def note(self, text: str) -> list[str]:
        self.notes.append(text)
        return self.notes

    @query
    def tasks(self) -> list[tuple[int, str]]:
        return [(one.failures, one.error.partition(":")[0]) for one in pending_tasks(self)]
"""


@pytest.fixture
def app(monkeypatch):
    monkeypatch.setattr(scheduler, "_POLL_S", 0.02)
    monkeypatch.setattr(scheduler, "_FINISH_S", 0.01)
    yield (module := program(JOBS))
    module.released.set()


@pytest.mark.slow
def test_a_blocking_task_leaves_the_node_free_to_renew_its_lease(app, url):
    with connect(app.Jobs, url).serve() as jobs:
        jobs.execute(app.Jobs.start, ["block"])
        until(lambda: app.events)

        assert jobs.execute(app.Jobs.note, "served") == ["served"]
        app.released.set()
        until(lambda: not jobs.query(app.Jobs.tasks))

    assert app.events == ["block"]


@pytest.mark.slow
def test_a_task_that_waits_for_the_loop_has_not_failed_and_runs_once(app, tmp_path):
    with connect(app.Jobs, tmp_path).serve() as jobs:
        jobs.execute(app.Jobs.start, ["block"])
        until(lambda: app.events)
        jobs.execute(app.Jobs.start, ["late"], is_brief=True)
        until(lambda: (0, "LoopBlockedError") in jobs.query(app.Jobs.tasks))

        app.released.set()
        until(lambda: not jobs.query(app.Jobs.tasks))

    assert (app.events, len(app.loops)) == (["block", "late"], 1)


def test_a_task_ends_although_the_next_one_blocks_the_loop(app, tmp_path):
    with connect(app.Jobs, tmp_path).serve() as jobs:
        jobs.execute(app.Jobs.start, ["block"])
        until(lambda: app.events)
        first, app.released = app.released, threading.Event()
        for count, name in enumerate(["quick", "block again"], 1):
            jobs.execute(app.Jobs.start, [name])
            until(lambda count=count: len(next(iter(app.loops))._ready) == count)

        first.set()

        until(lambda: len(jobs.query(app.Jobs.tasks)) == 1)
        assert app.events == ["block", "quick", "block again"]
        app.released.set()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "error", "events"),
    [
        ("wait", "TimeoutError", ["wait", "cancelled"]),
        ("block", "TimeoutError", ["block"]),
        ("exit", "SystemExit", ["exit"]),
    ],
)
def test_a_task_that_times_out_or_exits_fails_alone(app, tmp_path, name, error, events):
    with connect(app.Jobs, tmp_path).serve() as jobs:
        jobs.execute(app.Jobs.start, [name], is_brief=name != "exit")
        until(lambda: jobs.query(app.Jobs.tasks) == [(1, error)])
        app.released.set()

        jobs.execute(app.Jobs.start, ["next"])

        until(lambda: app.events == [*events, "next"])


@pytest.mark.slow
def test_a_task_calls_both_kinds_of_connection_in_a_sandbox(app, tmp_path):
    app.blocking, app.awaited = connect(app.Jobs, tmp_path), connect_async(app.Jobs, tmp_path)
    with sandbox(app.blocking) as box:
        app.blocking.execute(app.Jobs.start, ["call"])
        box.wait_for_tasks()

        assert app.blocking.execute(app.Jobs.note, "end") == ["blocking", "awaited", "end"]


def test_a_stop_cancels_the_tasks_and_ends_their_loop(app, tmp_path):
    with connect(app.Jobs, tmp_path).serve() as jobs:
        jobs.execute(app.Jobs.start, ["wait"])
        until(lambda: app.events)

    assert (app.events, app.loops.pop().is_closed()) == (["wait", "cancelled"], True)


def test_a_stop_leaves_a_blocking_task_behind_and_begins_no_other(app, tmp_path, monkeypatch):
    monkeypatch.setattr(loop_thread, "_CLEANUP_S", 0.01)
    with connect(app.Jobs, tmp_path).serve() as jobs:
        jobs.execute(app.Jobs.start, ["block"])
        until(lambda: app.events)
        jobs.execute(app.Jobs.start, ["late"])
        until(lambda: next(iter(app.loops))._ready)

    app.released.set()

    until(app.loops.pop().is_closed)
    assert app.events == ["block"]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_a_forked_child_has_its_own_loop_and_leaves_the_parents_task_alone(app, tmp_path):
    def work():
        with connect(app.Jobs, tmp_path / "child").serve() as own:
            own.execute(app.Jobs.start, ["child"])
            until(lambda: app.events == ["block", "child"])
        jobs.execute(app.Jobs.note, "child")

    with connect(app.Jobs, tmp_path / "parent").serve() as jobs:
        jobs.execute(app.Jobs.start, ["block"])
        until(lambda: app.events)
        (child := multiprocessing.get_context("fork").Process(target=work)).start()
        child.join()
        app.released.set()
        until(lambda: not jobs.query(app.Jobs.tasks))

    assert (child.exitcode, app.events) == (0, ["block"])


async def test_under_a_node_a_task_runs_on_the_callers_loop(app, tmp_path):
    async with node_of(app.Jobs, tmp_path) as node:
        await node.execute(app.Jobs.start, ["first"])
        await until_async(lambda: app.loops)

    assert app.loops == {asyncio.get_running_loop()}

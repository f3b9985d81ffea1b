"""Tasks after commit."""

from __future__ import annotations

import asyncio
import sys
import threading
from datetime import timedelta

import attrs
import pytest
from support.applications import application_of, builder, config_of, node_of, program
from support.polling import until_async, until_result

from dengine_sm import (
    Machine,
    ManualClock,
    NodeBuilder,
    Rejected,
    after_commit,
    command,
    current_task,
    query,
    task,
)
from dengine_sm._base.codec import encode
from dengine_sm.application import PendingTask, cancel_task, pending_tasks, run_tasks
from dengine_sm.application._model.task_records import TASK_REPORT
from dengine_sm.application._tasks import scheduler

attempts = []
released = threading.Event()


@pytest.fixture(autouse=True)
def fresh(monkeypatch):
    monkeypatch.setattr(scheduler, "_POLL_S", 0.01)
    attempts.clear()
    released.clear()
    yield
    released.set()


@task
def send(text: str) -> None:
    attempts.append((text, current_task()))
    if text == "exit":
        sys.exit("<b>")
    if text == "fail" and not released.is_set():
        raise OSError("no route")
    if text == "wait":
        released.wait()


@task(timeout=timedelta(milliseconds=1))
async def send_slowly() -> None:
    await asyncio.Event().wait()


class Mail(Machine):
    @command
    def post(self, text: str) -> str:
        id = after_commit(send_slowly) if text == "slow" else after_commit(send, text)
        if text == "refused":
            raise Rejected
        return id

    @command
    def drop(self, id: str) -> bool:
        return cancel_task(self, id)

    @query
    def pending(self) -> list[PendingTask]:
        return [*pending_tasks(self)]

    @query
    def sneak(self) -> None:
        after_commit(send, "from a query")


async def until(node, is_done):
    async with asyncio.timeout(30):
        async for tasks in node.watch(Mail.pending):
            if is_done(tasks):
                break
    return tasks


@pytest.mark.slow
@pytest.mark.every_python
async def test_each_committed_task_runs_and_no_other(tmp_path):
    texts = [str(number) for number in range(600)]
    async with node_of(Mail, tmp_path) as node:
        with pytest.raises(Rejected):
            await node.execute(Mail.post, "refused")
        ids = await asyncio.gather(*(node.execute(Mail.post, text) for text in texts))
        await until(node, lambda tasks: not tasks)

    assert sorted((text, one.id) for text, one in attempts) == sorted(zip(texts, ids, strict=True))
    assert len({*ids}) == 600


async def test_a_failing_task_is_visible_and_retried_with_back_off(tmp_path):
    clock = ManualClock()
    async with builder(Mail, tmp_path).clock(clock).build() as node:
        id = await node.execute(Mail.post, "fail")
        for failures, pause_s in enumerate([1, 2, 4], 1):
            await until(node, lambda tasks, failures=failures: tasks[0].failures == failures)
            clock.advance(pause_s - 0.1)
            await node.execute(Mail.post, "another")
            await until(node, lambda tasks: len(tasks) == 1)
            assert [text for text, _ in attempts].count("fail") == failures
            described = await node.describe_machine()
            if failures == 3:
                released.set()
            clock.advance(0.1)
        await until(node, lambda tasks: not tasks)

    assert described["tasks"].items() >= {"pending": 1, "failing": 1}.items()
    assert described["tasks"]["error"] == "send: OSError"
    assert {one.id for text, one in attempts if text == "fail"} == {id}


@pytest.mark.parametrize(
    ("text", "error"),
    [("exit", "SystemExit: <b>"), ("slow", "TimeoutError: it ran for more than 0.001 s")],
)
async def test_a_task_cannot_stop_the_node_and_can_be_cancelled(tmp_path, text, error):
    async with builder(Mail, tmp_path).clock(ManualClock()).build() as node:
        id = await node.execute(Mail.post, text)

        [failed] = await until(node, lambda tasks: tasks[0].failures)

        assert failed.error == error
        assert [await node.execute(Mail.drop, id) for _ in range(2)] == [True, False]
        assert "tasks" not in await node.describe_machine()


async def test_an_unfinished_task_runs_again_after_a_restart(tmp_path, monkeypatch):
    monkeypatch.setattr(scheduler, "_FINISH_S", 0)
    async with node_of(Mail, tmp_path) as node:
        id = await node.execute(Mail.post, "wait")
        await until_async(lambda: attempts)
    released.set()

    async with node_of(Mail, tmp_path) as node:
        await until(node, lambda tasks: not tasks)

    assert [one.id for _, one in attempts] == [id, id]


async def test_a_stored_task_meets_edited_code(tmp_path):
    source = """
        from dengine_sm import after_commit, task
        seen = []

        @task
        def greet_edited(name: str%s) -> None:
            seen.append(locals())

        class App(Machine):
            @command
            def add(self) -> None:
                after_commit(greet_edited, "you")
    """
    old, config = program(source % ""), config_of(tmp_path)
    idle = attrs.evolve(config, node=attrs.evolve(config.node, run_tasks=False))
    async with NodeBuilder(idle).state_machine(old.App).build() as node:
        await node.execute(old.App.add)
    old.greet_edited._known.pop("greet_edited")

    async with node_of(old.App, tmp_path) as node:
        described = await until_result(
            node.describe_machine, lambda one: "waiting_for_code" in one["tasks"]
        )
        status = described["tasks"]
        [waiting] = pending_tasks(application_of(node).machine)
        new = program(source % ", loud: bool = False")
        await until_result(node.describe_machine, lambda one: "tasks" not in one)

    assert status.items() >= {"pending": 1, "failing": 0}.items()
    assert status["waiting_for_code"] == "greet_edited"
    assert (waiting.failures, waiting.error) == (0, "")
    assert (old.seen, new.seen) == ([], [{"name": "you", "loud": False}])


async def test_a_client_cannot_report_tasks(tmp_path):
    async with node_of(Mail, tmp_path) as node:
        with pytest.raises(TypeError, match="only nodes"):
            await node.propose(TASK_REPORT + encode(["", [[1, None]]]))


@task(timeout=timedelta(milliseconds=50))
def hang() -> None:
    released.wait()


class Stuck(Mail, version=2):
    @command
    def block(self) -> None:
        for _ in range(20):
            after_commit(hang)


async def test_tasks_that_hang_make_room_for_others(tmp_path):
    async with builder(Stuck, tmp_path).clock(ManualClock()).build() as node:
        await node.execute(Stuck.block)
        await node.execute(Stuck.post, "after them")

        await until(node, lambda tasks: [one.failures for one in tasks] == [1] * 20)

    assert [text for text, _ in attempts] == ["after them"]


def test_a_test_runs_tasks_without_a_node():
    mail = Mail()
    id = mail.post("hello")
    assert attempts == []

    run_tasks(mail)

    assert attempts == [("hello", PendingTask(id, "send", 0, ""))]
    assert mail.pending() == []


def test_two_tasks_of_a_module_cannot_have_one_name():
    class Email:
        @task
        def notify() -> None: ...

    class Sms:
        @task
        def notify() -> None: ...

    with pytest.raises(TypeError, match="expected another name"):
        after_commit(Email.notify)


def test_misuse_is_refused():
    class Careless(Machine):
        @command
        def post_number(self) -> None:
            after_commit(send, 1)

    with pytest.raises(TypeError, match="outside of a command"):
        after_commit(send, "a")
    with pytest.raises(TypeError, match="marked with @task"):
        after_commit(print)
    with pytest.raises(TypeError, match="send: expected str"):
        Careless().post_number()
    with pytest.raises(TypeError, match="a query changed the state"):
        Mail().sneak()
    with pytest.raises(TypeError, match="expected an annotation of text"):
        task(lambda text: None)

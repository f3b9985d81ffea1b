"""A call of an async connection that a task drops is logged, and a dropped command fails it."""

from __future__ import annotations

import asyncio
import gc
import inspect
from unittest import mock

import pytest
from support.applications import program
from support.polling import until

from dengine_sm import AsyncConnection, NodeBuilder, NodeConfig, connect, connect_async, sandbox
from dengine_sm._base.concurrency import unawaited
from dengine_sm.application._runtime import failure_log

BILLING = """
import asyncio, inspect
from dengine_sm.client import Client
from dengine_sm import DeployPending, SimpleStateMachine, after_commit, task
from dengine_sm.application import pending_tasks

kept = []

def run(header, body):
    names = {}
    exec(f"{header} work():\\n    " + body.replace("\\n", "\\n    "), globals(), names)
    return names["work"]()

@task
def charge(header: str, body: str):
    return run(header, body)

class Till(SimpleStateMachine):
    def apply(self, command): return b""
    def query(self, query): return b""
    def save(self, path): path.write_text("")
    def load(self, path): pass

class Billing(Machine):
    payments: list[str]

    @command
    def bill(self, header: str, body: str) -> None:
        after_commit(charge, header, body)

    @command
    def record(self, payment: str) -> None:
        self.payments.append(payment)

    @query
    def outcome(self) -> tuple[int, list[str]]:
        return len(self.payments), [one.state for one in pending_tasks(self)]
"""
RECORD = "billing.execute(Billing.record, 'secret')"

# In a reference cycle, Python may finalize the coroutine before the node can close it.
pytestmark = [
    pytest.mark.filterwarnings("ignore:coroutine .* was never awaited"),
    pytest.mark.free_threaded,
]


@pytest.fixture
def attempt(tmp_path, monkeypatch, caplog):
    """Return a function that runs a task, and returns the payments, the tasks and the errors."""
    monkeypatch.setattr(unawaited, "_BEGIN_S", 0.02)
    app = program(BILLING)
    app.billing = connect_async(app.Billing, tmp_path / "billing")
    app.till = connect_async(app.Till, tmp_path / "till")
    app.node = NodeBuilder(NodeConfig()).state_machine(app.Billing).build()
    app.bound_at_import = app.billing.execute
    blocking = connect(app.Billing, tmp_path / "billing")

    def logged():
        return [one.getMessage() for one in caplog.records if one.levelname == "ERROR"]

    def attempt(header=None, body="", errors=0):
        if header:
            blocking.execute(app.Billing.bill, header, body)
            clock.wait_for_tasks()
        until(lambda: len(logged()) >= errors)  # a failure is logged after it is recorded
        return *blocking.query(app.Billing.outcome), logged()

    attempt.app = app
    with sandbox(blocking) as clock:
        yield attempt


@pytest.mark.slow
@pytest.mark.every_python
def test_a_dropped_command_fails_a_task_for_good(attempt, monkeypatch):
    monkeypatch.setattr(failure_log, "_BURST", 100)
    drops = [
        ("def", RECORD),
        ("def", f"payment = {RECORD}"),
        ("def", f"return [{RECORD}]"),
        ("def", f"cycle = [{RECORD}]; cycle.append(cycle)"),
        ("def", f"{RECORD} + 1"),
        ("def", f"payment = {RECORD}; payment.number"),
        ("def", f"raise ValueError({RECORD})"),
        ("def", f"raise ExceptionGroup('tasks', [OSError(), ValueError({RECORD})])"),
        ("def", "billing.once('key').execute(Billing.record, 'secret')"),
        ("def", "bound_at_import(Billing.record, 'secret')"),
        ("def", "till.execute(b'secret')"),
        ("def", "node.execute(Billing.record, 'secret')"),
        ("def", "Client('127.0.0.1:9081').once('key').execute(Billing.record, 'secret')"),
        ("def", "Client('127.0.0.1:9081').execute(Billing.record, 'secret')"),
        ("async def", RECORD),
        ("async def", f"return {RECORD}"),
        ("async def", f"payment = {RECORD}; await asyncio.sleep(0); payment['number']"),
    ]

    for count, drop in enumerate(drops, 1):
        payments, tasks, errors = attempt(*drop, errors=count)

        assert (payments, tasks, len(errors)) == (0, ["failed"] * count, count), drop
        assert errors[-1].startswith("the task charge ")
        assert "did not await execute(" in errors[-1]
        assert "secret" not in errors[-1]


@pytest.mark.slow
@pytest.mark.every_python
@pytest.mark.parametrize(
    ("call", "name"),
    [
        ("billing.query(Billing.outcome)", "query(Billing.outcome)"),
        ("till.status()", "status()"),
    ],
)
def test_any_other_dropped_call_is_only_logged(attempt, call, name):
    payments, tasks, [error] = attempt("def", call)

    assert (payments, tasks) == (0, [])
    assert error.startswith("the task charge ")
    assert error.endswith(
        f"has dropped a call: it did not await {name}, so that call never ran; await it, in a "
        "task that is async def"
    )


def test_a_command_that_is_awaited_in_any_way_is_a_success(attempt):
    ways = [
        ("def", f"asyncio.run({RECORD})"),
        ("def", f"return {RECORD}"),
        ("async def", f"await {RECORD}"),
        ("async def", f"await asyncio.create_task({RECORD})"),
        ("async def", f"await asyncio.gather({RECORD})"),
        ("async def", f"await asyncio.wait_for({RECORD}, 60)"),
        ("async def", f"call = {RECORD}; assert inspect.iscoroutine(call); await call"),
        ("async def", f"{RECORD}.close(); asyncio.create_task({RECORD}).cancel(); await {RECORD}"),
    ]

    for count, way in enumerate(ways, 1):
        assert attempt(*way) == (count, [], []), way


@pytest.mark.parametrize(("end", "tasks"), [("", []), ("raise OSError", ["failing"])])
def test_a_command_may_begin_after_its_task_has_ended(attempt, end, tasks):
    with asyncio.Runner() as runner:
        attempt.app.loop = runner.get_loop()
        body = f"kept.append(asyncio.run_coroutine_threadsafe({RECORD}, loop)); {end}"

        assert attempt("def", body)[:2] == (0, tasks)
        attempt.app.loop.run_until_complete(
            asyncio.wrap_future(attempt.app.kept[0], loop=attempt.app.loop)
        )

    payments, _, errors = attempt(errors=len(tasks))
    assert (payments, len(errors)) == (1, len(tasks))


@pytest.mark.slow
@pytest.mark.every_python
@pytest.mark.parametrize(
    "body",
    [
        f"later = {RECORD}; raise DeployPending('an earlier call has failed')",
        f"for step in [OSError(), {RECORD}]: raise step",
        f"for step in [TypeError(), {RECORD}]: raise step",
        "(loop := asyncio.new_event_loop()).close()\n"
        f"asyncio.run_coroutine_threadsafe({RECORD}, loop)",
    ],
)
def test_a_task_that_was_kept_from_awaiting_is_retried(attempt, body):
    _, [state], _ = attempt("def", body)

    assert state != "failed"


@pytest.mark.slow
@pytest.mark.every_python
def test_a_call_that_is_dropped_after_its_task_has_ended_is_logged(attempt):
    assert attempt("def", f"kept.append({RECORD})") == (0, [], [])

    attempt.app.kept.clear()
    gc.collect()

    assert "did not await execute(Billing.record)" in attempt(errors=1)[2][0]


async def test_the_methods_are_coroutine_functions(tmp_path):
    app = program(BILLING)
    billing, till = connect_async(app.Billing, tmp_path), connect_async(app.Till, tmp_path)
    methods = billing.execute, billing.once("key").execute, till.query, AsyncConnection.query
    double = mock.create_autospec(AsyncConnection, instance=True)

    await double.status()

    assert all(map(inspect.iscoroutinefunction, methods))
    assert [*inspect.signature(till.query).parameters] == ["query"]
    double.status.assert_awaited_once_with()

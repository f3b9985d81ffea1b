"""Code without a caller computes in the `decimal` context of the program that started it."""

from __future__ import annotations

import asyncio
import decimal
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from datetime import timedelta

import pytest
from support import wallets
from support.applications import node_of, program
from support.polling import until, until_result
from support.shared_nodes import Cluster

from dengine_sm import connect, connect_async, sandbox

pytestmark = pytest.mark.free_threaded

BILLING = """
import decimal
from dengine_sm import SimpleStateMachine, after_commit, every, task

seen = []

def third():
    text = str(Decimal(2) / 3)
    decimal.getcontext().prec = 1  # must not reach the next job
    return text

@task
def in_thread() -> None:
    seen.append(third())

@task
async def on_loop() -> None:
    seen.append(third())

class Billing(Machine):
    amounts: dict[str, str]

    @command
    def note(self, name: str) -> None:
        self.amounts[name] = third()

    @command
    def plan(self) -> None:
        self.call_later(timedelta(), Billing.note, "first")
        self.call_later(timedelta(), Billing.note, "second")

    @command
    def start_tasks(self) -> None:
        after_commit(in_thread)
        after_commit(on_loop)

    @every(timedelta(days=1))
    @command
    def daily(self) -> None:
        self.note("daily")

    @query
    def amount(self, name: str) -> str | None:
        return self.amounts.get(name)

class Converted(Billing, version=2):
    amounts: dict[str, bytes]

    @staticmethod
    def convert_amounts(amount: str) -> bytes:
        seen.append(text := third())
        return text.encode()

class Till(SimpleStateMachine):
    def apply(self, command): return str(Decimal(2) / 3).encode()
    def query(self, query): return b""
    def save(self, path): path.write_text("")
    def load(self, path): pass
"""
DEFAULT = str(decimal.Decimal(2) / 3)


@pytest.fixture
def app():
    return program(BILLING)


def amounts_of_timers(app, billing):
    billing.execute(app.Billing.plan)
    billing.execute(app.Billing.note, "caller")  # the timers run first
    return [billing.query(app.Billing.amount, name) for name in ("first", "second", "caller")]


@pytest.mark.slow
@pytest.mark.every_python
def test_timers_and_tasks_use_the_context_at_serve(app, tmp_path):
    with connect(app.Billing, tmp_path) as billing:
        with decimal.localcontext(prec=3) as context:
            billing.serve()
            context.prec = 5
        billing.execute(app.Billing.start_tasks)

        assert amounts_of_timers(app, billing) == ["0.667", "0.667", DEFAULT]
        until(lambda: len(app.seen) == 2)

    assert app.seen == ["0.667", "0.667"]


@pytest.mark.slow
@pytest.mark.every_python
async def test_a_worker_that_takes_over_uses_its_own_context(app, tmp_path):
    first, second = (connect_async(app.Billing, tmp_path) for _ in range(2))
    await first.serve()
    with decimal.localcontext(prec=3):
        await second.serve()
    await first.close()

    await second.execute(app.Billing.plan)
    amount = await until_result(lambda: second.query(app.Billing.amount, "second"), bool)
    await second.close()

    assert amount == "0.667"


@pytest.mark.slow
@pytest.mark.every_python
def test_in_a_sandbox_the_context_is_that_of_the_code_that_connected(app, tmp_path):
    with decimal.localcontext() as context:
        billing = connect(app.Billing, tmp_path)
        context.prec = 3
    with sandbox(billing) as clock, ThreadPoolExecutor(1) as request:
        amounts = request.submit(amounts_of_timers, app, billing).result()
        clock.advance(timedelta(days=1))

        assert billing.query(app.Billing.amount, "daily") == "0.667"
    assert amounts == ["0.667", "0.667", DEFAULT]


async def test_a_node_of_a_cluster_uses_the_context_at_its_start(app, tmp_path):
    async with Cluster(tmp_path) as cluster:
        with decimal.localcontext(prec=3):
            node = await cluster.start(app.Billing)

        await node.execute(app.Billing.plan)
        await node.execute(app.Billing.note, "caller")

        assert await node.query(app.Billing.amount, "second") == "0.667"


@pytest.mark.slow
@pytest.mark.every_python
async def test_a_conversion_uses_the_context_at_serve(app, tmp_path):
    async with node_of(app.Billing, tmp_path) as node:
        await node.execute(app.Billing.note, "old")

    with decimal.localcontext(prec=3):
        serving = connect_async(app.Converted, tmp_path).serve()
    async with serving as billing:
        await until_result(billing.status, lambda status: "converting" not in status["machine"])

    assert {*app.seen} == {"0.667"}


@pytest.mark.slow
@pytest.mark.every_python
def test_a_custom_machine_keeps_its_context_and_gets_one_warning(app, tmp_path, caplog):
    till = connect(app.Till, tmp_path)
    with decimal.localcontext() as context:
        decimal.Decimal(2) / 3  # a flag is no setting
        with till.serve():
            till.execute(b"tax")
        assert "decimal context" not in caplog.text

        context.prec = 3
        for _ in range(2):
            with till.serve():
                assert till.execute(b"tax") == DEFAULT.encode()

    [warning] = [one for one in caplog.records if "decimal context" in one.getMessage()]
    assert warning.levelname == "WARNING"
    assert warning.getMessage().startswith(
        "Till applies commands in another decimal context than the program's: it has prec=28, "
        "and the program has prec=3."
    )


def test_a_start_does_not_share_the_programs_context_with_twenty_methods(tmp_path):
    async def main():
        async with wallets.node_of(machine, tmp_path) as node:
            decimal.getcontext().prec = 3
            await node.propose(b"1")

    seen = []
    machine = wallets.wallet(1, accepts=lambda *_: seen.append(decimal.getcontext().prec))

    Context().run(asyncio.run, main())  # as in a program that has not used `decimal` yet

    assert seen[-1] == decimal.DefaultContext.prec

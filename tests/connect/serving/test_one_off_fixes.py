"""While a one-off fix serves, tasks record their results through the application's connection."""

import asyncio
import queue
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from support.polling import until
from support.postgres import postgres_dsn  # noqa: F401 - a fixture

from dengine_sm import (
    Machine,
    Rejected,
    after_commit,
    command,
    connect,
    connect_async,
    query,
    task,
)
from dengine_sm.node._core import NodeCore

pytestmark = pytest.mark.slow

STEPS, OUTCOMES = {}, queue.SimpleQueue()
"""What the task does for each invoice, and what that has returned or raised."""


@task
def charge(invoice: int) -> None:
    try:
        OUTCOMES.put(STEPS.pop(invoice)())
    except Exception as exc:
        OUTCOMES.put(exc)


class Billing(Machine):
    paid: list[int]

    @command
    def bill(self, invoice: int) -> None:
        after_commit(charge, invoice)

    @command
    def record(self, invoice: int) -> None:
        self.paid.append(invoice)

    @query
    def invoices(self) -> list[int]:
        return [*self.paid]


class Fix(Billing):
    @command
    def bill_again(self) -> None:
        self.bill(7)


anywhere = pytest.mark.parametrize("where", ["directory", "postgres"], indirect=True)


@pytest.fixture
def where(request, tmp_path, monkeypatch):
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "cache"))
    if getattr(request, "param", "postgres") == "directory":
        return tmp_path / "data"
    return f"{request.getfixturevalue('postgres_dsn')}?schema=log_{uuid.uuid4().hex}"


def record(billing, cls=Billing):
    billing.execute(cls.record, 7)
    billing.once("key").execute(cls.record, 8)
    billing.execute_many(cls.record, [(9,)])
    return billing.query(cls.invoices)


def in_a_task(service, step):
    STEPS[7] = step
    service.execute(Billing.bill, 7)
    return OUTCOMES.get(timeout=60)


@anywhere
def test_the_task_of_a_fix_records_its_result(where, caplog):
    with closing(connect(Billing, where)) as billing, connect(Fix, where).serve() as fix:
        assert in_a_task(fix, lambda: record(billing)) == [7, 8, 9]

    assert "deployed code" not in caplog.text


def test_a_task_records_through_an_async_connection(where):
    async def step():
        async with connect_async(Billing, where) as billing:
            await billing.execute(Billing.record, 7)
            return await billing.query(Billing.invoices)

    with connect(Fix, where).serve() as fix:
        assert in_a_task(fix, lambda: asyncio.run(step())) == [7]


def test_a_task_records_from_a_thread_of_its_own(where):
    with (
        closing(connect(Billing, where, local_queries=False)) as billing,
        connect(Fix, where).serve() as fix,
        ThreadPoolExecutor() as pool,
    ):
        assert in_a_task(fix, lambda: pool.submit(record, billing).result()) == [7, 8, 9]


@anywhere
def test_a_task_records_while_the_fix_stops(where, monkeypatch):
    is_stopping, finish = threading.Event(), NodeCore.finish_tasks

    async def wait_without_a_limit(core):
        is_stopping.set()
        await asyncio.to_thread(until, OUTCOMES.qsize)
        await finish(core)

    monkeypatch.setattr(NodeCore, "finish_tasks", wait_without_a_limit)
    with closing(connect(Billing, where)) as billing, connect(Fix, where).serve() as fix:
        STEPS[7] = lambda: is_stopping.wait() and record(billing)
        fix.execute(Fix.bill_again)
        until(lambda: not STEPS)

    assert OUTCOMES.get_nowait() == [7, 8, 9]


def test_the_connection_is_an_ordinary_client_before_and_after_the_fix(where):
    with closing(connect(Billing, where)) as billing:
        with billing.serve():
            pass
        billing.execute(Billing.record, 1)

        with connect(Fix, where).serve() as fix:
            assert in_a_task(fix, lambda: record(billing)) == [1, 7, 8, 9]

        assert billing.query(Billing.invoices) == [1, 7, 8, 9]
        with pytest.raises(Rejected, match="is not the deployed code"):
            billing.execute(Billing.record, 2)


def test_a_task_of_the_service_records_beside_a_fix_on_another_host(where, tmp_path, monkeypatch):
    with closing(connect(Billing, where)) as second, connect(Billing, where).serve() as service:
        monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "other host"))
        with connect(Fix, where, run_tasks=False).serve():
            assert in_a_task(service, lambda: record(second)) == [7, 8, 9]
            with pytest.raises(Rejected, match="is not the deployed code"):
                second.execute(Billing.record, 1)


def test_edited_code_is_rejected_also_in_the_task_of_a_fix(where):
    class Edited(Billing):
        @command
        def record(self, invoice: int) -> None:
            self.paid.append(-invoice)

    with closing(connect(Edited, where)) as edited, connect(Fix, where).serve() as fix:
        assert "is not the deployed code" in str(in_a_task(fix, lambda: record(edited, Edited)))
        assert fix.query(Fix.invoices) == []

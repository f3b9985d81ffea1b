"""The queue of a connection in an overload."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context

import pytest
from connect import variants
from connect.variants import HOLD, Counter, entered, finished, gate
from connect.variants import connecting as connecting
from connect.variants import machine as machine
from connect.variants import new_worker as new_worker
from support.polling import until
from support.urls import url as url

from dengine_sm import ClientError, connect, connect_async
from dengine_sm._base.concurrency.overload.rule import Overload
from dengine_sm._base.concurrency.unawaited import TASK_CALLS, TaskCalls
from dengine_sm._connect.calls import command_queue, grpc_calls
from dengine_sm.errors import ProposalOutcomeUnknown

SLOW, QUICK = 1, 0
only_async = pytest.mark.parametrize("connecting", [connect_async])


@pytest.fixture
def behind_late_command(clock, monkeypatch):
    """Return a function that queues calls while a command outlasts its time; it returns errors."""

    def work(amount, hold=variants.hold_if_asked):
        hold(amount)
        clock.now_s += 31 * (amount in (SLOW, HOLD))

    def run(worker, *calls):
        with ThreadPoolExecutor(len(calls) + 1) as threads:
            try:
                threads.submit(worker.add, HOLD)
                until(entered.is_set)
                futures = []
                for call in calls:
                    futures.append(threads.submit(call))
                    until(lambda: len(worker.queue._waiting) == len(futures), interval_s=0.001)
            finally:
                gate.set()
        return [one.exception() for one in futures]

    monkeypatch.setattr(variants, "hold_if_asked", work)
    return run


@pytest.mark.parametrize(("connecting", "place"), [(connect, 0), (connect_async, 1)])
def test_the_surplus_is_shed_after_a_second_late_answer(
    new_worker, behind_late_command, place, caplog
):
    workers = [new_worker().serve() for _ in range(place + 1)]
    worker = workers[place]

    first, *shed, newest = behind_late_command(worker, *[worker.add] * 10)

    assert (first, newest, worker.add(QUICK)) == (None, None, HOLD + 2)
    text = "the service is overloaded, so this call was shed; it has not run"
    observed = {(type(one), str(one), one.code, one.outcome_known) for one in shed}
    assert {(ClientError, text, "RESOURCE_EXHAUSTED", True)} == observed
    for one in reversed(workers):
        assert "dengine_sm_shed_calls_total 8.0" in finished(one.connection.metrics())
    assert caplog.text.count("Send fewer calls") == 1
    assert finished(worker.connection.status())["ready"] and worker.queue.overload is None


@only_async
@pytest.mark.parametrize("machine", [Counter])
def test_shed_calls_are_reported_again_if_the_node_was_out_of_reach(new_worker, monkeypatch):
    async def refuse_once(*args):
        monkeypatch.setattr(grpc_calls, "call_service", call_service)
        raise ClientError("no node", code="UNAVAILABLE", outcome_known=True)

    worker = new_worker().serve()
    worker.add(QUICK)
    call_service = grpc_calls.call_service
    monkeypatch.setattr(grpc_calls, "call_service", refuse_once)

    worker.queue.shed.add(3)
    finished(worker.connection.metrics())

    assert "dengine_sm_shed_calls_total 3.0" in finished(worker.connection.metrics())


@only_async
def test_quick_commands_after_one_slow_command_all_run(new_worker, behind_late_command):
    worker = new_worker().serve()

    assert behind_late_command(worker, *[lambda: worker.add(QUICK)] * 20) == [None] * 20


@only_async
def test_the_calls_of_tasks_and_the_rows_of_a_batch_go_first(new_worker, behind_late_command):
    def as_task():
        (context := Context()).run(TASK_CALLS.set, TaskCalls(print))
        totals.append(context.run(worker.add, 100))

    def batch():
        rows = (Counter.add, [(10,)] * 5) if worker.is_typed else ([b"10"] * 5,)
        finished(worker.connection.execute_many(*rows))

    worker, totals = new_worker().serve(), []

    errors = behind_late_command(worker, *[worker.add] * 4, as_task, batch, *[worker.add] * 4)

    assert [bool(one) for one in errors] == [0, 1, 1, 1, 0, 0, 1, 1, 1, 0]
    assert (totals, worker.total()) == ([HOLD + 100], HOLD + 152)


@only_async
def test_a_command_that_may_have_run_is_sent_again(new_worker, behind_late_command):
    async def repeat_later(calls):
        await asyncio.to_thread(may_repeat.wait, 60)
        await repeat(calls)

    async def lose_answer(*args):
        del queue.sender.send
        await queue.sender.send(*args)
        return [ProposalOutcomeUnknown("the node has stopped")]

    _, worker = new_worker().serve(), new_worker().serve()
    worker.add(QUICK)
    queue, repeat, may_repeat = worker.queue, worker.queue._repeat, threading.Event()
    queue._repeat, queue.sender.send = repeat_later, lose_answer
    with ThreadPoolExecutor(1) as thread:
        in_doubt = thread.submit(worker.add, 100)
        until(lambda: queue._aside)

        errors = behind_late_command(worker, *[worker.add] * 3, may_repeat.set, *[worker.add] * 3)

    assert (in_doubt.result(), sum(map(bool, errors)), worker.total()) == (100, 4, HOLD + 102)


@only_async
@pytest.mark.parametrize("machine", [Counter])
@pytest.mark.slow
def test_overlapping_batches_share_the_room(new_worker, url, behind_late_command, clock):
    def first():
        worker.queue.overload = Overload(clock.now_s)
        worker.add()

    worker = new_worker(url).serve()

    errors = behind_late_command(worker, first, *[worker.add] * 5)

    assert ([bool(one) for one in errors], worker.total()) == ([0, 1, 1, 1, 1, 0], HOLD + 2)


@only_async
@pytest.mark.parametrize("machine", [Counter])
def test_a_stalled_node_gets_no_further_batches(new_worker, url, clock):
    worker = new_worker(url).serve()
    queue = worker.queue
    with ThreadPoolExecutor(3) as threads:
        try:
            threads.submit(worker.add, HOLD)
            until(entered.is_set)
            clock.now_s += 3
            # The first of these calls may still go. The loop sees it before the second is made, so
            # that the two cannot go as one batch.
            for count in 2, 3:
                threads.submit(worker.add)
                until(lambda count=count: queue._under_way + len(queue._waiting) == count)
                worker.dispatcher.run(asyncio.sleep(0.05))
            assert queue._waiting
        finally:
            gate.set()

    assert worker.total() == HOLD + 2


@pytest.mark.parametrize("connecting", [connect])
def test_blocking_callers_use_the_queue_after_a_timeout(new_worker, clock, monkeypatch):
    def time_out(*args):
        clock.now_s += 30
        return [ProposalOutcomeUnknown("the node does not answer")]

    _, worker = new_worker().serve(), new_worker().serve()
    worker.add()
    until(lambda: worker.queue.is_idle)
    monkeypatch.setattr(command_queue, "send_batch", time_out)

    with pytest.raises(ClientError, match="may or may not have run"):
        worker.add()

    assert worker.add() == 2

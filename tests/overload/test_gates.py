"""The gates of queries and of a server's requests."""

import asyncio
import math
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from functools import partial
from types import SimpleNamespace

import pytest
from connect.variants import HOLD, BytesCounter, Counter, entered, finished
from connect.variants import connecting as connecting
from connect.variants import gate as release
from connect.variants import machine as machine
from connect.variants import new_worker as new_worker
from support.polling import skip_time, until, until_async
from support.urls import url as url

from dengine_sm import ClientError, connect
from dengine_sm._base.concurrency import threads
from dengine_sm._base.concurrency.overload.gate import Gate
from dengine_sm._base.concurrency.overload.rule import Overload
from dengine_sm._base.concurrency.overload.shed import LIMIT, is_spared, was_shed
from dengine_sm._base.concurrency.unawaited import TASK_CALLS, TaskCalls
from dengine_sm.client import Client
from dengine_sm.contract import ApplyResult, Outcome
from dengine_sm.errors import ProposalOutcomeUnknown
from dengine_sm.kv import Delete
from dengine_sm.node._internal import core_of
from dengine_sm.node._session import Session

only_blocking = pytest.mark.parametrize("connecting", [connect])
FULL = Overload(0, size=0, is_shedding=True, shed_before_s=math.inf)


def task_context():
    (context := Context()).run(TASK_CALLS.set, TaskCalls(print))
    return context


class Callers:
    """Calls at one gate, named by letters, which end when the test says so."""

    def __init__(self, is_outage=False):
        self.shed, self.tasks, self.running = [], {}, {}
        self.gate = Gate(self.shed.append, lambda: is_outage)

    async def step(self, begin="", answer="", give_up=""):
        """Return the calls that run after some have begun or ended."""
        for name in begin:
            self.tasks[name] = asyncio.create_task(
                self.gate.run_async(partial(self._run, name), 30)
            )
        for name in answer:
            self.running[name].set_result(name)
        for name in give_up:
            self.tasks[name].cancel()
        for _ in range(8):
            await asyncio.sleep(0)
        return "".join(name for name, one in self.running.items() if not one.done())

    def _run(self, name):
        return self.running.setdefault(name, asyncio.Future())


async def test_a_gate_limits_after_a_timeout_and_sheds_after_another(clock):
    step = (callers := Callers()).step
    assert await step(begin="abc") == "abc"
    clock.now_s += 30
    await step(give_up="a")

    assert await step(begin="defghijkl", give_up="bc") == "d"
    clock.now_s += 1
    assert await step(answer="d") == "kl"
    clock.now_s += 29
    assert (await step(give_up="e"), callers.shed) == ("kl", [])
    assert (await step(answer="k"), callers.shed) == ("lj", [3])
    assert all(was_shed(callers.tasks[name].exception()) for name in "fgh")
    assert await step(answer="lj") == "i"
    assert await step(begin="mnop") == "imnop"
    await step(answer="imnop")


@pytest.mark.parametrize(("waited_s", "is_outage"), [(1, False), (30, True)])
async def test_an_early_cancellation_or_an_outage_limits_nothing(clock, waited_s, is_outage):
    step = Callers(is_outage).step
    await step(begin="abc")
    clock.now_s += waited_s
    await step(give_up="a")

    assert await step(begin="def") == "bcdef"
    await step(answer="bcdef")


async def test_a_held_call_keeps_its_time_limit_and_a_lost_one_frees_its_room(clock):
    callers = Callers()
    callers.gate.overload = Overload(clock.now_s)
    assert await callers.step(begin="abcd") == "a"
    with pytest.raises(ClientError, match=r"^no result within 0.001 s$"):
        callers.gate.run(pytest.fail, 0.001, None)
    with pytest.raises(ClientError, match=r"^no result within 0.001 s$"):
        await callers.gate.run_async(pytest.fail, 0.001)

    clock.now_s += 61

    assert await callers.step(give_up="b") == "ad"
    await callers.step(give_up="acd")


async def test_the_timeout_of_a_blocking_call_begins_an_overload(clock):
    def time_out(*_):
        clock.now_s += 30
        raise ClientError("no result", code="DEADLINE_EXCEEDED")

    callers = Callers()
    await callers.step(begin="ab")
    with pytest.raises(ClientError):
        callers.gate.run(time_out, 30, None)

    assert await callers.step(begin="cd") == "abc"
    await callers.step(give_up="abcd")


@pytest.mark.parametrize(("trivial", "room"), [(0, 2), (1, 1)])
async def test_a_trivial_call_makes_no_more_room(clock, trivial, room):
    callers = Callers()
    await callers.step(begin="abc")
    callers.gate.overload = Overload(clock.now_s)

    await callers.gate.run_async(partial(asyncio.sleep, 0), 30, 1, trivial)

    assert callers.gate.overload.room == room
    await callers.step(answer="abc")


@pytest.fixture
def gates(monkeypatch):
    """All gates. Once a test has made one `FULL`, the end of any call sheds those that wait."""

    def init(self, *args, usual=Gate.__init__):
        usual(self, *args)
        made.append(self)

    made = []
    monkeypatch.setattr(Gate, "__init__", init)
    monkeypatch.setattr(
        "dengine_sm._base.concurrency.overload.gate.after_attempt", lambda state, *_: state
    )
    return made


def fill(gates):
    for one in gates:
        one.overload = FULL


@pytest.mark.parametrize("place", [0, 1], ids=["primary worker", "other worker"])
def test_a_query_is_shed_unless_a_task_makes_it(gates, new_worker, place, connecting):
    is_local = None if connecting is not connect and not place else False
    worker = [new_worker(local_queries=is_local).serve() for _ in range(place + 1)][place]
    worker.total()
    fill(gates)

    with ThreadPoolExecutor(1) as thread:
        held = thread.submit(worker.total)
        until(lambda: worker.dispatcher.gate.waiting)
        assert task_context().run(worker.total) == 0

    assert was_shed(held.exception())
    assert "dengine_sm_shed_calls_total 1.0" in finished(worker.connection.metrics())


@only_blocking
def test_a_blocking_local_query_is_not_held(gates, new_worker):
    worker = new_worker(local_queries=True).serve()
    fill(gates)

    assert worker.total() == 0


@only_blocking
@pytest.mark.parametrize("machine", [BytesCounter])
def test_a_watch_is_not_held(gates, new_worker):
    worker = new_worker().serve()
    fill(gates)

    assert next(worker.connection.watch(b"")) == b"0"


def address_of(worker):
    return f"unix:{worker.dispatcher.worker.directory.socket}"


@only_blocking
async def test_a_server_sheds_the_calls_of_clients_but_not_of_tasks(gates, new_worker):
    def add(amount):
        return (
            client.execute(Counter.add, amount)
            if worker.is_typed
            else client.apply([b"%d" % amount])
        )

    def read():
        return client.query(Counter.read) if worker.is_typed else client.query_bytes(b"")

    worker = new_worker().serve()
    gates.clear()
    async with Client(address_of(worker), timeout_s=32) as client:
        await asyncio.gather(add(0), add(0), add(0), read())
        fill(gates)
        held = asyncio.gather(add(1), add(2), read(), return_exceptions=True)
        for call in add(100), read():
            await asyncio.create_task(call, context=task_context())
        await until_async(lambda: all(one.waiting for one in gates))
        for one in gates:
            task_context().run(one.run, max, 30, 0)
        errors = await held
        for one in gates:  # the client closes its sessions
            one.overload = None
        assert (await client.status())["ready"]

    assert {(was_shed(one), one.outcome_known) for one in errors} == {(True, True)}
    assert worker.add(0) == 100
    assert "dengine_sm_shed_calls_total 3.0" in worker.connection.metrics()


@only_blocking
def test_a_server_holds_no_spared_call_of_a_connection_and_no_more_patient_one(gates, new_worker):
    address = address_of(new_worker().serve())
    client = new_worker(address, timeout_s=32)
    rows = (Counter.add, [(1,)] * 3) if client.is_typed else ([b"1"] * 3,)
    assert (client.add(), client.total()) == (1, 1)
    fill(gates)

    client.connection.execute_many(*rows)

    assert (task_context().run(client.add), task_context().run(client.total)) == (5, 5)
    assert new_worker(address, timeout_s=128).add() == 6
    for one in gates:  # the connections close their sessions
        one.overload = None


async def test_a_session_spares_a_command_that_may_have_run():
    async def propose(command):
        spared.append(is_spared())
        if len(spared) == 1:
            raise ProposalOutcomeUnknown("the answer was lost")
        return ApplyResult(1, Outcome.APPLIED)

    spared, session = [], Session(1, propose)
    await session.propose(Delete(b"a"))
    await session.settle()
    await session.propose(Delete(b"b"))

    assert spared == [False, True, True, False]


@only_blocking
@pytest.mark.slow
@pytest.mark.parametrize("machine", [Counter])
@pytest.mark.parametrize(("waited_s", "total"), [(1, HOLD + 3), (32, HOLD)])
async def test_a_server_drops_the_commands_that_have_timed_out(
    new_worker, url, clock, waited_s, total
):
    def add(amount):
        return asyncio.create_task(client.call("add", str(amount)))

    worker = new_worker(url).serve()
    committer = core_of(worker.dispatcher.worker.node).committer
    async with Client(address_of(worker), timeout_s=30) as client:
        slow = add(HOLD)
        await until_async(entered.is_set)
        others = asyncio.gather(add(1), add(2))
        await until_async(lambda: committer.pending >= 3)
        clock.now_s += waited_s
        others.cancel()
        await until_async(lambda: sum(one.cancelled() for one in committer._callers) == 2)
        release.set()
        await asyncio.gather(slow, others, return_exceptions=True)

    assert worker.add(0) == total


async def test_an_overload_gives_more_threads_only_to_queries_that_wait(monkeypatch):
    async def pass_time(cpu_share):
        for _ in range(3):
            now.wall_s, now.cpu_s = now.wall_s + 1, now.cpu_s + cpu_share
            pool._finished_s = now.wall_s - 0.5
            skip_time(2)
            for _ in range(3):
                await asyncio.sleep(0)
        return len(pool._few._threads) + len(pool._worker._threads)

    now = SimpleNamespace(wall_s=0, cpu_s=0)
    clock = SimpleNamespace(monotonic=lambda: now.wall_s, process_time=lambda: now.cpu_s)
    monkeypatch.setattr(threads, "time", clock)
    pool, may_end = threads.QueryThreads(), threading.Event()
    (limited := Context()).run(LIMIT.set, SimpleNamespace(is_overloaded=True))
    burst = [asyncio.create_task(pool.run(may_end.wait), context=limited) for _ in range(10)]
    try:
        assert await pass_time(cpu_share=1) == 4
        assert await pass_time(cpu_share=0) > 4
    finally:
        may_end.set()
        await asyncio.gather(*burst)
        pool.close()


@pytest.mark.parametrize(("cpu_s", "is_limited"), [(0, False), (30, True)])
async def test_queries_that_only_wait_are_no_overload(clock, monkeypatch, cpu_s, is_limited):
    monkeypatch.setattr(threads, "time", clock)
    reads = []
    clock.process_time = lambda: reads.append(None) or 0
    pool, may_end = threads.QueryThreads(are_independent=True), threading.Event()
    gate, query = Callers().gate, partial(pool.run, may_end.wait)
    calls = [asyncio.create_task(gate.run_async(query, 30)) for _ in range(3)]
    await until_async(lambda: len(reads) >= 3)

    clock.now_s, clock.process_time = clock.now_s + 30, lambda: cpu_s
    calls[0].cancel()
    await asyncio.wait(calls[:1])
    observed = gate.overload is not None
    may_end.set()
    await asyncio.wait(calls)
    pool.close()

    assert observed == is_limited


async def test_a_query_is_skipped_if_its_caller_has_gone(monkeypatch):
    monkeypatch.setattr(threads, "_USUAL_THREADS", 1)
    monkeypatch.setattr(threads, "_MOST_THREADS", 1)
    pool, may_end, ran = threads.QueryThreads(), threading.Event(), []
    calls = may_end.wait, partial(ran.append, "gone"), partial(ran.append, "wanted")
    first, gone, last = (asyncio.create_task(pool.run(one)) for one in calls)
    await asyncio.sleep(0)

    gone.cancel()
    await asyncio.wait([gone])
    may_end.set()
    await asyncio.gather(first, last)
    pool.close()

    assert ran == ["wanted"]

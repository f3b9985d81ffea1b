"""The queue, the direct queries and the watches of a custom machine, also under faults."""

import asyncio
import gc
import os
import random
import subprocess
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest
from connect.custom_connections import data as data
from connect.custom_connections import where as where
from connect.election_clock import worker_state
from support.polling import skip_time, until, until_async
from support.sums import Sum
from support.urls import url as url

from dengine_sm import (
    ClientError,
    CommitLogError,
    CorruptionError,
    QueryError,
    connect,
    connect_async,
)
from dengine_sm._connect.calls.command_socket import CommandServer
from dengine_sm._connect.custom.call_server import CustomServer
from dengine_sm.errors import UnsupportedError
from dengine_sm.node._internal import core_of
from dengine_sm.server._calls import Calls

pytestmark = pytest.mark.free_threaded


@pytest.fixture
def gated():
    """A machine whose call `wait` blocks its thread until `gate` is set."""

    class Gated(Sum):
        entered, gate, queries = threading.Event(), threading.Event(), []

        def apply(self, command):
            self.hold(command)
            return super().apply(command)

        def query(self, query):
            type(self).queries.append(query)
            self.hold(query)
            return super().query(b"total" if query == b"wait" else query)

        def hold(self, call):
            if call == b"wait":
                self.entered.set()
                self.gate.wait(60)

    yield Gated
    Gated.gate.set()


def queue_of(connection):
    return connection._opener.dispatcher().router.queue


@pytest.mark.slow
@pytest.mark.every_python
@pytest.mark.parametrize("caller", [0, 1], ids=["primary", "standby"])
def test_a_blocking_query_times_out(data, gated, served, monkeypatch, caller):
    monkeypatch.setattr("dengine_sm._base.concurrency.loop_thread._GRACE_S", 0)
    one = [served(gated, data, timeout_s=0.1) for _ in range(2)][caller]

    def succeeds():
        with suppress(ClientError):
            return one.execute(b"add 0") == one.query(b"total")

    until(succeeds)
    with pytest.raises(ClientError, match=r"no result within 0\.1 s") as raised:
        one.query(b"wait")
    gated.gate.set()

    assert (raised.value.code, raised.value.outcome_known) == ("DEADLINE_EXCEEDED", True)
    assert until(succeeds)


async def test_each_async_call_has_its_own_deadline(data, gated):
    async with connect_async(gated, data).serve() as one:
        early = asyncio.create_task(one.query(b"wait"))
        await until_async(gated.entered.is_set)
        skip_time(20)
        late = asyncio.create_task(one.execute(b"add 1"))
        await asyncio.sleep(0)

        skip_time(11)
        await asyncio.wait([early])
        gated.gate.set()

        assert (type(early.exception()), await late) == (ClientError, b"1")


async def test_a_cancelled_query_that_has_not_begun_is_skipped(data, gated):
    async with connect_async(gated, data).serve() as one:
        queries = [asyncio.create_task(one.query(query)) for query in (b"wait", b"late")]
        await until_async(gated.entered.is_set)

        queries[1].cancel()
        await asyncio.wait(queries[1:])
        gated.gate.set()

        assert await queries[0] == await one.query(b"total")
        assert b"late" not in gated.queries


def test_a_connection_keeps_no_event_loop_alive(data):
    async def serve():
        await one.serve()

    async def call():
        await one.execute(b"add 1")
        await one.query(b"total")
        return weakref.ref(asyncio.get_running_loop())

    one = connect_async(Sum, data)
    asyncio.run(serve())
    loops = [asyncio.run(call()) for _ in range(3)]
    asyncio.run(one.execute(b"add 1"))
    gc.collect()

    assert [loop() for loop in loops] == [None] * 3
    asyncio.run(one.close())


async def test_concurrent_commands_keep_their_order_and_share_appends(where):
    async with (
        connect_async(Sum, where).serve() as first,
        connect_async(Sum, where).serve() as second,
    ):
        chunks = []
        core_of(worker_state(first).node).applier.on_applied = chunks.append
        for base, one in ((0, first), (1500, second)):
            totals = await asyncio.gather(*(one.execute(b"add 1") for _ in range(1500)))

            assert [*map(int, totals)] == [*range(base + 1, base + 1501)]
        assert len(chunks) < 600


def test_queries_pass_neither_the_router_nor_grpc(where, served, monkeypatch):
    workers = [served(Sum, where), served(Sum, where)]
    workers[1].query(b"total")
    for one in workers:
        monkeypatch.setattr(one._opener.dispatcher().router, "query", None)

    for total, one in enumerate(workers, 1):
        one.execute(b"add 1")
        assert [each.query(b"total") for each in workers] == [b"%d" % total] * 2
        with pytest.raises(QueryError, match="KeyError: b'what'"):
            one.query(b"what")


@pytest.mark.slow
def test_a_query_sees_the_command_of_another_host(url, served, monkeypatch, tmp_path):
    writer = served(Sum, url)
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "another host"))
    readers = [served(Sum, url), served(Sum, url)]

    for number in range(20):
        assert writer.execute(b"add 1") == readers[number % 2].query(b"total")


@pytest.mark.parametrize("caller", [0, 1], ids=["primary", "standby"])
def test_a_query_that_finds_damage_is_answered_by_a_rebuilt_state(data, served, caller):
    class Damaged(Sum):
        def query(self, query):
            if self is damaged:
                raise CorruptionError("a bad page")
            return super().query(query)

    damaged, workers = None, [served(Damaged, data), served(Damaged, data)]
    assert workers[caller].execute(b"add 3") == workers[caller].query(b"total")
    damaged = core_of(worker_state(workers[0]).node).manager.machine

    assert workers[caller].query(b"total") == b"3"


@pytest.mark.slow
def test_a_command_that_the_log_refuses_fails_alone(url, served, monkeypatch):
    one = served(Sum, url)
    log, size = core_of(worker_state(one).node).log, 1 << 20

    async def append(batch, usual=log.append):
        batch.fail(CommitLogError("no room")) if batch.size_bytes > size else await usual(batch)

    monkeypatch.setattr(log, "append", append)
    with ThreadPoolExecutor() as pool:
        refused = pool.submit(one.execute, b"echo " + bytes(size))
        until(lambda: queue_of(one)._aside)

        assert [one.execute(b"add 1") for _ in range(3)] == [b"1", b"2", b"3"]
        one.close()

    assert refused.exception().outcome_known


@pytest.mark.parametrize("caller", [0, 1], ids=["primary", "standby"])
def test_closing_lets_a_query_finish(data, gated, served, caller):
    one = [served(gated, data) for _ in range(2)][caller]
    assert one.execute(b"add 0") == one.query(b"total")
    with ThreadPoolExecutor() as pool:
        result = pool.submit(one.query, b"wait")
        gated.entered.wait()
        pool.submit(one.close)
        until(lambda: one._opener._closing)
        gated.gate.set()

    assert result.result() == b"0"


@pytest.mark.parametrize("watcher", [0, 1], ids=["primary", "standby"])
@pytest.mark.parametrize(
    "where",
    ["data", pytest.param("url", marks=[pytest.mark.slow, pytest.mark.exhaustive])],
    indirect=True,
)
def test_a_watch_yields_each_new_answer_and_outlasts_a_takeover(where, gated, served, watcher):
    workers = [served(gated, where), served(gated, where)]
    writer, answers = workers[1 - watcher], workers[watcher].watch(b"total")
    assert next(answers) == b"0"
    pool = ThreadPoolExecutor()
    changed = pool.submit(next, answers)
    pool.shutdown(wait=False)  # a failure closes the connection, which ends the watch
    until(lambda: gated.queries.count(b"total") >= 3)  # the third one is the node's
    writer.execute(b"add 0")
    until(lambda: gated.queries.count(b"total") >= 4)
    writer.close()
    writer.execute(b"add 5")

    assert changed.result() == b"5"
    writer.execute(b"add 1")
    writer.execute(b"add 1")
    assert next(answers) == b"7"


async def test_an_async_watch_ends_with_an_error_or_a_close(data):
    class Limited(Sum):
        def query(self, query):
            return b"%d" % (1 // (1 - self.total)) if query == b"limited" else b""

    async with connect_async(Limited, data).serve() as one:
        limited, constant = one.watch(b"limited"), one.watch(b"constant")
        assert [await anext(limited), await anext(constant)] == [b"1", b""]
        waiting = [asyncio.create_task(anext(each)) for each in (limited, constant)]

        await one.execute(b"add 1")

        with pytest.raises(QueryError, match="ZeroDivisionError"):
            await waiting[0]
    with pytest.raises(ClientError, match=r"^the connection was closed$"):
        await waiting[1]
    assert not one._opener.stays_open()


def test_a_watch_works_if_direct_queries_and_waits_for_a_change_fail(data, served, monkeypatch):
    async def refuse(*args):
        raise UnsupportedError("'Sum' is no Machine")

    monkeypatch.setattr(CustomServer, "_ask", CommandServer._ask)
    monkeypatch.setattr(Calls, "_watch_custom", refuse)
    primary, answers = served(Sum, data), served(Sum, data).watch(b"total")
    assert next(answers) == b"0"
    with ThreadPoolExecutor() as pool:
        changed = pool.submit(next, answers)
        primary.execute(b"add 2")

    assert changed.result() == b"2"


@pytest.mark.slow
@pytest.mark.parametrize(("place", "serves"), [("data", False), ("data", True), ("url", True)])
async def test_calls_are_linearizable_through_kills_and_cancellations(request, place, serves):
    """Each command adds 1, so a total names the place of its call among all."""
    where = request.getfixturevalue(place)
    draws, acknowledged, seen, cancelled = random.Random(64), [], [0], [0]

    def start_primary():
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
        command = [sys.executable, "-m", "support.sums", where]
        child = subprocess.Popen(
            command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        stack.enter_context(child)
        stack.callback(child.kill)
        return child

    def note(least, answer, is_command):
        assert int(answer) >= least + is_command
        with lock:
            seen[0] = max(seen[0], int(answer))
        if is_command:
            acknowledged.append(int(answer))

    def block():
        while not done.is_set():
            note(seen[0], blocking.execute(b"add 1"), True)
            note(seen[0], blocking.query(b"total"), False)

    async def call():
        while not done.is_set():
            is_command, least = draws.random() < 0.7, seen[0]
            task = asyncio.create_task(one.execute(b"add 1") if is_command else one.query(b"total"))
            if draws.random() < 0.1:
                await asyncio.sleep(draws.random() / 1000)
                if task.cancel():
                    cancelled[0] += is_command
                    continue
            note(least, await task, is_command)

    done, lock = threading.Event(), threading.Lock()
    with ExitStack() as stack:
        primary = start_primary()
        assert primary.stdout.readline() == b"primary\n"
        options = {"timeout_s": 120}
        blocking = stack.enter_context(connect(Sum, where, **options))
        async with connect_async(Sum, where, **options) as one:
            if serves:
                blocking.serve()
                await one.serve()
            callers = [asyncio.to_thread(block), asyncio.to_thread(block)]
            calling = asyncio.gather(*callers, *(call() for _ in range(40)))
            try:
                for _ in range(2):
                    least = len(acknowledged) + 300
                    await until_async(lambda n=least: len(acknowledged) > n or calling.done())
                    primary.kill()
                    if not serves:  # otherwise one of the two connections takes over
                        primary = start_primary()
            finally:
                done.set()
            await calling
            total = int(await one.execute(b"add 0"))

    assert len(set(acknowledged)) == len(acknowledged)
    assert len(acknowledged) <= total <= len(acknowledged) + cancelled[0]

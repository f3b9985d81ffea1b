"""Queries that the node runs side by side are an overload only while its process computes."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest
from connect.variants import BytesCounter, finished
from support.polling import until
from support.variants import usually
from support.wrappers import Wrapper

from dengine_sm import ClientError, Machine, connect, connect_async, query
from dengine_sm._base.concurrency import threads
from dengine_sm._base.concurrency.overload import gate, rule
from dengine_sm._connect.calls import node_load

may_end = threading.Event()


class Shop(Machine):
    @query
    def report(self) -> None:
        may_end.wait(60)


class OwnHandler(Wrapper):
    wrapped = BytesCounter
    apply_chunk = property(lambda self: self.inner.apply_chunk)

    def handle_query(self, query):
        may_end.wait(60)
        return b""


@pytest.mark.slow
@pytest.mark.parametrize("is_idle", [True, False], ids=["idle", "busy"])
@pytest.mark.parametrize(
    "way",
    usually(
        [f"{how} {to}" for how in ("async", "blocking") for to in ("server", "worker", "own")],
        "async server",
        "blocking worker",
        "blocking own",
    ),
)
@pytest.mark.parametrize("machine", usually([Shop, OwnHandler], Shop))
def test_timeouts_limit_the_queries_only_of_a_busy_node(
    tmp_path, monkeypatch, machine, way, is_idle
):
    def after_attempt(state, attempt, limit_s):
        state = rule.after_attempt(state, attempt, limit_s)
        if attempt.is_late and (is_idle or threading.current_thread().name.startswith("user")):
            verdicts.append(state)
        return state

    def reload():
        while not may_end.is_set():
            with suppress(ClientError):
                finished(shop.query(Shop.report if machine is Shop else b""))

    verdicts, connecting = [], connect_async if "async" in way else connect
    may_end.clear()
    monkeypatch.setattr(gate, "after_attempt", after_attempt)
    monkeypatch.setattr(node_load, "_OVERDUE_S", 60)
    monkeypatch.setattr(threads, "_was_idle", lambda *_: is_idle)
    with ExitStack() as stack:
        where = tmp_path
        if "own" not in way:
            service = stack.enter_context(connect(machine, tmp_path).serve())
            if "server" in way:
                where = f"unix:{service._dispatcher().worker.directory.socket}"
        options = {} if "server" in way or machine is OwnHandler else {"local_queries": False}
        shop = connecting(machine, where, timeout_s=0.5, **options)
        stack.callback(lambda: finished(shop.close()))
        if "own" in way:
            shop.serve()
        users = stack.enter_context(ThreadPoolExecutor(4, "user"))
        stack.callback(may_end.set)
        for _ in range(4):
            users.submit(reload)

        until(lambda: any(verdicts) or (is_idle and len(verdicts) >= 12))

        assert any(verdicts) != is_idle


async def test_a_query_gets_another_thread_if_an_earlier_one_takes_its_own(monkeypatch):
    monkeypatch.setattr(threads, "_USUAL_THREADS", 1)
    pool, has_ended = threads.QueryThreads(), threading.Event()
    monkeypatch.setattr(threads, "_WAIT_S", 3600)  # the earlier queries put off adding threads
    slow = [asyncio.create_task(pool.run(has_ended.wait)) for _ in range(2)]
    await asyncio.sleep(0)
    monkeypatch.setattr(threads, "_WAIT_S", 0.001)
    try:
        assert await asyncio.wait_for(pool.run(lambda: "quick"), 20) == "quick"
    finally:
        has_ended.set()
        await asyncio.gather(*slow)
        pool.close()

"""A node asks a custom machine all watched queries together."""

import asyncio
import threading
from types import SimpleNamespace

import pytest
from support.lines import Lines, node_of
from support.polling import skip_time, until_async
from support.sums import Sum

from dengine_sm import CorruptionError, NotRunningError, QueryError
from dengine_sm._base.concurrency import threads
from dengine_sm.node._internal import core_of
from dengine_sm.node._reads import watched_queries as _watched_queries

only_simple = pytest.mark.parametrize("rig", ["simple"], indirect=True)


class Rig:
    """A node whose queries return the number of `add 1`; some words misbehave."""

    def __init__(self):
        self.calls, self.gate, self.damaged = [], threading.Event(), None

    def answer(self, machine, query, total):
        self.calls.append(query)
        if machine is self.damaged:
            raise CorruptionError("a bad page")
        if query.startswith(b"slow"):
            assert self.gate.wait(60)
        if total == 1 and query in (b"refused", b"bug", b"exit"):
            raise {b"refused": QueryError, b"bug": ValueError, b"exit": SystemExit}[query]("one")
        return "text" if (query, total) == (b"text", 1) else b"%d" % total

    def watch(self, *queries):
        return [self.watched.answers(one) for one in queries]

    def has_asked_all(self):
        return self.watched._index == self.node.last_applied.index and not self.watched._batch_tasks


@pytest.fixture(params=["simple", "full"])
async def rig(request, tmp_path):
    rig = Rig()

    class Simple(Sum):
        def apply(self, command):
            rig.calls.append(command)
            return super().apply(command)

        def query(self, query):
            return rig.answer(self, query, self.total)

    class Full(Lines):
        def handle_query(self, query):
            self.last_applied()
            return rig.answer(self, query, self.state[1].count(b"add 1"))

    async with node_of(Simple if request.param == "simple" else Full, tmp_path) as rig.node:
        rig.core, rig.watched = core_of(rig.node), core_of(rig.node).watched_queries
        rig.calls.clear()
        yield rig
        rig.gate.set()


def next_of(watches):
    return asyncio.gather(*map(anext, watches), return_exceptions=True)


async def test_a_commit_costs_one_batch_that_asks_equal_queries_once(rig, monkeypatch):
    monkeypatch.setattr(_watched_queries, "_BATCH_S", 600)
    queries = [b"%d" % number for number in range(50)]
    unread, *watches = rig.watch(b"unread", *queries, *queries)
    assert await next_of([unread, *watches]) == [b"0"] * 101
    changes, run_batch = next_of(watches), rig.watched._run_batch
    rig.watched._run_batch = lambda can: rig.calls.append("batch") or run_batch(can)

    await rig.node.propose(b"add 0")
    await until_async(rig.has_asked_all)

    assert rig.calls[rig.calls.index("batch") + 1 :] == queries
    await rig.node.propose(b"add 1")
    assert await changes == [b"1"] * 100
    await rig.node.propose(b"add 1")
    assert await anext(unread) == b"2"


async def test_an_error_reaches_only_its_own_watch(rig):
    watches = rig.watch(b"text", b"refused", b"bug", b"exit", b"sound")
    await next_of(watches)

    await rig.node.propose(b"add 1")
    broken, *others = await next_of(watches)

    assert "expected bytes" in str(broken)
    assert others == ["one", "ValueError: one", "SystemExit: one", b"1"]
    changes = next_of(watches[1:])
    for command in (b"add 0", b"add 1"):
        await rig.node.propose(command)
    assert await changes == [b"2"] * 4


async def test_a_watch_that_finds_damage_goes_on_with_the_rebuilt_state(rig):
    await rig.node.propose(b"add 1")
    rig.damaged, watches = rig.core.manager.machine, rig.watch(b"a", b"b")
    if hasattr(rig.damaged, "runner"):
        rig.damaged = rig.damaged.runner.machine()

    assert await next_of(watches) == [b"1"] * 2
    assert rig.calls.count(b"a") > 1
    changes = next_of(watches)
    await rig.node.propose(b"add 1")
    assert await changes == [b"2"] * 2


@pytest.mark.parametrize("rig", ["full"], indirect=True)
async def test_a_slow_query_delays_no_other_and_misses_no_commit(rig):
    before, slow, after, late = rig.watch(b"a", b"slow", b"b", b"slow")
    first, waiting, third = (next_of([one]) for one in (before, slow, after))
    assert await first == await third == [b"0"]
    await until_async(lambda: b"slow" in rig.calls)

    await rig.node.propose(b"add 1")
    joined = next_of([late])
    assert await next_of([before, after]) == [b"1"] * 2
    rig.gate.set()

    assert (await waiting, await joined, await anext(slow)) == ([b"0"], [b"1"], b"1")


@pytest.mark.parametrize("rig", ["full"], indirect=True)
async def test_a_watch_passes_many_slow_queries_in_few_steps(rig):
    steps, step = [], rig.watched._pass_slow_queries
    rig.watched._pass_slow_queries = lambda: steps.append(len(rig.watched._batch_tasks)) or step()
    slow = next_of(rig.watch(*(b"slow %d" % number for number in range(60))))
    quick = next_of(rig.watch(b"quick"))

    await until_async(quick.done)

    assert quick.result() == [b"0"]
    assert sorted({*steps})[:6] == [1, 2, 4, 8, 16, 32]
    rig.gate.set()
    assert await slow == [b"0"] * 60


@pytest.mark.parametrize("rig", ["full"], indirect=True)
async def test_slow_watched_queries_leave_threads_to_other_queries(rig):
    slow = next_of(rig.watch(*(b"slow %d" % number for number in range(300))))
    await until_async(lambda: len(rig.calls) >= _watched_queries._MOST_BATCHES)

    assert await rig.node.query_bytes(b"quick") == b"0"
    rig.gate.set()
    assert await slow == [b"0"] * 300


@only_simple
async def test_a_command_gets_its_turn_between_slow_queries(rig, monkeypatch):
    monkeypatch.setattr(_watched_queries, "_BATCH_S", 0)
    answers = next_of(rig.watch(b"slow 1", b"slow 2"))
    await until_async(lambda: rig.calls)
    command = asyncio.create_task(rig.node.propose(b"add 1"))
    await until_async(rig.core.manager.applying.locked)

    rig.gate.set()
    await command

    assert await answers == [b"0", b"1"]


@only_simple
async def test_cancelled_calls_leave_nothing_and_a_stop_ends_a_watch(rig):
    first = next_of(watches := rig.watch(b"slow"))
    await until_async(lambda: rig.calls)
    others = asyncio.gather(next_of(rig.watch(b"a", b"b")), rig.node.query_bytes(b"c"))
    await until_async(lambda: len(rig.watched._due) == 2)

    others.cancel()
    await until_async(lambda: [*rig.watched._waiting] == [*rig.watched._asked] == [b"slow"])
    await asyncio.gather(others, return_exceptions=True)
    rig.gate.set()

    assert await first == [await rig.node.query_bytes(b"d")]
    assert rig.calls == [b"slow", b"d"]
    waiting = next_of(watches)
    await rig.node.stop()
    assert isinstance((await waiting)[0], NotRunningError)


async def test_a_burst_of_queries_gets_more_threads_only_if_they_are_slow(monkeypatch):
    monkeypatch.setattr(threads, "time", clock := SimpleNamespace(monotonic=lambda: 0.0))
    pool, gate = threads.QueryThreads(), threading.Event()
    burst = asyncio.gather(*(pool.run(gate.wait) for _ in range(20)))
    try:
        for _ in range(4):
            await asyncio.sleep(0)
            skip_time(1)
        assert len(pool._worker._threads) == 4

        clock.monotonic = lambda: 1.0
        await until_async(lambda: len(pool._worker._threads) == 20)
    finally:
        gate.set()
        await burst
        pool.close()

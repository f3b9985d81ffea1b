"""Turns in a cluster: handing them over, and commands that keep their node from renewing one."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
import threading
from contextlib import contextmanager
from uuid import uuid4

import pytest
from releases.data.game import Game, attempts
from releases.processes import LAST_RELEASE, Release, unpacked
from support.applications import application_of
from support.polling import until, until_async
from support.postgres import postgres_dsn  # noqa: F401 - a fixture
from support.shared_nodes import Cluster
from support.variants import usually
from support.virtual_time import VirtualStore

from dengine_sm import connect
from dengine_sm.application._node_side.commit_loop import Evaluator
from dengine_sm.application._runtime import effects, write_lease
from dengine_sm.contract import ApplyResult, Outcome
from dengine_sm.errors import CommitLogError
from dengine_sm.log.shared import SharedLog

LONG_S = 1.5 * write_lease.SILENT_S

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _forget_attempts():
    attempts.clear()


@pytest.fixture
def records(monkeypatch):
    """The entries of each append."""
    append, appended = SharedLog.append, []

    async def note(log, batch):
        appended.append([*batch.commands])
        await append(log, batch)

    monkeypatch.setattr(SharedLog, "append", note)
    return appended


def turns_of(node):
    return application_of(node).state.progress.turns


async def view(node, count):
    for _ in range(count):
        await node.execute(Game.view)


@pytest.mark.usefixtures("virtual_time")
async def test_a_lone_writer_appends_one_entry_for_each_commit(tmp_path, records):
    async with Cluster(tmp_path, VirtualStore) as cluster:
        _, node = await cluster.start(Game), await cluster.start(Game)
        records.clear()

        await view(node, 10)

        assert [*map(len, records)] == [1] * 10


@pytest.mark.usefixtures("virtual_time")
async def test_busy_nodes_queue_with_their_effects(tmp_path, records):
    async with Cluster(tmp_path, VirtualStore) as cluster:
        nodes = [await cluster.start(Game) for _ in range(3)]
        records.clear()

        await asyncio.gather(*(view(node, 20) for node in nodes for _ in range(4)))

        assert len(records) < 90  # 60 turns; an append to queue for each would make it 120
        assert await nodes[0].query(Game.counts) == (240, 0)
        await until_async(lambda: not any(map(turns_of, nodes)))  # unused places are given up


@pytest.mark.usefixtures("virtual_time")
async def test_a_turn_carries_the_calls_that_came_while_it_waited(tmp_path):
    async with Cluster(tmp_path, VirtualStore) as cluster:
        node = await cluster.start(Game)
        append = node._core.proposer.submit
        await append(effects.wait_entry("other"))
        calls = [node.submit(b"")]
        await until_async(lambda: len(turns_of(node)) == 2)

        calls += [node.submit(b""), node.submit(b"")]
        await append(effects.end_entry(application_of(node).state.progress.turn))

        assert len({result.index for result in await asyncio.gather(*calls)}) == 1


def test_a_reservation_holds_only_for_the_turn_of_its_node():
    staged = effects.read_entry(effects.reservation_entry("host a", b"", 2.5))[3]
    queues = [("host a", "b"), ("b", "host a"), ()]

    observed = [effects.Progress(turns=one, staged=staged).reserved_s for one in queues]

    assert observed == [2.5, 0, 0]


@pytest.fixture
def ranks_stall():
    """Let `rank` stall all threads even without a GIL, as it does once a garbage collection is due.

    Free-threaded Python stops every thread for a collection, and they all wait for the one that is
    in a native call. It does the same to list the threads' frames, which costs far less.
    """
    ended = threading.Event()

    def keep_stopping_threads():
        while not ended.wait(0.02):
            sys._current_frames()

    thread = threading.Thread(target=keep_stopping_threads)
    thread.start()
    yield
    ended.set()
    thread.join()


@pytest.fixture
def beside(postgres_dsn, ranks_stall, tmp_path, monkeypatch):  # noqa: F811 - a fixture
    """Connect while a host of some release writes; none of its writes may fail or be lost."""

    @contextmanager
    def beside(release):
        url, pipe = f"{postgres_dsn}?schema=s{uuid4().hex}", subprocess.PIPE
        words = [*release.python, "-m", "game", url]
        environment = os.environ | {"DENGINE_SM_CACHE_DIR": str(tmp_path / "other")}
        monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "own"))
        with subprocess.Popen(words, stdin=pipe, stdout=pipe, text=True, env=environment) as other:
            try:
                assert other.stdout.readline() == "ready\n"
                with connect(Game, url, timeout_s=60).serve() as game:
                    yield game
                    game.execute(Game.view)  # this host goes on
                    sent, *counts = map(int, other.communicate("")[0].split())
                    assert (sent + 1, counts[1]) == (*counts,) == game.query(Game.counts)
            finally:
                other.kill()

    return beside


@pytest.mark.parametrize("is_old", usually([False, True], False))
def test_a_command_and_a_timer_that_hold_the_gil_commit(beside, tmp_path, is_old):
    with beside(unpacked(tmp_path, LAST_RELEASE) if is_old else Release()) as game:
        game.execute(Game.rank, LONG_S)
        assert len(attempts) <= 3

        game.execute(Game.rank_soon, LONG_S)
        until(lambda: game.query(Game.counts)[1] == 2)


@pytest.fixture
def ranks_lose(monkeypatch):
    """An effect loses if `rank` ran for it, as if another node had not waited."""
    append, seen = Evaluator._append_effect, []

    async def lose(self, effect, **options):
        if seen != attempts:
            seen[:] = attempts
            return ApplyResult(0, Outcome.REJECTED, None)
        return await append(self, effect, **options)

    monkeypatch.setattr(Evaluator, "_append_effect", lose)
    monkeypatch.setattr(write_lease, "SILENT_S", 0.2)


async def test_a_command_that_keeps_losing_fails_alone(tmp_path, ranks_lose):
    async with Cluster(tmp_path) as cluster:
        node = await cluster.start(Game)
        calls = node.execute(Game.view), node.execute(Game.rank, 0.15), node.execute(Game.view)

        outcomes = await asyncio.gather(*calls, return_exceptions=True)

        assert [*map(type, outcomes)] == [type(None), CommitLogError, type(None)]
        assert re.search("lost the write lease 3 times.*holds the GIL; nothing", str(outcomes[1]))
        assert await node.query(Game.counts) == (2, 0)


async def test_a_timer_that_keeps_losing_is_quarantined(tmp_path, ranks_lose, caplog):
    async with Cluster(tmp_path) as cluster:
        node = await cluster.start(Game)

        await node.execute(Game.rank_soon, 0.15)
        await node.execute(Game.view)

        assert (await node.describe_machine())["parked_timers"] == ["1: rank"]
        assert await node.query(Game.counts) == (1, 0)
        assert "the scheduled command rank lost the write lease 3 times" in caplog.text

"""A command releases the GIL rarely, shares its sync, and blocks only the library's event loops."""

import asyncio
import math
import selectors
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest
from connect.custom_connections import data as data
from connect.election_clock import worker_state
from support.polling import until
from support.sums import Sum

from dengine_sm import connect
from dengine_sm._adapters.simple import thread
from dengine_sm._base.concurrency import selector
from dengine_sm._base.concurrency.loop_thread import loop_for_user, run_in_new_loop
from dengine_sm._connect.calls import command_socket
from dengine_sm.log._embedded import writer
from dengine_sm.node._internal import core_of


@pytest.fixture
def new_worker(data):
    with ExitStack() as stack:
        yield lambda: stack.enter_context(connect(Sum, data).serve())


def still_time(monkeypatch, module):
    """Give a module clocks that only the test moves."""
    clock = SimpleNamespace(wall_s=0.0, cpu_s=0.0, time_ns=time.time_ns)
    clock.monotonic = clock.perf_counter = lambda: clock.wall_s
    clock.thread_time = clock.process_time = lambda: clock.cpu_s
    monkeypatch.setattr(module, "time", clock)
    return clock


@pytest.mark.parametrize(
    ("skips_polls", "wall_s", "cpu_s", "turns"),
    [
        pytest.param(True, 0.0001, 0.0001, 9, id="short turns"),
        pytest.param(True, 0.005, 0.0001, 9, id="turns that wait for the GIL"),
        pytest.param(True, 0.005, 0.005, 1, id="turns that compute"),
        pytest.param(True, 0.2, 0, 1, id="turns that block"),
        pytest.param(False, 0, 0, 1, id="a user's turns"),
    ],
)
def test_a_loop_with_work_still_serves_its_sockets(monkeypatch, skips_polls, wall_s, cpu_s, turns):
    clock, (near, far), found = still_time(monkeypatch, selector), socket.socketpair(), []
    with near, far, closing(selector.new_selector(skips_polls=skips_polls)) as polling:
        polling.register(near, selectors.EVENT_WRITE)
        for _ in range(18):
            found.append(bool(polling.select(0)))
            clock.wall_s, clock.cpu_s = clock.wall_s + wall_s, clock.cpu_s + cpu_s

    assert found == [turn % turns == 0 for turn in range(18)]


@pytest.mark.slow
def test_a_command_wakes_the_event_loop_once(new_worker, monkeypatch):
    still_time(monkeypatch, selector)
    monkeypatch.setattr(thread, "_BRIEF_S", 60)
    monkeypatch.setattr(writer, "_BRIEF_S", math.inf)
    one, polls, select = new_worker(), [], selectors.DefaultSelector.select
    monkeypatch.setattr(
        selectors.DefaultSelector, "select", lambda *args: polls.append(1) or select(*args)
    )

    def polls_of_a_command():
        polls.clear()
        one.execute(b"add 1")
        return len(polls)

    assert sorted(polls_of_a_command() for _ in range(41))[20] <= 1


@pytest.mark.parametrize(
    ("wall_s", "cpu_s", "uses_worker"),
    [(0.0002, 0, False), (0.0055, 0.005, False), (0.0055, 0, True), (0.02, 0.02, True)],
    ids=["fast disk", "fast disk, busy thread", "slow disk", "slow disk, busy thread"],
)
def test_a_wait_for_the_gil_is_no_slow_disk(new_worker, monkeypatch, wall_s, cpu_s, uses_worker):
    clock, threads = still_time(monkeypatch, writer), []

    def sync_data(fd):
        threads.append(threading.current_thread().name)
        clock.wall_s, clock.cpu_s = clock.wall_s + wall_s, clock.cpu_s + cpu_s

    monkeypatch.setattr(writer, "sync_data", sync_data)
    one = new_worker()
    for _ in range(5):
        one.execute(b"add 1")

    assert [name.startswith("dengine-sm-log") for name in threads[-4:]] == [uses_worker] * 4


@pytest.mark.slow
def test_the_commands_of_several_connections_share_a_sync(new_worker, monkeypatch):
    first, *others = connections = [new_worker() for _ in range(4)]
    for one in connections:
        one.execute(b"add 0")
    sent, read, is_held = [], command_socket._read, threading.Event()
    monkeypatch.setattr(command_socket, "_read", lambda *args: sent.append(1) or read(*args))
    syncs = core_of(worker_state(first).node).log.syncs.counts

    def hold_the_loop():
        is_held.set()
        until(lambda: len(sent) == len(others))

    first._opener.dispatcher().call_soon(hold_the_loop)
    is_held.wait()
    before = sum(syncs)
    with ThreadPoolExecutor(len(others)) as pool:
        totals = sorted(pool.map(lambda one: one.execute(b"add 1"), others))

    assert (totals, sum(syncs) - before) == ([b"1", b"2", b"3"], 1)


@pytest.fixture
def machine_thread():
    started = thread.MachineThread("Sum")
    started.start()
    yield started
    started.stop(lambda: None)


def in_loop_for_user(work):
    async def forward():
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, loop_for_user()))

    return run_in_new_loop(forward())


@pytest.mark.parametrize(
    ("run", "brief_s"), [(asyncio.run, 60), (in_loop_for_user, 60), (run_in_new_loop, 0.001)]
)
def test_a_machine_never_blocks_a_users_loop_and_ours_only_briefly(
    machine_thread, monkeypatch, run, brief_s
):
    monkeypatch.setattr(thread, "_BRIEF_S", brief_s)

    async def has_loop_turned():
        asyncio.get_running_loop().call_soon((turned := threading.Event()).set)
        return await machine_thread.run(lambda: turned.wait(10))

    assert run(has_loop_turned())

import asyncio
import contextlib
import itertools
import signal
import sys
import threading
from functools import partial
from types import SimpleNamespace

import pytest

from dengine_sm._base.concurrency import loop_thread
from dengine_sm._base.concurrency.loop_thread import LoopThread
from dengine_sm._base.concurrency.threads import Worker
from dengine_sm.errors import ClientError


@pytest.fixture
def thread():
    thread = LoopThread("it is closed")
    thread.start()
    yield thread
    if thread.is_alive():
        thread.stop(asyncio.sleep(0))


@pytest.fixture(params=["blocking", "async"])
def run(request, thread):
    return thread.run_async if request.param == "async" else partial(asyncio.to_thread, thread.run)


def test_waking_the_thread_swallows_no_timeout_of_a_signal_handler(thread, monkeypatch):
    def time_out(number, frame):
        raise TimeoutError("the request took too long")

    interrupted = SimpleNamespace(send=lambda _: signal.raise_signal(signal.SIGUSR1))
    thread.run(asyncio.sleep(0))
    earlier = signal.signal(signal.SIGUSR1, time_out)
    with monkeypatch.context() as patch, pytest.raises(TimeoutError, match="too long"):
        patch.setattr(thread._loop, "_csock", interrupted)
        thread.call_soon(int)
    signal.signal(signal.SIGUSR1, earlier)

    assert thread.run(asyncio.sleep(0, "still works")) == "still works"


async def hang(began, ended):
    began.set()
    try:
        await asyncio.Event().wait()
    finally:
        ended.set()


async def test_each_caller_gets_its_own_result_or_error(run):
    async def invert(number):
        return 1 / number

    error, *results = await asyncio.gather(*map(run, map(invert, range(5))), return_exceptions=True)

    assert (type(error), results) == (ZeroDivisionError, [1, 1 / 2, 1 / 3, 1 / 4])


async def test_a_late_write_is_cancelled_and_in_doubt(run, monkeypatch):
    monkeypatch.setattr(loop_thread, "_GRACE_S", 0)
    began, ended = threading.Event(), threading.Event()
    with pytest.raises(ClientError, match="no result within") as caught:
        await run(hang(began, ended), 0.2, True)

    assert not caught.value.outcome_known
    assert await asyncio.to_thread(ended.wait, 10) or not began.is_set()


async def test_stopping_leaves_only_calls_under_way_in_doubt(thread, run):
    began = threading.Event()
    call = asyncio.create_task(run(hang(began, threading.Event())))
    await asyncio.to_thread(began.wait)
    thread.stop(asyncio.sleep(0))

    with pytest.raises(ClientError, match="closed during the call") as under_way:
        await call
    with pytest.raises(ClientError, match="it is closed; nothing was sent") as later:
        await run(asyncio.sleep(0))
    assert (under_way.value.outcome_known, later.value.outcome_known) == (False, True)


def test_blocking_functions_run_side_by_side_in_daemons(thread):
    barrier = threading.Barrier(3, timeout=10)

    def meet():
        barrier.wait()
        return threading.current_thread()

    async def all_three():
        return await asyncio.gather(*(asyncio.to_thread(meet) for _ in range(3)))

    pool = thread.run(all_three())
    thread.stop(asyncio.sleep(0))
    for one in pool:
        one.join(10)

    assert [(one.daemon, one.is_alive()) for one in pool] == [(True, False)] * 3


async def test_a_worker_keeps_the_order_and_runs_what_was_cancelled():
    worker, done = Worker("test"), []
    calls = [worker.run(partial(done.append, number)) for number in range(50)]
    calls[7].cancel()
    await calls[-1]
    worker.close()

    assert done == list(range(50))


def test_interrupts_of_the_caller_never_make_the_thread_count_as_ended(thread):
    """Raises at each point in turn at which a signal handler could, within the check."""

    def interrupt(_frame, event, _argument):
        if event == "c_return" and not next(countdown):
            raise KeyboardInterrupt

    for point in range(4):
        countdown = itertools.count(-point)
        with contextlib.suppress(KeyboardInterrupt):
            try:
                sys.setprofile(interrupt)
                thread.is_alive()
            finally:
                sys.setprofile(None)
        assert thread.run(asyncio.sleep(0, point)) == point

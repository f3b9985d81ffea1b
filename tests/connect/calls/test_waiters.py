"""How callers get their outcomes from another thread, and how their waits are limited."""

import asyncio
from queue import SimpleQueue

from support.polling import skip_time

from dengine_sm._base.concurrency.waiters import Deadlines, tell


async def turns():
    """Let the event loop run its due timers, and then the tasks that those wake."""
    for _ in range(5):
        await asyncio.sleep(0)


async def test_each_waiter_gets_its_own_first_outcome():
    loop = asyncio.get_running_loop()
    cancelled, first, second = (loop.create_future() for _ in range(3))
    blocking = SimpleQueue()
    cancelled.cancel()

    outcomes = [(cancelled, 0), (first, 1), (blocking, 2), (first, 3), (second, 4)]
    await asyncio.to_thread(tell, outcomes)

    assert [await first, blocking.get_nowait(), await second] == [1, 2, 4]


async def test_a_closed_event_loop_keeps_no_other_waiter_from_its_outcome():
    closed_loop = asyncio.new_event_loop()
    forgotten = closed_loop.create_future()
    closed_loop.close()
    awaited = asyncio.get_running_loop().create_future()

    tell([(forgotten, 1), (awaited, 2)])

    assert await awaited == 2


async def begin_wait(deadlines):
    future = asyncio.get_running_loop().create_future()
    wait = asyncio.create_task(deadlines.wait(future))
    await turns()
    return future, wait


async def pass_time(seconds):
    skip_time(seconds)
    await turns()


async def test_each_wait_ends_at_its_own_deadline():
    deadlines = Deadlines(1000)
    _, first = await begin_wait(deadlines)
    await pass_time(500)
    _, second = await begin_wait(deadlines)
    answered, third = await begin_wait(deadlines)

    await pass_time(501)
    assert first.result() is None
    assert not second.done()

    answered.set_result("in time")
    await pass_time(500)
    assert second.result() is None
    assert third.result() == "in time"


async def test_a_wait_is_limited_also_after_all_earlier_ones_have_ended():
    deadlines = Deadlines(1000)
    for _ in range(2):
        _, wait = await begin_wait(deadlines)
        await pass_time(1001)

        assert wait.result() is None

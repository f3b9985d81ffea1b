"""Reads share barriers, which overlap only on a distant log."""

import asyncio

import pytest

from dengine_sm.errors import CommitLogError
from dengine_sm.node._reads.barriers import ReadBarriers


class HeldLog:
    """Keeps each barrier until the test ends it, and has the clock of the event loop."""

    def __init__(self):
        self.barriers, self.now_s = [], 0.0

    async def read_barrier(self):
        self.barriers.append(answer := asyncio.Future())
        return await answer

    async def advance(self, seconds):
        self.now_s += seconds
        for _ in range(8):
            await asyncio.sleep(0)


def run_with(round_trips_s, steps):
    async def main():
        barriers = ReadBarriers(log, asyncio.sleep)
        for seconds in round_trips_s:
            reader = barriers.join_next()
            await log.advance(0)
            await log.advance(seconds)
            log.barriers.pop().set_result(0)
            await reader
            await log.advance(0)
        await steps(log, barriers)

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        log = HeldLog()
        runner.get_loop().time = lambda: log.now_s
        runner.run(main())


@pytest.mark.parametrize(
    ("round_trips_s", "under_way"),
    [
        pytest.param([0.001] * 20, [1] * 8, id="near"),
        pytest.param([0.001] * 20 + [0.5], [1] * 8, id="near, and once slow"),
        pytest.param([0.03] * 20, [1, 1, 2, 2, 3, 3, 3, 3], id="distant"),
    ],
)
def test_barriers_are_spaced_over_a_round_trip(round_trips_s, under_way):
    async def steps(log, barriers):
        for expected in under_way:
            barriers.join_next()
            await log.advance(0.0051)
            assert len(log.barriers) == expected

    run_with(round_trips_s, steps)


def test_a_barrier_answers_only_the_reads_that_came_before_it():
    async def steps(log, barriers):
        early = [barriers.join_next(), barriers.join_next()]
        await log.advance(0)
        late = barriers.join_next()
        await log.advance(0.011)
        last = barriers.join_next()

        log.barriers[1].set_exception(CommitLogError("no answer"))
        log.barriers[0].set_result(0)
        await log.advance(0)

        assert [one.result() for one in early] == [None, None]
        assert isinstance(late.exception(), CommitLogError)
        assert (last.done(), len(log.barriers)) == (False, 3)

    run_with([0.03] * 20, steps)


def test_reads_go_on_after_a_cancelled_barrier():
    async def steps(log, barriers):
        barriers.join_next()
        await log.advance(0)
        waiting = barriers.join_next()
        log.barriers.pop().cancel()
        await log.advance(0)

        later = barriers.join_next()
        await log.advance(0)
        log.barriers.pop().set_result(0)

        assert await asyncio.gather(waiting, later) == [None, None]

    run_with([], steps)

"""The order in which a committer hands requests to its evaluator, and what their callers learn."""

from __future__ import annotations

import asyncio
import math
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from dengine_sm import NotRunningError, ProposalOutcomeUnknown, Rejected
from dengine_sm._base.concurrency.loop_guard import WrongLoopError, cancel_all
from dengine_sm._base.concurrency.overload.shed import LIMIT
from dengine_sm.errors import CommitLogError
from dengine_sm.log.contract import MAX_BATCH_COMMANDS
from dengine_sm.node._commands.committer import _GATHER_S, _RETRY_S, _SLOW_S, Committer

pytestmark = pytest.mark.usefixtures("virtual_time")

STOPPED = NotRunningError("stopped")


class ScriptedEvaluator:
    """Keeps each batch until the test answers it. A client's request is the text of its command."""

    def __init__(self, idle_s):
        self.batches = []
        self._idle_s = idle_s
        self._answer = None

    def parse(self, command):
        return command.decode()

    def idle_s(self):
        return self._idle_s

    async def commit(self, requests):
        self.batches.append([*requests])
        self._answer = asyncio.get_running_loop().create_future()
        return await self._answer

    async def answer(self, *outcomes):
        await settle()
        self._answer.set_result(outcomes)
        await settle()

    async def fail(self, error):
        await settle()
        self._answer.set_exception(error)
        await settle()


async def settle():
    """Let the tasks of this event loop run until they all wait."""
    for _ in range(6):
        await asyncio.sleep(0)


@asynccontextmanager
async def running(*, gathers=False, idle_s=math.inf):
    evaluator = ScriptedEvaluator(idle_s)
    committer = Committer(evaluator, gathers=gathers)
    task = asyncio.create_task(committer.run())
    await settle()
    try:
        yield committer, evaluator
        assert not task.done()
    finally:
        await cancel_all([task])


def outcomes_of(callers):
    return [
        type(caller.exception()) if caller.exception() else caller.result() for caller in callers
    ]


def enqueue_with_limit(committer, request, *, is_overloaded):
    token = LIMIT.set(SimpleNamespace(is_overloaded=is_overloaded))
    try:
        return committer.enqueue(request)
    finally:
        LIMIT.reset(token)


async def test_requests_without_an_outcome_lead_the_next_batch():
    async with running() as (committer, evaluator):
        callers = [committer.submit(command) for command in (b"a", b"b")]
        await evaluator.answer()
        callers.append(committer.submit(b"c"))
        await evaluator.answer(1)
        await evaluator.answer(2, Rejected("no"))

    assert evaluator.batches == [["a", "b"], ["a", "b"], ["b", "c"]]
    assert outcomes_of(callers) == [1, 2, Rejected]
    assert (committer.pending, committer.failed) == (0, 0)
    assert sum(committer.durations.counts) == 3


async def test_a_batch_has_at_most_as_many_requests_as_an_append():
    async with running() as (committer, evaluator):
        for _ in range(MAX_BATCH_COMMANDS + 1):
            committer.enqueue("a")
        await settle()

    assert [len(batch) for batch in evaluator.batches] == [MAX_BATCH_COMMANDS]


async def test_an_error_of_the_evaluator_fails_only_the_requests_that_it_had():
    async with running() as (committer, evaluator):
        callers = [committer.enqueue("a"), committer.enqueue("b")]
        await settle()
        callers.append(committer.enqueue("c"))

        await evaluator.fail(CommitLogError("refused"))
        await evaluator.answer(3)

    assert outcomes_of(callers) == [CommitLogError, CommitLogError, 3]
    assert committer.failed == 2


async def test_a_caller_that_has_given_up_does_not_shift_the_outcomes_of_the_others():
    async with running() as (committer, evaluator):
        callers = [committer.enqueue(request) for request in "abc"]
        callers[1].cancel()

        await evaluator.answer(1, 2, 3)

    assert outcomes_of(callers[::2]) == [1, 3]


async def test_linked_requests_behind_a_failed_one_are_refused():
    async with running() as (committer, evaluator):
        linked = [committer.enqueue(request) for request in "abcd"]
        committer.keep_order(linked)
        others = [committer.enqueue(request) for request in "ef"]
        committer.keep_order(others)

        await evaluator.answer(1)
        await evaluator.answer()
        await evaluator.answer(ProposalOutcomeUnknown("no answer"))
        await evaluator.answer(5, 6)

    assert outcomes_of(linked) == [1, ProposalOutcomeUnknown, CommitLogError, CommitLogError]
    assert evaluator.batches[-1] == ["e", "f"]
    assert outcomes_of(others) == [5, 6]


async def test_none_of_many_commands_overtakes_a_failed_one():
    async with running() as (committer, evaluator):
        call = asyncio.create_task(committer.propose_many([b"a", b"b"]))
        await evaluator.answer(CommitLogError("refused"))

        assert evaluator.batches == [["a", "b"]]
        with pytest.raises(CommitLogError, match="refused"):
            await call


async def test_none_of_many_commands_is_queued_if_one_is_not_bytes():
    async with running() as (committer, _):
        with pytest.raises(TypeError, match="expected a command as bytes"):
            await committer.propose_many([b"a", "text"])

        assert committer.pending == 0


async def test_another_thread_cannot_queue_a_request():
    async with running() as (committer, _):
        with pytest.raises(WrongLoopError):
            await asyncio.to_thread(committer.enqueue, "a")

        assert committer.pending == 0


async def test_urgent_requests_go_first_in_their_own_order():
    async with running() as (committer, evaluator):
        callers = [committer.enqueue("a")]
        callers += [committer.enqueue_first(request) for request in (b"1", b"2")]
        await evaluator.answer("for 1", "for 2", "for a")

    assert evaluator.batches == [[b"1", b"2", "a"]]
    assert outcomes_of(callers) == ["for a", "for 1", "for 2"]


@pytest.mark.parametrize(
    ("took_s", "expected"),
    [(_SLOW_S / 2, [b"1", b"2", "a"]), (_SLOW_S * 2, [b"1", b"2"])],
    ids=["fast", "slow"],
)
async def test_urgent_requests_get_a_batch_to_themselves_after_a_slow_one(took_s, expected):
    async with running() as (committer, evaluator):
        committer.enqueue("slow")
        await asyncio.sleep(took_s)
        committer.enqueue("a")
        committer.enqueue_first(b"1")
        committer.enqueue_first(b"2")

        await evaluator.answer(None)
        assert evaluator.batches[-1] == expected

        await evaluator.answer()
        assert evaluator.batches[-1] == expected


async def test_urgent_requests_never_get_two_batches_in_a_row_to_themselves():
    async with running() as (committer, evaluator):
        committer.enqueue("slow")
        await asyncio.sleep(2 * _SLOW_S)
        committer.enqueue("a")
        committer.enqueue_first(b"1")
        await evaluator.answer(None)

        await asyncio.sleep(2 * _SLOW_S)
        committer.enqueue_first(b"2")
        await evaluator.answer(None)

    assert evaluator.batches == [["slow"], [b"1"], [b"2", "a"]]


async def test_commands_go_on_after_a_slow_batch_that_had_the_last_urgent_request():
    async with running() as (committer, evaluator):
        committer.enqueue_first(b"1")
        await asyncio.sleep(2 * _SLOW_S)
        committer.enqueue("a")

        await evaluator.answer(None)

    assert evaluator.batches == [[b"1"], ["a"]]


async def test_an_overload_drops_only_the_oldest_calls_whose_clients_have_given_up():
    async with running() as (committer, evaluator):
        enqueue_with_limit(committer, "answered", is_overloaded=True)
        await settle()
        enqueue_with_limit(committer, b"own", is_overloaded=True).cancel()
        committer.enqueue("without a limit").cancel()
        enqueue_with_limit(committer, "dropped", is_overloaded=True).cancel()
        enqueue_with_limit(committer, "no overload", is_overloaded=False).cancel()
        awaited = enqueue_with_limit(committer, "awaited", is_overloaded=True)
        enqueue_with_limit(committer, "newer", is_overloaded=True).cancel()

        await evaluator.answer(None)
        await evaluator.answer(*evaluator.batches[-1])

    assert evaluator.batches[1] == [b"own", "without a limit", "no overload", "awaited", "newer"]
    assert awaited.result() == "awaited"


async def test_a_stop_refuses_new_requests_and_waits_for_the_accepted_ones():
    async with running() as (committer, evaluator):
        await committer.drain()
        callers = [committer.enqueue("a"), committer.enqueue("b")]
        committer.refuse(STOPPED)
        with pytest.raises(NotRunningError):
            committer.enqueue("late")

        draining = asyncio.create_task(committer.drain())
        await evaluator.answer(1)
        assert not draining.done()

        await evaluator.answer(2)
        await draining

    assert outcomes_of(callers) == [1, 2]


async def test_a_failure_refuses_queued_requests_and_leaves_the_evaluated_ones_in_doubt():
    async with running() as (committer, _):
        callers = [committer.enqueue("a"), committer.enqueue("b")]
        await settle()
        callers.append(committer.enqueue("c"))

        committer.fail(STOPPED, "the node stopped")

        assert outcomes_of(callers) == [*[ProposalOutcomeUnknown] * 2, NotRunningError]
        assert (committer.pending, committer.failed) == (0, 3)
        assert sum(committer.durations.counts) == 3
        with pytest.raises(NotRunningError):
            committer.enqueue("late")


async def test_a_failure_between_two_batches_leaves_nothing_in_doubt():
    async with running() as (committer, evaluator):
        committer.enqueue("a")
        await evaluator.answer(1)
        caller = committer.enqueue("b")

        committer.fail(STOPPED, "the node stopped")

        assert caller.exception() is STOPPED


async def test_failed_maintenance_is_repeated_after_a_pause_that_a_request_ends(caplog):
    async with running(idle_s=0.01) as (committer, evaluator):
        await asyncio.sleep(0.02)
        await evaluator.fail(CommitLogError("refused"))
        await asyncio.sleep(_RETRY_S / 2)
        assert evaluator.batches == [[]]

        await asyncio.sleep(_RETRY_S)
        await evaluator.fail(CommitLogError("refused"))
        committer.enqueue("a")
        await settle()

    assert evaluator.batches == [[], [], ["a"]]
    messages = [text for name, _, text in caplog.record_tuples if name == "dengine_sm.node"]
    assert messages == ["maintenance is postponed: refused"] * 2


async def test_a_request_that_came_during_failed_maintenance_does_not_wait_for_the_pause():
    async with running(idle_s=0.01) as (committer, evaluator):
        await asyncio.sleep(0.02)
        committer.enqueue("a")

        await evaluator.fail(CommitLogError("refused"))

    assert evaluator.batches == [[], ["a"]]


async def test_a_gathering_committer_waits_for_the_callers_that_it_has_just_answered():
    async with running(gathers=True) as (committer, evaluator):
        committer.enqueue("a")
        committer.enqueue("b")
        await settle()
        committer.enqueue("queued")
        await evaluator.answer(1, 2)

        committer.enqueue("a again")
        await settle()
        committer.enqueue("b again")
        await settle()
        assert evaluator.batches[1:] == [["queued", "a again", "b again"]]

        await evaluator.answer(3, 4, 5)
        committer.enqueue("alone")
        await asyncio.sleep(2 * _GATHER_S)
        assert evaluator.batches[2:] == [["alone"]]


@pytest.mark.parametrize(
    ("gathers", "first_batch", "outcomes"),
    [(False, ["a", "b"], 2), (True, [b"own", b"own"], 2), (True, ["a", "b"], 1)],
    ids=["alone on its log", "no callers", "unanswered requests"],
)
async def test_other_batches_are_followed_by_no_pause(gathers, first_batch, outcomes):
    async with running(gathers=gathers) as (committer, evaluator):
        for request in first_batch:
            committer.enqueue(request)
        await settle()
        committer.enqueue("c")
        committer.enqueue("d")

        await evaluator.answer(*range(outcomes))

    assert evaluator.batches[1:] == [[*first_batch[outcomes:], "c", "d"]]


async def test_a_duration_counts_from_the_arrival_of_a_request_through_its_retries():
    async with running() as (committer, evaluator):
        await asyncio.sleep(10)
        committer.enqueue("a")
        await asyncio.sleep(1)
        await evaluator.answer()
        await asyncio.sleep(1)
        await evaluator.answer()
        await evaluator.answer(1)

    assert committer.durations.sum_s == pytest.approx(2, abs=0.1)


async def test_a_pause_counts_for_the_duration_of_a_request_that_was_queued_before_it():
    async with running(gathers=True) as (committer, evaluator):
        committer.enqueue("a")
        await asyncio.sleep(1)
        committer.enqueue("queued")
        await evaluator.answer(1)

        committer.enqueue("a again")
        await evaluator.answer(2, 3)

    assert committer.durations.sum_s == pytest.approx(3, abs=0.1)


async def test_no_timer_of_an_earlier_wait_begins_an_empty_batch():
    async with running(gathers=True, idle_s=1) as (committer, evaluator):
        await asyncio.sleep(0.8)
        for _ in range(2):
            committer.enqueue("a")
            committer.enqueue("b")
            await evaluator.answer(1, 2)

        await asyncio.sleep(0.8)

    assert [] not in evaluator.batches

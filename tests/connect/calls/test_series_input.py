"""How far `execute_many` reads its input, and what it reports about each item."""

import asyncio
import itertools

import pytest
from connect.calls.scripted_dispatcher import TIMEOUT_S, PlainCall
from connect.calls.scripted_dispatcher import dispatcher as dispatcher
from connect.calls.scripted_dispatcher import node as node
from support.polling import skip_time, until

from dengine_sm import ApplyResult, BatchError, ClientError, Outcome, Rejected
from dengine_sm._connect.calls import series_caller
from dengine_sm._connect.calls.pace import GROWTH
from dengine_sm._connect.calls.series_caller import SeriesCaller


def call_for(item):
    if isinstance(item, Exception):
        raise item
    return PlainCall(item)


def value_of(result):
    if not result.succeeded:
        raise Rejected("sold out")
    return result.value


@pytest.fixture
def caller(dispatcher):
    return SeriesCaller(dispatcher, call_for, value_of)


@pytest.fixture(params=["blocking", "async"])
def run(request, caller):
    def run(items, return_exceptions=False):
        if request.param == "blocking":
            return caller.run(items, return_exceptions)
        return asyncio.run(caller.run_async(items, return_exceptions))

    return run


def failure_of(run, items, return_exceptions=False):
    with pytest.raises(BatchError) as raised:
        run(items, return_exceptions)
    return raised.value


def numbers(count):
    return [b"%04d" % number for number in range(count)]


def codes(errors):
    return [(error.code, error.outcome_known) for error in errors]


def test_each_item_is_sent_once_and_gets_its_own_result(run, node, dispatcher, monkeypatch):
    monkeypatch.setattr(series_caller, "_MOST_BYTES", 20)

    assert run(numbers(30)) == numbers(30)
    assert node.received == numbers(30)
    assert not dispatcher.running_series


@pytest.mark.parametrize(
    ("limits", "count"),
    [({}, GROWTH + 2), ({"_MOST_CALLS": 5}, 5), ({"_MOST_BYTES": 12}, 3), ({"_MOST_BYTES": 13}, 4)],
)
async def test_reading_pauses_at_a_limit_until_outcomes_arrive(
    caller, node, dispatcher, monkeypatch, limits, count
):
    for name, limit in limits.items():
        monkeypatch.setattr(series_caller, name, limit)
    node.may_answer.clear()
    items = iter(numbers(20))

    running = asyncio.create_task(caller.run_async(items, False))
    await asyncio.sleep(0)
    assert items.__length_hint__() == 20 - count
    assert dispatcher.running_series

    node.may_answer.set()
    assert await running == numbers(20)


@pytest.mark.parametrize(("share", "unread"), [(0.2, 0), (0.3, 2)])
async def test_reading_pauses_after_a_quarter_of_the_timeout_without_progress(
    dispatcher, node, share, unread
):
    def late_call_for(item):
        call = PlainCall(item)
        call.began_s += share * TIMEOUT_S
        return call

    node.may_answer.clear()
    items = iter(numbers(3))
    caller = SeriesCaller(dispatcher, late_call_for, value_of)

    running = asyncio.create_task(caller.run_async(items, False))
    await asyncio.sleep(0)
    assert items.__length_hint__() == unread

    node.may_answer.set()
    assert await running == numbers(3)


async def test_a_long_input_does_not_block_the_callers_event_loop(caller):
    items = iter([ValueError("wrong")] * 300)

    running = asyncio.create_task(caller.run_async(items, True))
    await asyncio.sleep(0)

    assert 0 < items.__length_hint__() < 300
    assert len(await running) == 300


def test_a_wrong_item_and_a_rejection_keep_their_places(run, node):
    wrong = ValueError("too long")
    node.outcomes[b"b"] = ApplyResult(1, Outcome.REJECTED)

    error = failure_of(run, [b"a", wrong, b"b", b"c"])

    assert error.outcomes[:2] == [b"a", wrong]
    assert isinstance(error.outcomes[2], Rejected)
    assert error.outcomes[3:] == [b"c"]
    assert error.__cause__ is wrong
    assert str(error) == (
        "execute_many: 2 of 4 commands have returned a result; outcomes[1] is ValueError: too long"
    )


@pytest.mark.parametrize("return_exceptions", [False, True])
def test_an_item_that_cannot_be_read_ends_the_input(run, node, return_exceptions):
    unreadable = OSError("gone")

    error = failure_of(run, [b"a", unreadable, b"b"], return_exceptions)

    assert error.outcomes == node.received == [b"a"]
    assert error.__cause__ is unreadable
    assert str(error) == (
        "execute_many: 1 of 1 commands have returned a result; "
        "then the input has raised OSError('gone')"
    )


@pytest.mark.parametrize("is_known", [False, True])
def test_the_error_says_what_has_stopped_the_batch_and_what_may_have_run(run, node, is_known):
    def items():
        yield from [TypeError("wrong"), b"fails", b"left behind"]
        node.may_answer.set()
        yield from itertools.repeat(b"left behind")

    node.may_answer.clear()
    node.outcomes[b"fails"] = ClientError("broken", code="INTERNAL", outcome_known=is_known)

    error = failure_of(run, items(), return_exceptions=True)

    _, failed, *left_behind = error.outcomes
    assert node.received == [b"fails"]
    assert codes([failed]) == [("INTERNAL", is_known)]
    assert set(codes(left_behind)) == {("ABORTED", True)}
    assert str(error).split("; ") == [
        f"execute_many: 0 of {len(error.outcomes)} commands have returned a result",
        *([] if is_known else ["1 may or may not have run"]),
        "the rest of the input was not read",
        "outcomes[0] is TypeError: wrong",
        "outcomes[1] is ClientError: broken",
    ]


def test_a_batch_of_a_closing_connection_sends_nothing(run, node, dispatcher):
    dispatcher.router.queue.is_closing = True

    error = failure_of(run, numbers(3))

    assert codes(error.outcomes) == [("CLOSED", True)]
    assert node.received == []


def test_a_call_that_is_left_behind_no_longer_holds_back_the_outcome_of_its_task(dispatcher):
    call = PlainCall(b"add")
    call.sending = {call}
    dispatcher.router.queue.is_closing = True

    failure_of(SeriesCaller(dispatcher, lambda _: call, value_of).run, [b"add"])

    assert not call.sending


def test_a_blocking_batch_that_times_out_sends_no_more(dispatcher, node, monkeypatch):
    def items():
        yield b"sent"
        node.has_received.wait()
        yield b"waiting"

    monkeypatch.setattr(series_caller, "limit_of", lambda _: 0)
    node.may_answer.clear()

    outcomes = SeriesCaller(dispatcher, call_for, value_of).run(items(), True)
    node.may_answer.set()
    dispatcher.execute(PlainCall(b"later"))

    assert codes(outcomes) == [("DEADLINE_EXCEEDED", False), ("DEADLINE_EXCEEDED", True)]
    assert node.received == [b"sent", b"later"]


async def test_an_outcome_that_arrives_with_the_timeout_is_still_reported(caller, node, dispatcher):
    node.may_answer.clear()
    running = asyncio.create_task(caller.run_async([b"a"], True))
    await asyncio.sleep(0)
    [series] = dispatcher.running_series

    series.waiter.set_result(None)  # as the timer does
    node.may_answer.set()
    until(lambda: series.ended, interval_s=0.001)  # this blocks, so the caller cannot go on yet

    assert await running == [b"a"]


async def test_an_async_batch_that_times_out_reads_no_more(caller, node):
    node.may_answer.clear()
    running = asyncio.create_task(caller.run_async(itertools.repeat(b"a"), True))
    await asyncio.to_thread(node.has_received.wait)

    skip_time(TIMEOUT_S + 1)
    with pytest.raises(BatchError, match="the rest of the input was not read") as raised:
        await running

    sent, *waiting = codes(raised.value.outcomes)
    assert sent == ("DEADLINE_EXCEEDED", False)
    assert waiting == [("DEADLINE_EXCEEDED", True)] * (GROWTH + 1)


def test_an_interrupted_batch_sends_no_more(caller, node, dispatcher):
    def items():
        yield from [b"sent", b"waiting"]
        node.has_received.wait()
        raise KeyboardInterrupt

    node.may_answer.clear()
    with pytest.raises(KeyboardInterrupt):
        caller.run(items(), False)

    node.may_answer.set()
    for _ in range(2):  # a further attempt of the series would be queued behind the first of these
        dispatcher.execute(PlainCall(b"later"))

    assert node.received == [b"sent", b"later", b"later"]
    assert not dispatcher.running_series

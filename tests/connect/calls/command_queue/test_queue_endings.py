"""What callers hear when the queue closes, or when an attempt raises something unexpected."""

import asyncio

import pytest
from connect.calls.command_queue.scripted import Command, in_doubt, not_run, rejection, result

from dengine_sm._base.reporting.library_errors import LibraryError
from dengine_sm.errors import ClientError


class Panic(BaseException):
    pass


@pytest.mark.parametrize("traits", [{}, {"overlaps_batches": True}, {"hands_over": True}], ids=str)
def test_a_close_leaves_the_batch_that_is_being_sent_in_doubt(start, traits):
    rig = start(**traits)
    a, b = rig.add_all("ab")
    rig.close()
    assert a.error == b.error == ("CLOSED", "in doubt")


def test_a_close_tells_the_waiting_calls_that_they_have_not_run(rig):
    rig.add("first")
    waiting = rig.add("a")
    rig.close()
    assert waiting.error == ("CLOSED", "not run")


def test_a_close_ends_the_calls_that_pause_before_a_retry(rig):
    a, b = rig.add_all("ab")
    rig.answer(not_run(), in_doubt())
    rig.close()
    assert a.error == ("CLOSED", "not run")
    assert b.error == ("CLOSED", "in doubt")


def test_a_close_leaves_the_answered_calls_of_a_batch_alone(rig):
    a, b = rig.add_all("ab")
    rig.answer(result("a"))
    rig.close()
    assert a.outcome == result("a")
    assert b.error == ("CLOSED", "in doubt")


def test_a_close_stops_and_wakes_each_series(rig):
    [sent] = rig.add_series("a")
    [waiting] = rig.add_series("b")
    rig.close()
    for call in sent, waiting:
        assert call.series.is_stopped
        assert not call.series.is_under_way
        assert call.series.wakes == [True]
        assert call.outcome is None


@pytest.mark.parametrize("may_have_run", [False, True])
def test_a_closed_queue_refuses_a_call_and_says_whether_it_may_have_run(rig, may_have_run):
    rig.close()
    with pytest.raises(ClientError, match="closed") as raised:
        rig.queue.add(Command("a", may_have_run=may_have_run))
    assert raised.value.outcome_known is not may_have_run


def test_a_closing_queue_stops_a_new_series(rig):
    rig.queue.is_closing = True
    [call] = rig.add_series("a")
    assert call.series.is_stopped
    assert rig.sent == []


@pytest.mark.parametrize("error", [Panic(), asyncio.CancelledError()])
def test_a_panic_leaves_its_batch_in_doubt_and_the_queue_goes_on(rig, error):
    a = rig.add("a")
    b = rig.add("b")
    rig.raise_in_sender(error)
    assert a.error == ("INTERNAL", "in doubt")
    assert rig.sender.disconnects == 1

    rig.succeed()
    assert b.outcome == result("b")
    assert rig.batches[1].sessions == [(1, 2)]


def test_a_panic_before_the_batch_is_sent_says_that_it_has_not_run(rig):
    rig.sender.route_errors.append(Panic())
    call = rig.add("a")
    rig.close()
    assert call.error == ("INTERNAL", "not run")


def test_a_panic_within_an_answer_fails_only_the_rest_of_the_batch(rig):
    a, b = rig.add_all("ab")
    rig.answer(result("a"))
    rig.raise_in_sender(Panic())
    assert a.outcome == result("a")
    assert b.error == ("INTERNAL", "in doubt")


def test_an_error_within_an_answer_never_says_that_the_rest_has_not_run(rig):
    _, b = rig.add_all("ab")
    rig.answer(result("a"))
    rig.raise_in_sender(not_run())
    assert b.error == ("INTERNAL", "in doubt")


def test_an_answer_that_cannot_be_read_leaves_its_batch_in_doubt(rig):
    a, b = rig.add_all("ab", is_typed=True)
    rig.answer(result("a"), rejection(b"\xff a damaged DeployPending"))
    assert a.error == b.error == ("INTERNAL", "in doubt")


def test_a_panic_stops_a_series_and_wakes_its_caller(rig):
    a, b = rig.add_series("ab")
    rig.raise_in_sender(Panic())
    assert a.error == b.error == ("INTERNAL", "in doubt")
    assert a.series.wakes == [True]
    assert not a.series.is_under_way


def test_a_panic_after_a_batch_was_handed_over_leaves_the_senders_socket_open(start):
    rig = start(hands_over=True)
    call = rig.add("a")
    rig.raise_in_sender(Panic())
    assert call.error == ("INTERNAL", "in doubt")
    assert rig.sender.disconnects == 0


def test_a_panic_in_a_batch_that_could_not_be_handed_over_closes_that_socket(start):
    rig = start(hands_over=True, takes_handed_batches=False)
    rig.add("a")
    rig.raise_in_sender(Panic())
    assert rig.sender.disconnects == 1


@pytest.mark.parametrize("error", [Panic(), LibraryError()])
def test_a_panic_in_one_request_over_grpc_leaves_only_that_command_in_doubt(rig, error):
    a, b = rig.add_all("ab")
    rig.answer(error, result("b"))
    assert a.error == ("INTERNAL", "in doubt")
    assert b.outcome == result("b")

    rig.add_all("cd")
    assert sorted(rig.batches[1].sessions) == [(1, 2), (2, 2)]

"""The first attempt that a blocking caller makes from its own thread, past the queue."""

import pytest
from connect.calls.command_queue.scripted import TIMEOUT_S, Command, in_doubt, result

from dengine_sm._base.concurrency.loop_thread import limit_of
from dengine_sm._base.concurrency.overload.rule import Overload
from dengine_sm._connect.calls import command_queue


@pytest.fixture
def send(rig, monkeypatch):
    """Return a function that sends a call directly; its `sent` lists the commands."""
    rig.queue.add_session(7)

    def send_directly(call, outcomes, took_s=0):
        def send_batch(socket, prefix, commands):
            send_directly.sent += commands
            rig.wait(took_s)
            if isinstance(outcomes, BaseException):
                raise outcomes
            return outcomes

        monkeypatch.setattr(command_queue, "send_batch", send_batch)
        return rig.queue.send_directly(call, socket=None)

    send_directly.sent = []
    return send_directly


def test_direct_calls_use_an_idle_session_one_after_another(send):
    assert send(Command("a"), [result("a")]) == result("a")
    assert send(Command("b"), [result("b")]) == result("b")
    assert send.sent == [("a", (7, 1)), ("b", (7, 2))]


def test_a_call_takes_the_queue_if_no_session_is_idle(rig, send):
    rig.add("borrower")
    assert send(Command("a"), [result("a")]) is None
    assert send.sent == []


def test_a_call_takes_the_queue_in_an_overload(rig, send):
    rig.queue.overload = Overload(rig.clock.now_s)
    assert send(Command("a"), [result("a")]) is None
    assert send.sent == []


def test_a_call_that_finds_no_primary_worker_has_not_run_and_returns_its_session(rig, send):
    call = Command("a")
    assert send(call, None) is None
    assert not call.may_have_run

    rig.add("b")
    assert rig.batches[0].sessions == [(7, 2)]


def test_the_queue_repeats_a_direct_call_that_may_have_run_in_the_same_session(rig, send):
    call = Command("a")
    assert send(call, [in_doubt()]) is None
    assert call.may_have_run

    rig.queue.add(call)
    rig.settle()
    assert rig.batches[0].sessions == [(7, 1)]


def test_the_first_error_of_a_direct_call_can_say_that_it_has_not_run(send):
    error = OSError("cannot start")
    assert send(Command("a"), [error]) is error


def test_the_session_of_an_interrupted_call_goes_on_with_the_next_number(send):
    with pytest.raises(KeyboardInterrupt):
        send(Command("a"), KeyboardInterrupt())
    send(Command("b"), [result("b")])
    assert send.sent == [("a", (7, 1)), ("b", (7, 2))]


def test_after_a_timeout_all_calls_take_the_queue_for_a_while(rig, send):
    send(Command("a", has_key=True), [in_doubt()], took_s=TIMEOUT_S)
    assert send(Command("b"), [result("b")]) is None

    rig.wait(3 * limit_of(TIMEOUT_S))
    assert send(Command("c"), [result("c")]) == result("c")


@pytest.mark.parametrize(("outcome", "took_s"), [(in_doubt(), 1), (result("a"), TIMEOUT_S)])
def test_calls_stay_direct_after_an_early_error_or_a_late_result(send, outcome, took_s):
    send(Command("a", has_key=True), [outcome], took_s)
    assert send(Command("b"), [result("b")]) == result("b")

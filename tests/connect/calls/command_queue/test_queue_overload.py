"""What the queue tells the rule of an overload, and how it holds calls back and sheds them."""

import pytest
from connect.calls.command_queue.scripted import TIMEOUT_S, in_doubt, not_run, result

from dengine_sm._base.concurrency.loop_thread import limit_of
from dengine_sm._base.concurrency.overload.rule import Attempt, Overload
from dengine_sm._base.concurrency.overload.shed import was_shed
from dengine_sm._connect.calls import command_queue


def overload(rig, room, *, is_shedding=False):
    """Begin an overload, whose room the attempts that were sent earlier do not change."""
    rig.wait(0.125)
    rig.queue.overload = Overload(rig.clock.now_s, room, is_shedding=is_shedding)


def shed_names(calls):
    return "".join(call.name for call in calls if was_shed(call.outcome))


@pytest.fixture
def attempts(monkeypatch):
    """The attempts that the rule hears of; it leaves the overload as it is."""
    heard = []

    def after_attempt(state, attempt, limit_s):
        heard.append(attempt)
        return state

    monkeypatch.setattr(command_queue, "after_attempt", after_attempt)
    return heard


@pytest.mark.parametrize(
    ("has_outage", "next_batch"), [(False, "a"), (True, "a b c")], ids=["busy", "out of reach"]
)
def test_a_timeout_begins_an_overload_unless_the_node_is_out_of_reach(
    start, has_outage, next_batch
):
    rig = start(has_outage=has_outage)
    rig.add("slow")
    rig.wait(TIMEOUT_S)
    rig.add_all("abc")
    rig.answer(in_doubt())
    assert rig.sent == ["slow", next_batch]


@pytest.mark.parametrize(
    ("took_s", "next_batch"), [(limit_of(TIMEOUT_S), "a"), (TIMEOUT_S, "a b c")]
)
def test_an_answer_begins_an_overload_only_if_its_caller_has_given_up(rig, took_s, next_batch):
    rig.add("slow")
    rig.wait(took_s)
    rig.add_all("abc")
    rig.succeed()
    assert rig.sent == ["slow", next_batch]


@pytest.mark.parametrize(("queued_s", "next_batch"), [(2, "a b c"), (1, "a")])
def test_a_late_error_begins_an_overload_only_if_its_attempt_has_taken_nearly_all_the_time(
    rig, queued_s, next_batch
):
    rig.add("first")
    rig.add("failing")
    rig.wait(queued_s)
    rig.succeed()

    rig.wait(TIMEOUT_S - queued_s)
    rig.add_all("abc")
    rig.answer(not_run())
    assert rig.sent == ["first", "failing", next_batch]


def test_a_late_part_of_an_answer_that_begins_no_overload_leaves_the_rest_alone(rig):
    _, b = rig.add_all("ab")
    rig.wait(limit_of(TIMEOUT_S))
    rig.answer(result("a"))
    rig.answer(result("b"))
    assert b.outcome == result("b")


def test_a_caller_gets_its_result_even_if_the_rule_raises(rig, monkeypatch):
    def fail(*_):
        raise ArithmeticError

    monkeypatch.setattr(command_queue, "after_attempt", fail)
    call = rig.add("a")
    overload(rig, 1)
    rig.succeed()
    assert call.outcome == result("a")


def test_a_spared_call_that_times_out_begins_no_overload(rig):
    rig.add("slow", is_spared=True)
    rig.wait(TIMEOUT_S)
    rig.add_all("abc")
    rig.answer(in_doubt())
    assert rig.sent == ["slow", "a b c"]


def test_the_rule_hears_of_the_answers_and_pending_calls_that_are_not_spared(start, attempts):
    rig = start(overlaps_batches=True, has_outage=True)
    rig.add("earlier")
    rig.succeed()
    sent_s = rig.clock.now_s
    rig.add_all("ab")
    rig.add_all("cde")
    rig.add("failing")
    rig.add("spared", is_spared=True)
    rig.add("under way")
    rig.succeed(batch=2)
    rig.answer(not_run("PERMISSION_DENIED"), batch=3)
    rig.succeed(batch=4)

    overload(rig, 1)
    rig.add_all("wxyz")
    rig.succeed(batch=1)
    assert attempts == [Attempt(sent_s, rig.clock.now_s, size=2, answers=5, pending=5)]


def test_the_rule_hears_of_an_early_error_as_neither_late_nor_an_outage(start, attempts):
    rig = start(has_outage=True)
    sent_s = rig.clock.now_s
    rig.add("a")
    rig.add("spared", is_spared=True)
    overload(rig, 1)
    rig.answer(not_run())
    assert attempts == [
        Attempt(sent_s, rig.clock.now_s, size=1, answers=0, pending=0, is_answered=False)
    ]


def test_the_rule_hears_of_a_quick_answer_after_a_long_wait_as_late_but_no_outage(start, attempts):
    rig = start(has_outage=True)
    rig.add("first", is_spared=True)
    rig.add("spared", is_spared=True)
    rig.add("a")
    rig.wait(limit_of(TIMEOUT_S))
    rig.succeed()
    rig.succeed()

    now_s = rig.clock.now_s
    assert rig.sent == ["first", "spared a"]
    assert attempts == [Attempt(now_s, now_s, size=1, answers=1, pending=0, is_late=True)]


@pytest.mark.usefixtures("attempts")
def test_an_overload_limits_the_calls_under_way_but_lets_spared_calls_overtake(start):
    rig = start(overlaps_batches=True)
    rig.add("first")
    overload(rig, 3)
    rig.add_all("abcd")
    rig.add("spared", is_spared=True)
    rig.add_series("st")
    assert rig.sent == ["first", "a b", "spared", "s t"]

    rig.succeed(batch=2)
    rig.succeed(batch=0)
    assert rig.sent[4:] == ["c"]


def test_a_spared_call_that_is_abandoned_in_an_overload_is_not_sent(rig):
    rig.add("first", is_spared=True)
    abandoned = rig.add("a", is_spared=True)
    rig.add("b")
    overload(rig, 1)
    rig.queue.abandon(abandoned)
    rig.succeed()
    assert rig.sent == ["first", "b"]


def test_a_batch_that_has_panicked_makes_room_for_others(start):
    rig = start(overlaps_batches=True)
    rig.add("first")
    overload(rig, 1)
    rig.add_all("ab")
    rig.raise_in_sender(BaseException())
    assert rig.sent == ["first", "a"]


@pytest.mark.usefixtures("attempts")
def test_an_overload_ends_when_no_call_is_left(rig):
    rig.add("first")
    overload(rig, 1)
    rig.succeed()
    rig.add_all("abc")
    assert rig.sent == ["first", "a b c"]


def test_the_oldest_calls_without_room_are_shed_and_never_sent(rig):
    rig.add("slow")
    calls = rig.add_all("abcde")
    rig.wait(TIMEOUT_S / 2)
    overload(rig, 2, is_shedding=True)
    rig.succeed()

    assert shed_names(calls) == "abc"
    assert calls[0].error == ("RESOURCE_EXHAUSTED", "not run")
    assert rig.shed_counts == [3]
    assert rig.sent == ["slow", "d e"]


def test_calls_that_have_waited_only_briefly_are_not_shed(rig):
    rig.add("slow")
    calls = rig.add_all("a")
    rig.wait(TIMEOUT_S / 2)
    calls += rig.add_all("bcd")
    overload(rig, 1, is_shedding=True)
    rig.succeed()
    assert shed_names(calls) == "a"


@pytest.mark.parametrize(
    ("is_spared", "error"), [(True, not_run()), (False, in_doubt())], ids=["of a task", "in doubt"]
)
def test_a_retry_of_a_tasks_call_or_of_a_call_in_doubt_is_spared(rig, is_spared, error):
    retried = rig.add("r", is_spared=is_spared)
    rig.add("slow")
    rig.answer(error)
    rig.pause()
    others = rig.add_all("abc")

    rig.wait(TIMEOUT_S / 2)
    overload(rig, 1, is_shedding=True)
    rig.succeed()
    assert shed_names([retried, *others]) == "ab"
    assert rig.batches[2].names[0] == "r"
    assert rig.batches[2].is_spared


def test_no_other_thread_gets_the_lock_between_the_decision_to_shed_and_the_shedding(rig):
    rig.add("slow")
    a, b, _ = rig.add_all("abc")
    rig.wait(TIMEOUT_S / 2)
    overload(rig, 1, is_shedding=True)
    before = rig.queue.overload
    seen = []

    def look():
        if rig.queue.overload is not before:
            seen.append([a.is_abandoned, b.is_abandoned])

    rig.lock.when_free = look
    rig.answer(result("slow"))
    assert seen[0] == [True, True]

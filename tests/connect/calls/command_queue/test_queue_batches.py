"""Which calls share a batch, when it is sent, and who gets which of its outcomes."""

import pytest
from connect.calls.command_queue.scripted import TIMEOUT_S, Command, in_doubt, not_run, result

from dengine_sm._base.concurrency.unawaited import TASK_CALLS, TaskCalls
from dengine_sm._connect.calls import command_queue
from dengine_sm.node._commands.proposer import MAX_BATCH_BYTES

BOTH_WAYS = pytest.mark.parametrize("hands_over", [False, True], ids=["sent", "handed over"])


@pytest.fixture
def batches_of_three(monkeypatch):
    monkeypatch.setattr(command_queue, "MAX_BATCH_COMMANDS", 3)


def test_the_calls_that_arrive_during_an_attempt_share_the_next_batch_in_their_order(rig):
    calls = [rig.add(name) for name in "abc"]
    assert rig.sent == ["a"]

    rig.succeed()
    rig.succeed()
    assert rig.sent == ["a", "b c"]
    assert [call.outcome for call in calls] == [result("a"), result("b"), result("c")]


def test_the_queue_is_idle_only_without_calls(rig):
    assert rig.queue.is_idle
    rig.add("a")
    assert not rig.queue.is_idle

    rig.answer(not_run())
    assert not rig.queue.is_idle

    rig.pause()
    rig.succeed()
    assert rig.queue.is_idle


@pytest.mark.usefixtures("batches_of_three")
def test_a_full_batch_follows_without_a_pause(rig):
    rig.add_all("abcdef")
    rig.succeed()
    assert rig.sent == ["a b c", "d e f"]


@pytest.mark.usefixtures("batches_of_three")
def test_the_calls_of_a_series_count_toward_the_size_of_a_batch(rig):
    rig.add("first")
    rig.add("a")
    rig.add_series("bcd")
    rig.add("e")
    rig.succeed()
    assert rig.sent == ["first", "a b c"]


def test_a_batch_ends_at_its_limit_of_bytes(rig):
    rig.add_all("abc", size_bytes=MAX_BATCH_BYTES // 2)
    assert rig.sent == ["a b"]


def test_the_bytes_of_a_series_count_toward_that_limit(rig):
    rig.add("first")
    rig.add_series("abc", size_bytes=MAX_BATCH_BYTES // 2)
    rig.add("d")
    rig.succeed()
    assert rig.sent == ["first", "a b"]


def test_a_very_large_command_has_a_batch_of_its_own(rig):
    rig.add("first")
    rig.add("a")
    rig.add("large", size_bytes=MAX_BATCH_BYTES + 1)
    rig.add("b")
    for _ in range(3):
        rig.succeed()
    assert rig.sent == ["first", "a", "large", "b"]


def test_a_call_that_may_have_run_shares_no_batch_with_a_new_one(rig):
    rig.add("doubtful")
    rig.add("slow")
    rig.answer(in_doubt())
    rig.pause()
    new = rig.add("new")

    rig.succeed()
    rig.succeed()
    rig.answer(not_run("PERMISSION_DENIED"))
    assert rig.sent == ["doubtful", "slow", "doubtful", "new"]
    assert new.error == ("PERMISSION_DENIED", "not run")


@pytest.mark.parametrize(("node_is", "batch"), [("worker", "a b c"), ("servers", "a b")])
def test_only_servers_get_a_series_apart_from_other_calls(start, node_is, batch):
    rig = start(node_is)
    rig.add("first")
    rig.add_series("ab")
    rig.add("c", is_spared=True)
    rig.succeed()
    assert rig.sent == ["first", batch]


@pytest.mark.parametrize(("node_is", "batch"), [("worker", "a b c"), ("servers", "a b")])
def test_only_servers_get_spared_calls_apart_from_others(start, node_is, batch):
    rig = start(node_is)
    rig.add("first")
    rig.add_all("ab", is_spared=True)
    rig.add("c")
    rig.succeed()
    assert rig.sent == ["first", batch]
    assert [batch.is_spared for batch in rig.batches] == [False, True]


def test_callers_that_were_just_answered_join_those_that_wait(rig):
    rig.add_all("ab")
    rig.add("c")
    rig.succeed()
    rig.add("d")
    assert rig.sent == ["a b"]

    rig.add("e")
    assert rig.sent == ["a b", "c d e"]


def test_the_queue_waits_only_briefly_for_callers_that_were_just_answered(rig):
    rig.add_all("ab")
    rig.add("c")
    rig.succeed()
    assert not rig.queue.is_idle

    rig.wait(0.002)
    assert not rig.queue.is_idle

    rig.succeed()
    rig.add("d")
    assert rig.sent == ["a b", "c", "d"]


@BOTH_WAYS
def test_each_part_of_an_answer_reaches_its_callers_at_once(start, hands_over):
    rig = start(hands_over=hands_over)
    a, b, c = rig.add_all("abc")
    rig.answer(result("a"))
    assert [a.outcome, b.outcome, c.outcome] == [result("a"), None, None]

    rig.answer(result("b"), result("c"))
    assert [a.outcome, b.outcome, c.outcome] == [result("a"), result("b"), result("c")]
    assert rig.sent == ["a b c"]


@BOTH_WAYS
def test_a_connection_that_is_lost_within_an_answer_leaves_the_rest_in_doubt(start, hands_over):
    rig = start("here", hands_over=hands_over)
    a, b, c = rig.add_all("abc")
    rig.answer(result("a"))
    rig.answer()

    assert a.outcome == result("a")
    assert b.error == c.error == ("UNAVAILABLE", "in doubt")
    assert str(b.outcome) == "the node has stopped"


def test_a_call_that_is_abandoned_in_the_queue_is_never_sent(rig):
    rig.add("first")
    a, _ = rig.add_all("ab")
    rig.queue.abandon(a)
    rig.succeed()
    assert rig.sent == ["first", "b"]
    assert not a.may_have_run


@BOTH_WAYS
@pytest.mark.parametrize(("names", "sent"), [("a", ["next"]), ("abc", ["c", "next"])])
def test_calls_that_are_abandoned_while_sessions_open_are_never_sent(
    start, hands_over, names, sent
):
    rig = start(hands_over=hands_over)
    rig.sender.may_open.clear()
    abandoned = rig.add_all(names)[:2]
    for call in abandoned:
        rig.queue.abandon(call)
    rig.sender.may_open.set()
    rig.settle()

    if rig.batches:
        rig.succeed()
    rig.add("next")
    assert rig.sent == sent
    assert not any(call.may_have_run or call.session for call in abandoned)


def test_a_caller_that_gets_the_lock_after_the_last_check_learns_that_its_call_is_sent(start):
    rig = start("here")
    rig.add("first")
    call = rig.add("a")
    seen = []
    rig.lock.when_free = lambda: seen.append(call.may_have_run)
    rig.succeed()
    assert rig.sent == ["first", "a"]
    assert seen[-1]


@pytest.mark.parametrize("in_series", [False, True])
def test_a_task_holds_its_outcome_back_until_its_call_is_over(rig, in_series):
    task = TaskCalls(on_late_drop=None)
    token = TASK_CALLS.set(task)
    try:
        call = rig.add_series("a")[0] if in_series else rig.add("a")
    finally:
        TASK_CALLS.reset(token)
    assert task.sending == {call}

    rig.queue.abandon(call)
    assert not task.sending


def test_an_interrupt_while_the_queue_is_woken_leaves_no_call_behind(rig, monkeypatch):
    def interrupt(*_, **__):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(rig.queue._loop, "call_soon_threadsafe", interrupt)
        rig.queue.add(Command("interrupted"))

    rig.add("next")
    assert rig.sent == ["next"]


def test_overlapping_batches_get_their_own_outcomes_in_any_order(start):
    rig = start("here", overlaps_batches=True)
    a = rig.add("a")
    b = rig.add("b")
    rig.succeed(batch=1)
    assert [a.outcome, b.outcome] == [None, result("b")]

    rig.succeed(batch=0)
    assert a.outcome == result("a")


def test_only_so_many_batches_overlap(start, monkeypatch):
    monkeypatch.setattr(command_queue, "_MOST_OVERLAPPING", 2)
    rig = start("here", overlaps_batches=True)
    for name in "abcd":
        rig.add(name)
    assert rig.sent == ["a", "b", "c"]


def test_a_batch_is_handed_over_only_when_the_node_has_queued_the_one_before(start):
    rig = start(hands_over=True)
    rig.sender.may_queue.clear()
    rig.add("a")
    rig.add("b")
    assert rig.sent == ["a"]

    rig.sender.may_queue.set()
    rig.settle()
    assert rig.sent == ["a", "b"]


def test_a_batch_that_cannot_be_handed_over_is_sent_and_ends_before_the_next(start):
    rig = start(hands_over=True, takes_handed_batches=False)
    a = rig.add("a")
    rig.add("b")
    assert rig.sent == ["a"]

    rig.succeed()
    assert a.outcome == result("a")
    assert rig.sent == ["a", "b"]


@pytest.mark.usefixtures("batches_of_three")
def test_a_node_that_holds_a_full_batch_of_commands_is_handed_no_more(start):
    rig = start("here", hands_over=True)
    rig.add_all("ab")
    rig.add("c")
    rig.add("d")
    assert rig.sent == ["a b", "c"]

    rig.succeed(batch=0)
    assert rig.sent == ["a b", "c", "d"]


@pytest.mark.parametrize(("node_is", "sent"), [("worker", ["a", "b"]), ("here", ["a", "b", "c"])])
def test_only_another_worker_is_handed_a_limited_number_of_batches(
    start, monkeypatch, node_is, sent
):
    monkeypatch.setattr(command_queue, "_MOST_SOCKETS", 2)
    rig = start(node_is, hands_over=True)
    for name in "abc":
        rig.add(name)
    assert rig.sent == sent


def test_calls_stay_in_the_queue_while_the_oldest_batch_is_stalled_in_the_node(start):
    rig = start("here", hands_over=True)
    rig.add("a")
    rig.wait(TIMEOUT_S / 4)
    rig.add("b")
    held_back = rig.add("c")
    assert not held_back.may_have_run

    rig.succeed(batch=0)
    assert rig.sent == ["a", "b", "c"]

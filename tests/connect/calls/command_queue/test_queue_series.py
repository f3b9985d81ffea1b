"""How the queue sends the commands of an `execute_many`."""

from connect.calls.command_queue.scripted import TIMEOUT_S, Command, not_run, result


def test_a_series_sends_its_next_commands_only_when_its_attempt_has_ended(start):
    rig = start(hands_over=True)
    a, b = rig.add_series("ab")
    rig.queue.add_to(a.series, Command("c"))
    rig.answer(result("a"))
    assert rig.sent == ["a b"]
    assert a.series.wakes == [True]

    rig.answer(result("b"))
    assert rig.sent == ["a b", "c"]
    assert [a.outcome, b.outcome] == [result("a"), result("b")]


def test_a_series_that_has_run_dry_goes_on_with_its_next_command(rig):
    [a] = rig.add_series("a")
    rig.succeed()
    assert not a.series.is_under_way

    rig.wait(2 * TIMEOUT_S)
    rig.queue.add_to(a.series, Command("b"))
    rig.settle()
    rig.answer(not_run())
    rig.pause()
    assert rig.sent == ["a", "b", "b"]


def test_a_batch_is_sent_in_order_if_any_of_its_calls_belongs_to_a_series(rig):
    rig.add("first")
    rig.add("before")
    rig.add_series("ab")
    rig.add("after")
    rig.succeed()
    assert rig.sent == ["first", "before a b after"]
    assert [batch.in_order for batch in rig.batches] == [False, True]


def test_failed_commands_are_repeated_in_their_order_after_a_pause(rig):
    a, _, _ = rig.add_series("abc")
    rig.answer(result("a"), not_run(), not_run())
    rig.queue.add_to(a.series, Command("d"))
    rig.settle()
    assert rig.sent == ["a b c"]

    rig.pause()
    rig.succeed()
    assert rig.sent == ["a b c", "b", "c d"]


def test_the_time_limit_of_a_command_counts_from_the_last_progress_of_its_series(rig):
    _, b = rig.add_series("ab")
    rig.wait(TIMEOUT_S - 1)
    rig.answer(result("a"))
    rig.wait(TIMEOUT_S - 1)
    rig.answer(not_run())
    assert b.outcome is None

    rig.pause()
    rig.succeed()
    assert b.outcome == result("b")


def test_a_series_without_progress_times_out_and_sends_no_more(rig):
    [a] = rig.add_series("a")
    rig.queue.add_to(a.series, Command("b"))
    rig.wait(TIMEOUT_S)
    rig.answer(not_run())
    rig.pause()
    assert a.error == ("UNAVAILABLE", "not run")
    assert rig.sent == ["a"]


def test_a_stopped_series_sends_no_command_that_is_added_later(rig):
    [a] = rig.add_series("a")
    rig.answer(not_run("PERMISSION_DENIED"))
    rig.queue.add_to(a.series, Command("b"))
    rig.settle()
    assert rig.sent == ["a"]
    assert a.series.is_stopped


def test_a_series_that_its_caller_stops_leaves_the_queue(rig):
    rig.add("first")
    a, b = rig.add_series("ab")
    rig.queue.stop(a.series, [a, b])
    rig.succeed()
    assert rig.sent == ["first"]
    assert a.series.is_stopped
    assert not a.series.is_under_way

"""A command commits exactly once, or reports that it has not, when other nodes write too."""

from __future__ import annotations

import asyncio

import pytest
from application.runtime.contested_log import FULL_BATCH_S, Journal, contested, lose_answer, runs
from support.applications import application_of
from support.polling import until_async
from support.virtual_time import VirtualStore

from dengine_sm import Outcome
from dengine_sm.application._runtime import write_lease
from dengine_sm.errors import CommitLogError, ProposalOutcomeUnknown

pytestmark = [pytest.mark.usefixtures("virtual_time"), pytest.mark.one_python]

TOO_LONG_S = write_lease.LONGEST_S + 1


@pytest.fixture
async def log(tmp_path, monkeypatch):
    monkeypatch.setattr(VirtualStore, "max_record_bytes", 32_768)
    async with contested(tmp_path) as log:
        yield log


async def let_pass(_batch):
    pass


async def outcomes_of(*calls):
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    return [type(outcome) if isinstance(outcome, Exception) else outcome for outcome in outcomes]


async def test_a_commit_without_contention_is_one_entry(log):
    assert [await log.write(text) for text in "abc"] == [1, 2, 3]
    assert log.kinds == ["effect"] * 3


async def test_a_command_that_loses_runs_again_with_the_calls_that_came_meanwhile(log):
    late_calls = []

    async def call_and_overtake(_batch):
        late_calls.append(log.write("late"))
        await log.rival_commits()

    log.before["effect"] = [call_and_overtake]

    assert await log.write("first") == 1
    assert await late_calls[0] == 2
    assert runs == ["first", "first", "late"]
    assert log.kinds == ["effect", "effect"]


async def test_nothing_runs_during_another_nodes_turn_and_the_waiting_calls_share_an_entry(log):
    await log.rival_queues()
    first = log.write("first")
    await until_async(lambda: len(log.progress.turns) == 2)
    second = log.write("second")
    await asyncio.sleep(0.1)
    assert runs == []

    await log.rival_commits()

    assert await outcomes_of(first, second) == [1, 2]
    assert log.kinds == ["wait", "effect"]


async def test_a_turn_that_no_call_needs_is_given_up_without_an_effect(log):
    await log.write("a")
    await log.rival_commits()
    await log.write("b")
    assert log.progress.turns

    await asyncio.sleep(0.1)

    assert log.progress.turns == ()
    assert log.kinds == ["effect", "effect", "wait", "end"]


async def test_a_busy_node_queues_with_its_effect_only_if_another_node_has_written(log):
    await log.write("a")
    await log.rival_commits()

    await log.write("b")
    assert log.kinds == ["effect", "effect", "wait"]

    await log.write("c")
    assert log.kinds == ["effect", "effect", "wait", "effect"]


async def test_only_the_commands_of_an_unanswered_append_have_an_unknown_outcome(log):
    log.before["effect"] = [lose_answer]

    calls = log.write("a"), log.write("b", FULL_BATCH_S), log.write("c")

    assert await outcomes_of(*calls) == [ProposalOutcomeUnknown, ProposalOutcomeUnknown, 1]
    assert runs == ["a", "b", "c"]


async def test_a_command_has_certainly_failed_if_its_request_for_the_lease_is_unanswered(log):
    await log.rival_queues()
    log.before["wait"] = [lose_answer]

    assert await outcomes_of(log.write("a")) == [CommitLogError]


async def test_a_command_has_certainly_failed_if_an_early_part_is_unanswered(log):
    log.before["part"] = [lose_answer]

    assert await outcomes_of(log.node.execute(Journal.pad, 50_000)) == [CommitLogError]
    assert log.kinds == ["part"]


async def test_a_command_has_certainly_failed_if_the_timers_before_it_are_unanswered(log):
    await log.schedule_due(["timer 1", "timer 2"], FULL_BATCH_S)
    log.before["effect"] = [lose_answer]

    assert await outcomes_of(log.write("a")) == [CommitLogError]
    assert "a" not in runs


async def test_a_large_effect_whose_first_part_loses_sends_no_further_part(log):
    await log.node.execute(Journal.pad, 50_000)
    undisturbed = [*log.kinds]
    log.kinds.clear()
    log.before["part"] = [log.rival_commits]

    await log.node.execute(Journal.pad, 50_000)

    assert log.kinds[: len(undisturbed) + 1] == ["part", *undisturbed]
    assert len(await log.lines()) == 100


async def test_a_slow_command_renews_the_lease_only_while_its_node_holds_it(log):
    log.before["effect"] = [log.rival_commits]

    assert await log.write("a", 3.5 * write_lease.RENEW_S) == 1
    assert log.kinds == ["effect", "wait", "wait", "wait", "effect"]


async def test_a_command_that_has_renewed_its_lease_in_time_reserves_nothing(log):
    log.before["effect"] = [log.rival_commits] * 2

    assert await log.write("a", write_lease.SILENT_S) == 1
    assert "reservation" not in log.kinds


async def test_a_command_that_outlasts_any_lease_fails_alone(log):
    log.before["effect"] = [log.rival_commits, let_pass, log.rival_commits]
    calls = log.write("before"), log.write("slow", TOO_LONG_S), log.write("after")

    assert await outcomes_of(*calls) == [1, CommitLogError, 2]
    assert await log.lines() == ["before", "after"]
    assert runs.count("slow") == 2


async def test_a_client_gets_a_command_that_is_too_slow_as_a_failure_of_that_command(log):
    log.before["effect"] = [log.rival_commits]

    result = await log.node.propose(Journal.write.to_bytes(("slow", TOO_LONG_S), {}))

    assert result.outcome is Outcome.REJECTED
    assert b"ran longer than a write lease may last" in result.value
    assert await log.lines() == []


async def test_a_log_that_is_late_again_and_again_gives_an_error_that_clients_retry(log):
    log.before["effect"] = [log.rival_commits_after_a_stall] * 4

    with pytest.raises(CommitLogError, match="the log answered too late"):
        await log.node.propose(Journal.write.to_bytes(("a",), {}))

    assert log.kinds == ["effect", *["reservation", "effect"] * 3]
    assert await log.lines() == []


async def test_a_stopping_node_appends_its_withdrawal(log):
    await log.node.stop()

    assert log.kinds == ["effect"]


async def test_maintenance_that_changes_nothing_commits_only_if_it_has_taken_the_lease(log):
    commit_maintenance = log.node._core.committer.evaluator._commit_maintenance
    await commit_maintenance(lambda evaluation: None)
    assert log.kinds == []

    await log.rival_queues()
    committing = asyncio.ensure_future(commit_maintenance(lambda evaluation: None))
    await until_async(lambda: len(log.progress.turns) == 2)
    await log.rival_commits()
    await committing

    assert log.kinds == ["wait", "effect"]


async def test_a_temporary_node_never_queues_for_a_turn_in_advance(log):
    temporary = await log.cluster.start(Journal, is_temporary=True)
    await temporary.execute(Journal.write, "a")
    await log.node.query(Journal.read)  # the rival commits on this node's state
    await log.rival_commits()
    await temporary.query(Journal.read)

    await temporary.execute(Journal.write, "b")

    assert application_of(temporary).state.progress.turns == ()


async def test_a_request_of_the_node_itself_commits_once_in_a_cluster(log):
    result = await log.node._core.commit_own(b"")

    assert result.succeeded
    assert log.kinds == ["effect"]


async def test_a_command_and_a_timer_that_run_twice_are_counted_once(log):
    await log.schedule_due(["timer"])
    log.before["effect"] = [log.rival_commits]

    await log.write("a")

    assert runs == ["timer", "a"] * 2
    metrics = application_of(log.node).state.metrics.series()
    counted = [series for series in metrics if series.name == "write"]
    assert [(series.kind, sum(series.counts)) for series in counted] == [
        ("timer", 1),
        ("command", 1),
    ]
    assert all(series.sum_s < 1 for series in counted)

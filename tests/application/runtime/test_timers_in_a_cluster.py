"""Only the service's node with the write lease runs timers, and no timer stops the cluster."""

from __future__ import annotations

import asyncio
from itertools import groupby

import pytest
from application.runtime.contested_log import FULL_BATCH_S, Journal, contested, lose_answer, runs
from support.applications import application_of, program
from support.polling import until_async
from support.shared_nodes import Cluster
from support.virtual_time import VirtualStore

from dengine_sm import NotRunningError, ProposalOutcomeUnknown
from dengine_sm._base.concurrency.job_crashes import JOB_CRASHES, JobCrashes
from dengine_sm.application._runtime import write_lease

pytestmark = [pytest.mark.usefixtures("virtual_time"), pytest.mark.one_python]


@pytest.fixture
async def log(tmp_path):
    async with contested(tmp_path) as log:
        yield log


async def parked_timers(node):
    return (await node.describe_machine()).get("parked_timers", [])


async def test_a_node_takes_the_lease_before_it_runs_a_timer(log):
    await log.schedule_due(["timer"])

    assert await log.write("a") == 2
    assert log.kinds == ["wait", "effect"]


async def test_timers_that_fill_batches_commit_in_order_before_the_command(log):
    await log.schedule_due(["timer 1", "timer 2", "timer 3"], FULL_BATCH_S)

    assert await log.write("a") == 4
    assert await log.lines() == runs == ["timer 1", "timer 2", "timer 3", "a"]


async def test_a_timer_whose_effect_loses_commits_once(log):
    await log.schedule_due(["timer 1", "timer 2"], FULL_BATCH_S)
    log.before["effect"] = [log.rival_commits]

    assert await log.write("a") == 3
    assert await log.lines() == ["timer 1", "timer 2", "a"]
    assert runs == ["timer 1", "timer 1", "timer 2", "a"]


async def test_a_reservation_for_one_batch_of_timers_does_not_outlast_its_commit(log):
    await log.schedule_due(["timer 1", "timer 2"], FULL_BATCH_S)
    log.before["effect"] = [log.rival_commits_after_a_stall]

    assert await log.write("a") == 3
    assert log.kinds.count("reservation") == 1


@pytest.mark.newest_python
async def test_a_timer_that_hangs_is_quarantined_and_the_command_behind_it_commits(log, caplog):
    await log.schedule_due(["hangs"], 200)

    assert await log.write("a") == 1
    assert await parked_timers(log.node) == ["1: write"]
    assert runs == ["hangs", "a"]
    assert "timer 1 is parked" in caplog.text


async def test_a_timer_that_keeps_its_node_from_renewing_is_quarantined(log, caplog):
    async def stall(_batch):
        await asyncio.sleep(write_lease.SILENT_S)

    async def overtake_and_stall_next_renewal(_batch):
        await log.rival_commits()
        log.before["wait"] = [stall]

    async def stall_next_renewal(_batch):
        log.before["wait"] = [stall]

    await log.schedule_due(["slow"], write_lease.SILENT_S)
    log.before["wait"] = [stall_next_renewal]
    log.before["effect"] = [overtake_and_stall_next_renewal] * 3 + [log.rival_commits]

    assert await log.write("a") == 1
    assert await parked_timers(log.node) == ["1: write"]
    assert runs.count("slow") == 3
    assert "the scheduled command write lost the write lease 3 times" in caplog.text
    assert "timer 1 is parked" in caplog.text


async def test_a_temporary_node_leaves_a_due_timer_to_the_service(log):
    temporary = await log.cluster.start(Journal, is_temporary=True)
    await log.schedule_due(["timer"])

    call = asyncio.ensure_future(temporary.execute(Journal.write, "a"))
    await asyncio.sleep(0.1)
    await log.write("service")

    assert await call == 3
    assert runs == ["timer", "service", "a"]


async def test_a_temporary_node_refuses_a_command_behind_a_timer_that_no_service_runs(log):
    await log.node.execute(Journal.write_later, ["timer"])
    await log.node.stop()
    temporary = await log.cluster.start(Journal, is_temporary=True)
    assert await temporary.execute(Journal.write, "early") == 1
    await log.pass_delay()
    last_applied = temporary.last_applied

    with pytest.raises(NotRunningError, match="a timer is due"):
        await temporary.execute(Journal.write, "late")

    assert runs == ["early"]
    assert temporary.last_applied == last_applied


async def test_a_temporary_node_stops_waiting_for_a_service_that_does_not_run_the_timer(log):
    await log.node.execute(Journal.write_later, ["timer"])
    temporary = await log.cluster.start(Journal, is_temporary=True)
    await log.pass_delay()

    with pytest.raises(NotRunningError, match="a timer is due"):
        await temporary.execute(Journal.write, "late")

    assert runs == []


async def test_a_temporary_node_appends_nothing_to_a_log_without_a_schema(tmp_path):
    async with Cluster(tmp_path, VirtualStore) as cluster:
        temporary = await cluster.start(Journal, is_temporary=True)

        with pytest.raises(NotRunningError, match="no node has deployed"):
            await temporary.execute(Journal.write, "a")

        await temporary.stop()
        assert temporary._core.log.last_log_id.index == 0


BELL = """
    class Bell(Machine):
        rung: int = 0

        @command
        def count(self) -> int:
            return self.rung
"""
RINGING = """
        @command
        def ring(self) -> None:
            self.rung += 1

        @command
        def ring_later(self) -> None:
            self.call_later(timedelta(seconds=1), Bell.ring)
"""


@pytest.mark.parametrize(("other_runs_it", "rung"), [(True, 1), (False, 0)])
async def test_a_node_that_lacks_a_timers_command_waits_briefly_for_a_node_that_has_it(
    tmp_path, other_runs_it, rung
):
    old = program(BELL).Bell
    new = program(BELL + RINGING).Bell
    async with contested(tmp_path, old) as log:
        other = await log.cluster.start(new)
        await other.execute(new.ring_later)
        await log.node.execute(old.count)
        await other._core.end_jobs(0)
        await log.pass_delay()

        call = asyncio.ensure_future(log.node.execute(old.count))
        await asyncio.sleep(0.1)
        assert not call.done()
        if other_runs_it:
            await other.execute(new.count)

        assert await call == rung
        assert log.kinds.count("end") == 1
        assert bool(application_of(log.node).state.waiting_timers) != other_runs_it


async def test_a_crashed_timer_is_logged_once_it_may_have_committed(log, caplog):
    def reports():
        return caplog.text.count("the scheduled command write failed")

    async def check_and_overtake(_batch):
        counts.append(reports())
        await log.rival_commits()

    counts = []
    await log.schedule_due(["crash"])
    log.before["effect"] = [check_and_overtake, check_and_overtake]

    assert await log.write("a") == 1
    assert [*counts, reports()] == [0, 0, 1]


async def test_a_crashed_timer_is_logged_if_the_outcome_of_its_effect_is_unknown(log, caplog):
    await log.schedule_due(["crash"])
    log.before["effect"] = [lose_answer]

    with pytest.raises(ProposalOutcomeUnknown):
        await log.write("a")

    assert "the scheduled command write failed" in caplog.text


async def test_a_slow_timer_that_ends_within_the_time_of_a_lease_commits(log):
    await log.schedule_due(["slow"], write_lease.LONGEST_S - 1)

    assert await log.write("a") == 2
    assert await parked_timers(log.node) == []


async def test_queued_commands_share_the_wait_for_an_endless_chain_of_timers(log):
    await log.node._core.end_jobs(0)
    await log.node.execute(Journal.spin)
    runs.clear()

    first = [log.write(text, FULL_BATCH_S) for text in "abc"]
    await until_async(lambda: "a" in runs)
    await asyncio.gather(*first, log.write("late"))
    await log.write("next")

    assert [text for text, _ in groupby(runs)] == [
        *("spin", "a", "b", "c"),
        *("spin", "late"),
        *("spin", "next"),
    ]


async def test_a_batch_that_needs_the_lease_for_a_timer_is_not_regrouped_after_a_loss(log):
    late_calls = []

    async def call_and_overtake(_batch):
        late_calls.append(log.write("late"))
        await log.rival_commits()

    await log.schedule_due(["timer"])
    log.before["effect"] = [call_and_overtake]

    assert await log.write("a") == 2
    assert await log.lines() == ["timer", "a"]
    assert await late_calls[0] == 3


async def test_no_timer_runs_early_by_as_much_as_the_clock_may_be_ahead(log):
    await log.schedule_due(["timer"])
    log.node._core.committer.evaluator._clock.margin_ms = lambda: 60_000

    assert await log.write("a") == 1


async def test_the_error_of_a_crashed_timer_reaches_a_sandbox_once_it_has_committed(tmp_path):
    crashes = JobCrashes()
    token = JOB_CRASHES.set(crashes)
    async with contested(tmp_path) as log:
        JOB_CRASHES.reset(token)
        await log.schedule_due(["crash"])
        log.before["effect"] = [lose_answer]
        with pytest.raises(ProposalOutcomeUnknown):
            await log.write("a")
        crashes.raise_oldest()

        await log.write("a")

        with pytest.raises(AssertionError):
            crashes.raise_oldest()


async def test_timers_that_fill_batches_do_not_make_a_command_wait_for_their_whole_chain(log):
    await log.node._core.end_jobs(0)
    await log.node.execute(Journal.spin, FULL_BATCH_S / 8)

    async with asyncio.timeout(20):
        assert await log.write("a") == 1


async def test_an_evaluation_finds_the_due_timers_of_its_own_view_after_a_later_commit(log):
    await log.schedule_due(["timer 1", "timer 2"])
    state = application_of(log.node).state
    times = log.node._core.clock.stamp()

    with state.pinned() as rows:
        await log.write("a")
        runs.clear()
        state.evaluate(state.new_evaluation(), [b""], times, rows=rows)

    assert runs == ["timer 1", "timer 2"]


async def test_the_quarantine_of_a_hanging_timer_is_repeated_if_it_loses(log):
    await log.schedule_due(["hangs"], 200)
    log.before["effect"] = [log.rival_commits]

    assert await log.write("a") == 1
    assert await parked_timers(log.node) == ["1: write"]
    assert runs == ["hangs", "a"]


async def test_a_quarantine_waits_for_the_lease_and_is_repeated_if_it_loses(log):
    await log.schedule_due(["slow"])
    await log.rival_queues()
    log.before["effect"] = [log.rival_commits]

    parking = asyncio.ensure_future(log.node._core.committer.evaluator._park_if_due(1, "was slow"))
    await asyncio.sleep(0.1)
    assert log.kinds == ["wait"]
    await log.rival_commits()
    await parking

    assert await parked_timers(log.node) == ["1: write"]


@pytest.mark.parametrize("has_run", [True, False])
async def test_a_slow_timer_is_not_quarantined_if_it_is_no_longer_due(log, caplog, has_run):
    await log.node.execute(Journal.write_later, ["slow"])
    if has_run:
        await until_async(lambda: log.progress.turns == () and runs, interval_s=0.5)

    await log.node._core.committer.evaluator._park_if_due(1, "was slow")

    assert await parked_timers(log.node) == []
    assert "was slow" not in caplog.text

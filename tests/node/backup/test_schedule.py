"""When the backup ships what. Each test calls `step` itself, beside a node without a backup."""

import pytest
from node.backup.stepped import INTERVAL_S, Backup, MemoryTarget
from support.polling import until_async

from dengine_sm.backup import TargetUnavailableError
from dengine_sm.errors import StorageError
from dengine_sm.node._backup.retries import BRIEF_S
from dengine_sm.node._backup.rounds import SILENT_S
from dengine_sm.node._backup.schedule import BRIEF_CLOSE_S, CHECK_S, CLOSE_S, RETRY_UPKEEP_S
from dengine_sm.node._internal import core_of

SHIPMENT = ["read ends", "create log", "read branches"]


@pytest.fixture
async def backup(tmp_path):
    async with Backup(tmp_path / "data", MemoryTarget()) as backup:
        await backup.put()
        assert "create branches" in backup.step(0)
        yield backup


def fail(error, prefix=""):
    def before(method, name):
        if name.startswith(prefix):
            raise error

    return before


async def test_commits_wait_for_the_next_round_which_makes_one_upload(backup):
    await backup.put()
    last = await backup.put()

    assert backup.step(INTERVAL_S / 2) == []
    assert backup.next_s == INTERVAL_S
    assert backup.step(INTERVAL_S / 2) == SHIPMENT
    assert (backup.rounds.shipped, backup.next_s) == (last, 2 * INTERVAL_S)


async def test_the_interval_is_a_setting_that_a_check_does_not_shorten(tmp_path):
    async with Backup(tmp_path / "data", MemoryTarget(), interval_s=3 * CHECK_S) as backup:
        backup.step(0)
        await backup.put()

        uploads = ["create log" in backup.step(CHECK_S) for _ in range(3)]

    assert uploads == [False, False, True]


async def test_the_lag_counts_from_the_beginning_of_a_slow_round(backup):
    await backup.put()
    backup.clock.advance(INTERVAL_S)
    began_s = backup.clock.wall()
    backup.before = lambda *_: backup.clock.advance(1)

    backup.rounds.run(backup.clock.now())

    assert backup.rounds.caught_up_s == began_s < backup.clock.wall()


async def test_a_check_that_leaves_commands_waiting_does_not_end_the_lag(backup):
    caught_up_s = backup.rounds.caught_up_s
    last = await backup.put()
    backup.clock.advance(INTERVAL_S / 2)

    backup.rounds.run(backup.clock.now(), is_check=True)

    assert backup.rounds.shipped < last
    assert backup.rounds.caught_up_s == caught_up_s


async def test_a_fence_replaces_the_backup_mark_only_if_that_is_below_its_index(backup):
    rounds = backup.rounds
    marked = rounds.run(backup.clock.now(), is_urgent=True).marked
    last = await backup.put()
    backup.step(INTERVAL_S)

    rounds.fence(marked)
    assert rounds.writer.marked == marked

    rounds.fence(marked + 1)
    assert rounds.writer.marked == last


async def test_an_idle_node_checks_its_backup_about_once_a_minute(backup):
    backup.step(CHECK_S)
    for _ in range(2):
        assert backup.step(CHECK_S - 1) == []
        assert backup.step(1) == ["read ends", "read branches", "list "]


async def test_heartbeats_are_shipped_with_the_checks_and_are_no_lag(backup):
    async def heartbeat():
        index = backup.node.last_applied.index
        backup.node_clock.advance(60)
        core_of(backup.node).progress.has_earlier_deadline.set()  # its timer sleeps in real time
        await until_async(lambda: backup.node.last_applied.index > index)

    await backup.put(3_600_000)
    backup.step(CHECK_S)

    for _ in range(2):
        await heartbeat()
        assert backup.step(1) == []
        assert backup.rounds.waiting(backup.rounds.shipped) == 0
        assert backup.step(CHECK_S) == [*SHIPMENT, "list "]


def fail_for(backup, seconds):
    def before(method, name):
        if backup.clock.now() < end_s:
            raise TargetUnavailableError("slow down")

    end_s, backup.before = backup.clock.now() + seconds, before


async def test_a_brief_failure_is_no_outage_and_lists_nothing(backup, caplog):
    last = await backup.put()
    fail_for(backup, INTERVAL_S + BRIEF_S / 2)

    assert {*backup.step(INTERVAL_S)} == {*SHIPMENT}
    assert (backup.rounds.shipped, caplog.text) == (last, "")


async def test_a_close_repeats_its_requests_for_longer(backup):
    last = await backup.put()
    fail_for(backup, CLOSE_S - 2)

    backup.schedule.close()
    backup.step(0)

    assert backup.rounds.shipped == last


async def test_a_failed_round_is_reported_at_its_deadline_and_repeated(backup):
    last, caught_up_s = await backup.put(), backup.rounds.caught_up_s
    backup.before = fail(TargetUnavailableError("it is down"))

    assert 3 < len(backup.step(INTERVAL_S)) < 10
    assert backup.clock.now() <= INTERVAL_S + BRIEF_S
    assert (backup.rounds.error, backup.rounds.caught_up_s) == ("it is down", caught_up_s)
    backup.before = lambda *_: None
    backup.step(INTERVAL_S)
    assert (backup.rounds.error, backup.rounds.shipped) == (None, last)
    assert backup.rounds.caught_up_s == backup.clock.wall()


@pytest.mark.parametrize(("taken_s", "is_silent"), [(SILENT_S - 1, False), (SILENT_S + 1, True)])
async def test_a_slow_request_counts_as_an_outage_while_it_lasts(backup, taken_s, is_silent):
    def slowly(method, name):
        backup.clock.advance(taken_s)
        errors.append(backup.rounds.error)

    errors, backup.before = [], slowly

    backup.step(CHECK_S)

    assert errors[-1] == (f"{backup.rounds.note.target} does not answer" if is_silent else None)
    assert backup.rounds.error is None


async def test_a_flush_does_not_wait_for_the_interval(backup):
    last = await backup.put()

    done = backup.schedule.flush(erases=False)

    assert backup.schedule.wake.is_set()
    backup.step(0)
    assert (done.result(0), backup.rounds.shipped) == (None, last)
    assert not backup.schedule.wake.is_set()


async def test_a_flush_fails_rather_than_retrying_an_upload(backup):
    await backup.snapshot()
    backup.before = fail(error := TargetUnavailableError("it is down"), "parts/")

    done = backup.schedule.flush(erases=False)
    backup.step(0)

    assert done.result(0) is error


async def test_a_close_ships_the_rest_in_a_last_step(backup):
    last = await backup.put()

    backup.schedule.close()
    backup.step(0)

    assert (backup.rounds.shipped, backup.next_s) == (last, None)


async def test_a_snapshot_that_has_failed_waits_longer_than_the_log(backup):
    index = await backup.snapshot()
    backup.before = fail(StorageError("it is refused"), "parts/")
    assert "create parts" in backup.step(1)
    backup.before, last = lambda *_: None, await backup.put()

    assert "create parts" not in backup.step(RETRY_UPKEEP_S - 1)
    assert (backup.rounds.shipped, backup.rounds.error) == (last, "it is refused")
    backup.step(2)
    assert (backup.listing().snapshots, backup.rounds.error) == ([index], None)


async def test_an_upload_goes_on_after_an_outage_and_rounds_run_meanwhile(backup):
    def unreadable(method, name):
        if method == "read" and name.startswith("parts/") and backup.clock.now() < CHECK_S + 5:
            raise TargetUnavailableError("it is down")

    index, backup.before = await backup.snapshot(), unreadable
    waiting = backup.rounds.waiting
    backup.rounds.waiting = lambda at: waiting(at) + 1

    requests = backup.step(1)

    during = requests[requests.index("read parts") : requests.index("create snapshots")]
    assert during.count("read ends") > 10  # each round begins so
    assert (requests.count("create parts"), backup.listing().snapshots) == (1, [index])
    assert backup.rounds.error is None


@pytest.mark.parametrize(("taken_s", "count"), [(BRIEF_CLOSE_S / 10, 1), (BRIEF_CLOSE_S, 0)])
async def test_a_close_gives_up_a_slow_upload(backup, taken_s, count):
    index = await backup.snapshot()
    backup.before = lambda _, name: backup.clock.advance(taken_s * name.startswith("parts/"))

    backup.schedule.close()
    backup.step(0)

    assert (len(backup.listing().snapshots), backup.rounds.shipped) == (count, index)
    assert backup.next_s is None

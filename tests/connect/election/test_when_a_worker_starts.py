"""When a worker that finds no primary worker starts the node, and what follows a failed start."""

import logging

import attrs
import pytest
from connect.stepped_workers import Check, code
from connect.stepped_workers import host as host

from dengine_sm._connect.election.fingerprint import GivesWay
from dengine_sm.config import BackupSection
from dengine_sm.errors import (
    ClientError,
    CommitLogError,
    ConfigError,
    NotRunningError,
    PluginError,
    StorageLockedError,
)

SERVED = code(is_served=True)
WITHDRAWN = code("b", loaded_ns=200, schema="other")
REFUSAL = CommitLogError("wrong password", is_lasting=True)
OUTAGE = CommitLogError("no answer")


def with_backup(host, auto_restore):
    backup = BackupSection(target=str(host.directory.path.parent), auto_restore=auto_restore)
    return attrs.evolve(host.directory.config, backup=backup)


def fill(host):
    (host.directory.path / "CLUSTER_ID").touch()


# Reasons not to start


@pytest.mark.parametrize(
    ("settings", "reason"),
    [({"is_served": False}, "a client starts none"), ({"may_run_node": False}, "it was forked")],
)
async def test_a_process_that_must_not_run_the_node_keeps_looking(host, settings, reason):
    worker = host.worker(**settings)

    assert not await worker.tries_to_start()

    assert reason in worker.obstacle()
    assert worker.state.has_looked.is_set()
    assert worker.pause_s == 0.05


@pytest.mark.parametrize(
    ("is_custom", "primary_version", "has_higher_version", "starts"),
    [(True, 2, True, False), (True, 2, False, True), (True, 1, True, True), (False, 2, True, True)],
)
async def test_a_custom_machine_leaves_the_node_to_its_deployed_higher_version(
    host, is_custom, primary_version, has_higher_version, starts
):
    fill(host)
    host.member(code(version=2 if has_higher_version else 1))
    worker = host.worker(is_custom=is_custom)
    primary = await host.greet(worker, code(version=primary_version))
    await primary.stop()

    assert await worker.tries_to_start() is starts


async def test_a_new_version_gives_a_lower_one_three_seconds_to_save(host):
    host.member(code(version=1))
    worker = host.worker(code(version=2))

    worker.clock.advance(2.95)
    assert not await worker.tries_to_start()
    assert worker.obstacle() == "a process with a lower version has yet to save its state"

    assert await worker.tries_to_start()
    assert worker.clock.boot_ms() == 3000


async def test_serve_waits_a_second_longer_than_a_new_version_holds_back(host):
    host.member(code(version=1))
    worker = host.worker(code(version=2))

    await worker.attempt()

    assert worker.waits_for(4)


async def test_a_new_version_of_a_machine_does_not_wait_for_a_lower_one(host):
    host.member(code(version=1))

    assert await host.worker(code(version=2), is_custom=False).tries_to_start()


@pytest.mark.parametrize("is_awaited", [False, True])
async def test_a_start_waits_for_a_check_that_is_worth_it(host, is_awaited):
    worker = host.worker()
    worker.state.preparation = Check()
    worker.state.preparation.is_awaited = is_awaited

    assert await worker.tries_to_start() is not is_awaited


async def test_a_worker_waits_for_the_holder_of_the_lock(host):
    holder = host.worker().state.holder
    holder.show()
    worker = host.worker(SERVED)

    assert not await worker.tries_to_start()
    assert worker.obstacle() == "another worker is starting or stopping the node"
    assert worker.waits_for(3)

    holder.clear()
    assert await worker.tries_to_start()


async def test_a_client_does_not_wait_longer_for_the_holder_of_the_lock(host):
    host.worker().state.holder.show()
    client = host.worker(is_served=False)

    await client.attempt()

    assert not client.state.is_starting


async def test_a_rollback_gives_the_withdrawn_release_three_seconds_to_take_over(host):
    host.member(WITHDRAWN)
    host.worker().state.gave_way.show(code(loaded_ns=300).to_json())
    worker = host.worker(SERVED)

    worker.clock.advance(2.95)
    assert not await worker.tries_to_start()
    assert worker.obstacle() == "a worker of the withdrawn release has not taken over yet"

    assert await worker.tries_to_start()
    assert worker.clock.boot_ms() == 3000


@pytest.mark.parametrize(
    ("own", "other", "is_rolled_back"),
    [
        (SERVED, WITHDRAWN, False),
        (SERVED, SERVED, True),
        (attrs.evolve(SERVED, gives_way=GivesWay.OUTDATED), WITHDRAWN, True),
    ],
    ids=["the first of a rollback", "no withdrawn release", "it has paused already"],
)
async def test_any_other_worker_that_serves_starts_at_once(host, own, other, is_rolled_back):
    host.member(other)
    if is_rolled_back:
        host.worker().state.gave_way.show(code(loaded_ns=300).to_json())

    assert await host.worker(own).tries_to_start()


# Failed starts


async def test_a_locked_directory_is_no_failure(host):
    worker = host.worker()
    worker.part.error = StorageLockedError("in use")
    worker.state.note_lock()  # as if only the storage were locked
    worker.state.holder.clear()

    assert await worker.attempt() == 0.05

    assert worker.state.own.failure is None
    assert worker.obstacle() == "in use"
    assert not worker.state.is_starting


async def test_a_locked_directory_does_not_end_the_wait_for_a_handover(host):
    worker = host.worker()
    worker.part.error = StorageLockedError("in use")
    worker.state.expects_primary_until_ms = 3000

    await worker.attempt()

    assert worker.waits_for(3)


@pytest.mark.parametrize("auto_restore", [False, True])
@pytest.mark.parametrize("has_data", [False, True])
async def test_serve_waits_while_the_holder_of_the_lock_restores(host, auto_restore, has_data):
    worker = host.worker(config=with_backup(host, auto_restore))
    worker.part.error = StorageLockedError("in use")
    if has_data:
        fill(host)
    is_restoring = auto_restore and not has_data

    await worker.attempt()
    assert worker.state.is_starting is is_restoring

    fill(host)
    await worker.attempt()
    assert worker.state.is_starting is is_restoring

    await host.greet(worker)
    assert not worker.state.is_starting


async def test_only_a_call_that_has_not_run_gets_the_error_of_a_failed_start(host):
    worker = host.worker()
    worker.part.error = ConfigError("a wrong setting")
    changed = worker.state.changed

    await worker.attempt()

    assert changed.is_set()
    with pytest.raises(ConfigError, match="a wrong setting"):
        worker.election.find_node(is_known=True)
    with pytest.raises(ClientError, match="a wrong setting"):
        worker.election.find_node(is_known=False)


async def test_the_pause_grows_only_while_the_log_refuses_each_start(host):
    worker = host.worker()
    pauses = []

    for error in [REFUSAL] * 6 + [OUTAGE, OUTAGE, REFUSAL]:
        worker.part.error = error
        pauses.append(await worker.attempt())

    assert pauses == [1, 2, 3, 4, 5, 5, 1, 1, 2]


async def test_after_a_lasting_failure_only_a_later_call_causes_a_start(host):
    worker = host.worker()
    worker.part.error = PluginError("broken")
    assert await worker.attempt() == 0.05

    worker.clock.advance(10)
    assert not await worker.tries_to_start()

    with pytest.raises(PluginError, match="broken"):
        worker.election.find_node()
    assert await worker.tries_to_start()


async def test_a_lasting_failure_is_over_once_another_worker_has_started(host):
    fill(host)
    worker = host.worker()
    worker.part.error = PluginError("broken")
    await worker.attempt()

    primary = await host.greet(worker)
    await primary.stop()

    assert await worker.tries_to_start()


async def test_each_cause_of_a_failed_start_is_logged_once(host, caplog):
    worker = host.worker()

    for error in [OUTAGE, OUTAGE, CommitLogError(), NotRunningError("stopped")]:
        worker.part.error = error
        await worker.attempt()

    causes = [message.partition("cannot host the node: ")[2] for message in caplog.messages]
    assert causes == ["no answer", "CommitLogError()", "stopped"]


@pytest.mark.parametrize(
    ("error", "auto_restore", "level"),
    [
        (REFUSAL, True, logging.WARNING),
        (REFUSAL, False, logging.ERROR),
        (OUTAGE, True, logging.ERROR),
    ],
)
async def test_only_a_replaced_instance_expects_its_start_to_fail(
    host, caplog, error, auto_restore, level
):
    worker = host.worker(config=with_backup(host, auto_restore))
    worker.part.error = error

    await worker.attempt()

    assert [record.levelno for record in caplog.records] == [level]

"""What a serving node does when its machine fails: wait for room, rebuild the state, or stop."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
from contextlib import AsyncExitStack, suppress

import pytest
from support.counter import OnDisk
from support.polling import until_async
from support.virtual_time import VirtualStore

from dengine_sm import (
    CorruptionError,
    DEngineError,
    Node,
    NodeConfig,
    NotRunningError,
    ProposalOutcomeUnknown,
    StorageError,
    Survives,
)
from dengine_sm._base.system.clock import SystemClock
from dengine_sm.config import NodeSection
from dengine_sm.errors import CommitLogError, ContractViolationError
from dengine_sm.log._retry import UnreadableError
from dengine_sm.log.shared import SharedLog
from dengine_sm.node import _applier
from dengine_sm.node._state.failed_command import failed_command
from dengine_sm.plugins._loader.source import MachineSource

pytestmark = pytest.mark.usefixtures("virtual_time")


class Script:
    """The faults of all machines of a test."""

    def __init__(self):
        self.chunk_errors = []
        """One is raised for each chunk that has the command `risky`."""
        self.start_errors = []
        self.starts = 0
        self.has_room = True
        self.change_results = lambda machine, results: results


@pytest.fixture
def script(monkeypatch):
    script = Script()
    monkeypatch.setattr(_applier, "has_room", lambda _: script.has_room)
    return script


@pytest.fixture
async def start(tmp_path, script):
    class Counter(OnDisk):
        def start(self):
            script.starts += 1
            if script.start_errors:
                raise script.start_errors.pop(0)
            super().start()

        async def apply_chunk(self, chunk):
            is_risky = any(entry.data == b"risky" for entry in chunk)
            if is_risky and script.chunk_errors:
                raise script.chunk_errors.pop(0)

            results = await super().apply_chunk(chunk)
            return script.change_results(self, results) if is_risky else results

    class OnServer(Counter):
        def destroy_state(self):
            pass

    async def start(*, is_on_server=False):
        machine = OnServer if is_on_server else Counter
        source = MachineSource("counter", machine, Survives.KILL, destroys=is_on_server)
        log = SharedLog(tmp_path / "log", VirtualStore(tmp_path))
        node = Node(source, log, NodeConfig(NodeSection(data_dir=tmp_path)), SystemClock())
        await node.start()
        stack.push_async_callback(node.stop)
        script.starts = 0
        return node

    async with AsyncExitStack() as stack:
        yield start


def full_disk():
    return StorageError(f"cannot write: {os.strerror(errno.ENOSPC)}")


async def propose_risky(node):
    """Commit a sound command, and then the one at which the machine fails."""
    await node.propose(b"sound")
    with pytest.raises(ProposalOutcomeUnknown):
        await node.propose(b"risky")


async def next_count(node):
    """Wait until the node takes commands, and return the count after one more."""
    await until_async(lambda: node._core.proposer.is_accepting, timeout_s=10, interval_s=0.2)
    result = await node.propose(b"next")
    return int(result.value)


async def failure_of(node):
    return await until_async(lambda: node._core.failure, timeout_s=10, interval_s=0.2)


def fail_downloads(node, *errors):
    """Make the next searches for a snapshot fail; return the errors that are still to come."""
    log = node._core.log
    fetch_snapshot = log.fetch_snapshot
    left = [*errors]

    async def fail_or_fetch(*arguments):
        if left:
            raise left.pop(0)
        return await fetch_snapshot(*arguments)

    log.fetch_snapshot = fail_or_fetch
    return left


# A full disk


async def test_commands_are_refused_until_the_disk_has_room(start, script, caplog):
    caplog.set_level(logging.INFO, "dengine_sm.node")
    node = await start()
    caplog.clear()
    script.has_room = False
    script.chunk_errors = [full_disk()]
    await propose_risky(node)

    await asyncio.sleep(3)
    with pytest.raises(CommitLogError, match="nothing was committed"):
        await node.propose(b"refused")
    assert script.starts == 0

    script.has_room = True
    assert await next_count(node) == 3
    assert script.starts == 1
    assert node._core.progress.reopened_before == node.last_applied.index - 1
    assert "commands are refused" in caplog.text
    assert "commands are accepted again" in caplog.text
    assert "rebuilding" not in caplog.text


async def test_a_stop_ends_the_wait_for_room_and_accepts_no_more_commands(start, script, caplog):
    caplog.set_level(logging.INFO, "dengine_sm.node")
    node = await start()
    script.has_room = False
    script.chunk_errors = [full_disk()]
    await propose_risky(node)

    await node.stop()

    assert "commands are accepted again" not in caplog.text
    assert await next_count(await start()) == 3


async def test_a_node_stops_if_the_same_entry_fails_although_the_disk_has_room(start, script):
    node = await start()
    errors = [full_disk(), full_disk()]
    script.chunk_errors = [*errors]
    await propose_risky(node)

    assert await failure_of(node) is errors[1]
    assert failed_command(errors[1]) is None


async def test_a_state_that_is_damaged_after_a_full_disk_is_rebuilt(start, script):
    node = await start()
    script.chunk_errors = [full_disk()]
    script.start_errors = [CorruptionError("torn")]
    await propose_risky(node)

    assert await next_count(node) == 3
    assert script.starts == 2


async def test_a_start_does_not_wait_for_room(start, script):
    node = await start()
    script.chunk_errors = [ValueError("not yet")]
    await propose_risky(node)
    await node.stop()
    script.chunk_errors = [full_disk()]

    with pytest.raises(StorageError, match="cannot write"):
        await start()


async def test_another_error_of_the_storage_stops_the_node_and_names_the_command(start, script):
    node = await start()
    error = StorageError("cannot write: Input/output error")
    script.chunk_errors = [error]
    await propose_risky(node)

    assert await failure_of(node) is error
    assert failed_command(error).may_be_storage
    assert script.starts == 0


# Damage


@pytest.mark.parametrize(("is_on_server", "rebuilds"), [(False, 1), (True, 3)])
async def test_a_state_is_rebuilt_a_limited_number_of_times_at_each_entry(
    start, script, is_on_server, rebuilds
):
    node = await start(is_on_server=is_on_server)
    await node.propose(b"sound")
    await node.take_snapshot()
    script.chunk_errors = [CorruptionError("damaged") for _ in range(rebuilds)]
    with pytest.raises(ProposalOutcomeUnknown):
        await node.propose(b"risky")
    assert await next_count(node) == 3

    await node.take_snapshot()
    script.chunk_errors = [CorruptionError(f"damage {number}") for number in range(rebuilds + 1)]
    with pytest.raises(ProposalOutcomeUnknown):
        await node.propose(b"risky")

    failure = await failure_of(node)
    assert f"damage {rebuilds}" in str(failure)
    assert failed_command(failure) is not None


async def test_a_shortage_of_descriptors_is_not_taken_for_damage(start, script):
    node = await start()
    error = CorruptionError("cannot read")
    error.__cause__ = OSError(errno.EMFILE, os.strerror(errno.EMFILE))
    script.chunk_errors = [error]
    await propose_risky(node)

    assert type(await failure_of(node)) is StorageError
    assert script.starts == 0


async def test_a_rebuild_waits_for_the_log_to_come_back(start, script):
    node = await start()
    errors = fail_downloads(node, CommitLogError("unplugged"), CommitLogError("unplugged"))
    script.chunk_errors = [CorruptionError("damaged")]
    await propose_risky(node)

    await asyncio.sleep(_applier._RETRY_S / 2)
    assert len(errors) == 1
    assert await next_count(node) == 3


@pytest.mark.parametrize("kind", [UnreadableError, NotRunningError, CorruptionError])
async def test_a_rebuild_does_not_wait_for_a_log_that_is_of_no_use(start, script, kind):
    node = await start()
    error = kind("of no use")
    fail_downloads(node, error)
    script.chunk_errors = [CorruptionError("damaged")]
    await propose_risky(node)

    assert await failure_of(node) is error


async def test_a_rebuild_on_a_server_begins_again_if_the_new_state_is_damaged_too(start, script):
    node = await start(is_on_server=True)
    fail_downloads(node, CorruptionError("gone back"))
    script.chunk_errors = [CorruptionError("damaged")]
    await propose_risky(node)

    assert await next_count(node) == 3


@pytest.mark.parametrize(
    ("kind", "has_failed"),
    [(CommitLogError, False), (NotRunningError, False), (UnreadableError, True)],
)
async def test_a_stop_abandons_a_rebuild_that_waits_for_the_log(start, script, kind, has_failed):
    node = await start()
    fail_downloads(node, CommitLogError("unplugged"), kind("second attempt"))
    script.chunk_errors = [CorruptionError("damaged")]
    await propose_risky(node)
    await asyncio.sleep(_applier._RETRY_S / 2)

    await node.stop()

    assert (node._core.failure is not None) == has_failed


async def test_a_report_of_damage_rebuilds_the_state_once(start, script):
    node = await start()
    await node.propose(b"sound")
    progress = node._core.progress
    damaged = node._core.manager.machine

    await asyncio.gather(*(progress.repair(CorruptionError("damaged"), damaged) for _ in range(2)))
    assert node._core.manager.machine is not damaged
    await progress.repair(CorruptionError("reported late"), damaged)

    assert await next_count(node) == 2
    assert script.starts == 1


async def test_no_command_is_applied_to_a_state_that_a_second_machine_has_overwritten(start):
    node = await start()
    await node.propose(b"sound")
    manager = node._core.manager
    manager.overwritten = manager.machine

    with pytest.raises(ProposalOutcomeUnknown):
        await node.propose(b"after the damage")

    assert await next_count(node) == 3


async def test_all_waits_end_if_a_repair_fails(start):
    node = await start()
    fail_downloads(node, UnreadableError("of no use"))
    progress = node._core.progress
    waiting = asyncio.ensure_future(progress.wait_applied(1000))

    with suppress(NotRunningError):
        await progress.repair(CorruptionError("damaged"), node._core.manager.machine)

    with pytest.raises(NotRunningError, match="of no use"):
        await waiting


# Answers that break the contract


def forget_chunk(machine, results):
    term, index, count, last = machine.state
    machine.store([term, index - 1, count - 1, last])
    return results


@pytest.mark.parametrize(
    ("change_results", "finding"),
    [
        (lambda _, results: None, "APPLY-1: expected apply_chunk to return a list"),
        (lambda _, results: [], "APPLY-1: expected 1 results, observed 0"),
        (lambda _, results: results * 2, "APPLY-1: expected 1 results, observed 2"),
        (forget_chunk, "APPLY-2: expected last_applied"),
    ],
    ids=["no list", "too few", "too many", "last_applied"],
)
async def test_no_caller_gets_a_result_from_a_chunk_with_a_wrong_answer(
    start, script, change_results, finding
):
    node = await start()
    script.change_results = change_results
    await propose_risky(node)

    failure = await failure_of(node)
    assert type(failure) is ContractViolationError
    assert finding in str(failure)


async def test_a_server_that_loses_a_chunk_gets_a_rebuild(start, script):
    def forget_once(machine, results):
        script.change_results = lambda _, results: results
        return forget_chunk(machine, results)

    node = await start(is_on_server=True)
    script.change_results = forget_once
    await propose_risky(node)

    assert await next_count(node) == 3


async def test_a_machine_on_a_server_that_always_loses_a_chunk_breaks_the_contract(start, script):
    node = await start(is_on_server=True)
    script.change_results = forget_chunk
    await propose_risky(node)

    assert "unless its database has gone back again" in str(await failure_of(node))


async def test_no_command_is_applied_to_a_server_that_has_gone_back(start):
    node = await start(is_on_server=True)
    await node.propose(b"sound")
    forget_chunk(node._core.manager.machine, None)

    with suppress(DEngineError):
        await node.propose(b"after the loss")

    assert await next_count(node) == 3


async def test_a_server_that_goes_back_during_a_chunk_of_a_rebuild_gets_another(start, script):
    def lose_everything(machine, results):
        if script.starts < 2:
            machine.store([0, 0, 0, ""])
        return results

    node = await start(is_on_server=True)
    await node.propose(b"sound")
    await node.take_snapshot()
    script.change_results = lose_everything
    with pytest.raises(ProposalOutcomeUnknown):
        await node.propose(b"risky")

    assert await next_count(node) == 3
    assert script.starts == 2

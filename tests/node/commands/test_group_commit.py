"""How the proposer forms batches, and what their callers learn when the log fails or stops."""

from __future__ import annotations

import asyncio
import logging
import time
from contextlib import asynccontextmanager

import pytest

from dengine_sm import ApplyResult, NotRunningError, Outcome, ProposalOutcomeUnknown
from dengine_sm._base.concurrency.loop_guard import WrongLoopError, cancel_all
from dengine_sm.errors import CommitLogError
from dengine_sm.log._envelopes import Envelope
from dengine_sm.log._version_entries import VersionEntry
from dengine_sm.log.contract import MAX_BATCH_COMMANDS
from dengine_sm.node._commands.proposer import _LARGE_BYTES, Proposer

STOPPED = NotRunningError("stopped")


class ScriptedLog:
    """Keeps the batches that it gets; the test decides when they are applied."""

    def __init__(self, max_append_bytes):
        self.max_append_bytes = max_append_bytes
        self.batches = []
        self.refused = set()
        """A batch with one of these commands fails."""

    async def append(self, batch):
        self.batches.append(batch)
        if self.refused.intersection(batch.commands):
            batch.fail(CommitLogError("refused by the log"))

    @property
    def commands(self):
        return [batch.commands for batch in self.batches]


async def settle():
    """Let the tasks of this event loop run until they all wait."""
    for _ in range(10):
        await asyncio.sleep(0)


@asynccontextmanager
async def running(max_append_bytes=1 << 20, upgrade=None, is_replaced=lambda: False):
    log = ScriptedLog(max_append_bytes)
    proposer = Proposer(log, is_replaced)
    proposer.accept()
    proposer.resume()
    tasks = [asyncio.create_task(proposer.run(queue, upgrade)) for queue in proposer.queues]
    await settle()
    try:
        yield proposer, log
        assert not any(task.done() for task in tasks)
    finally:
        await cancel_all(tasks)


async def apply_all(proposer, log):
    """Answer each appended command with its own bytes."""
    await settle()
    for batch in log.batches:
        if batch.error is None:
            results = [ApplyResult(1, Outcome.APPLIED, command) for command in batch.commands]
            proposer.resolve(batch, results)


def error_of(future):
    return type(future.exception())


def numbered(count):
    return [b"%d" % number for number in range(count)]


async def test_a_batch_ends_at_the_most_commands_that_a_log_takes():
    commands = numbered(MAX_BATCH_COMMANDS + 1)
    began_s = time.perf_counter()
    async with running() as (proposer, log):
        futures = [proposer.submit(command) for command in commands]
        await apply_all(proposer, log)

    assert log.commands == [commands[:-1], commands[-1:]]
    assert [future.result().value for future in futures] == commands
    assert sum(proposer.durations.counts) == len(commands)
    assert proposer.durations.sum_s <= len(commands) * (time.perf_counter() - began_s)


async def test_a_batch_ends_at_the_most_bytes_that_a_log_takes():
    async with running(max_append_bytes=4) as (proposer, log):
        for command in [b"a", b"bbb", b"c", b"dddd", b"too long", b"e"]:
            proposer.submit(command)
        await settle()

    assert log.commands == [[b"a", b"bbb"], [b"c"], [b"dddd"], [b"too long"], [b"e"]]


async def test_a_command_never_joins_a_batch_that_the_log_already_has():
    async with running() as (proposer, log):
        proposer.submit(b"a")
        await settle()
        proposer.submit(b"b")
        await settle()

    assert log.commands == [[b"a"], [b"b"]]


@pytest.mark.parametrize("is_many", [False, True])
@pytest.mark.parametrize(
    ("size", "counts"), [(_LARGE_BYTES, [3]), (_LARGE_BYTES + 1, [2, 1])], ids=["small", "large"]
)
async def test_only_a_large_command_is_overtaken(is_many, size, counts):
    async with running() as (proposer, log):
        proposer.submit(b"before")
        if is_many:
            proposer.submit_many([bytes(size)])
        else:
            proposer.submit(bytes(size))
        proposer.submit(b"after")
        await settle()

    assert [len(commands) for commands in log.commands] == counts


@pytest.mark.parametrize(
    ("many", "expected"),
    [
        ([b"a", b"b"], [b"< a b >"]),
        ([b"a", b"bb"], [b"< a bb", b">"]),
        ([b"aa", b"bb"], [b"<", b"aa bb", b">"]),
        ([b"aa", b"bb", b"c"], [b"<", b"aa bb", b"c", b">"]),
        ([b"aa", b"bbb", b"c", b"d"], [b"<", b"aa", b"bbb c", b"d", b">"]),
        ([b"toolong", b"a"], [b"<", b"toolong", b"a", b">"]),
    ],
)
async def test_many_commands_share_a_batch_only_if_all_of_them_fit(many, expected):
    async with running(max_append_bytes=4) as (proposer, log):
        proposer.submit(b"<")
        parts = proposer.submit_many(many)
        proposer.submit(b">")
        await apply_all(proposer, log)

    assert [b" ".join(commands) for commands in log.commands] == expected
    assert [result.value for _, future in parts for result in future.result()] == many
    assert all(count == len(future.result()) for count, future in parts)


@pytest.mark.parametrize(
    ("surplus", "counts"),
    [
        (-2, [MAX_BATCH_COMMANDS]),
        (-1, [MAX_BATCH_COMMANDS, 1]),
        (0, [1, MAX_BATCH_COMMANDS, 1]),
        (1, [1, MAX_BATCH_COMMANDS, 1, 1]),
    ],
)
async def test_many_commands_keep_to_the_most_commands_in_a_batch(surplus, counts):
    async with running() as (proposer, log):
        proposer.submit(b"<")
        proposer.submit_many(numbered(MAX_BATCH_COMMANDS + surplus))
        proposer.submit(b">")
        await settle()

    assert [len(commands) for commands in log.commands] == counts


@pytest.mark.parametrize("count", [1, 3])
async def test_many_commands_get_their_results_in_order(count):
    async with running(max_append_bytes=1) as (proposer, log):
        call = asyncio.create_task(proposer.propose_many(numbered(count)))
        await apply_all(proposer, log)

        assert [result.value for result in await call] == numbered(count)


@pytest.mark.parametrize(
    ("refused", "error", "appended"),
    [(b"0", CommitLogError, 1), (b"1", ProposalOutcomeUnknown, 2)],
)
async def test_none_of_many_commands_overtakes_a_failed_one(refused, error, appended):
    async with running(max_append_bytes=1) as (proposer, log):
        log.refused = {refused}
        call = asyncio.create_task(proposer.propose_many(numbered(4)))
        await apply_all(proposer, log)

        with pytest.raises(error, match="refused by the log"):
            await call

    assert len(log.batches) == appended
    assert proposer.failed == 4 - numbered(4).index(refused)
    assert proposer.pending == 0


@pytest.mark.parametrize("is_many", [False, True])
async def test_the_log_learns_which_commands_are_envelopes(is_many):
    async with running() as (proposer, log):
        proposer.submit(VersionEntry(b"version"))
        if is_many:
            proposer.submit_many([Envelope.of(1, 1)])
        else:
            proposer.submit(Envelope.of(1, 1))
        proposer.submit_many([b"plain"])
        await settle()

    assert [[*batch.envelopes] for batch in log.batches] == [[1]]


async def test_commands_are_appended_in_their_stored_form():
    def upgrade(commands):
        return [command.upper() for command in commands]

    async with running(upgrade=upgrade) as (proposer, log):
        proposer.submit(b"old")
        await settle()

    assert log.commands == [[b"OLD"]]


async def test_nothing_is_appended_if_a_command_is_not_bytes():
    async with running() as (proposer, log):
        with pytest.raises(TypeError, match="observed 'text'"):
            proposer.submit("text")
        with pytest.raises(TypeError, match="observed 'text'"):
            await proposer.propose_many([b"a", "text"])
        await settle()

    assert log.commands == []


async def test_another_thread_cannot_propose():
    async with running() as (proposer, _):
        with pytest.raises(WrongLoopError):
            await asyncio.to_thread(proposer.submit, b"a")
        with pytest.raises(WrongLoopError):
            await asyncio.to_thread(proposer.submit_many, [b"a"])

        assert proposer.pending == 0

        proposer.refuse(STOPPED)
        with pytest.raises(NotRunningError):
            await asyncio.to_thread(proposer.submit, b"a")
        with pytest.raises(NotRunningError):
            await asyncio.to_thread(proposer.submit_many, [b"a"])


async def test_a_pause_holds_queued_commands_back_and_leaves_appended_ones_in_doubt():
    async with running() as (proposer, log):
        appended = proposer.submit(b"appended")
        await settle()
        queued = proposer.submit(b"queued")

        proposer.pause("the state was replaced")
        await settle()
        assert error_of(appended) is ProposalOutcomeUnknown
        assert log.commands == [[b"appended"]]
        assert (proposer.pending, proposer.failed) == (1, 1)

        proposer.resume()
        await apply_all(proposer, log)
        assert queued.result().value == b"queued"


async def test_a_failure_refuses_queued_commands_and_leaves_appended_ones_in_doubt():
    async with running() as (proposer, log):
        appended = proposer.submit(b"appended")
        await settle()
        queued = proposer.submit(b"queued")

        proposer.fail(STOPPED, "the node stopped")

        assert error_of(appended) is ProposalOutcomeUnknown
        assert queued.exception() is STOPPED
        with pytest.raises(NotRunningError):
            proposer.submit(b"late")
        await settle()
        assert log.commands == [[b"appended"]]
        assert proposer.pending == 0


async def test_a_stop_refuses_new_commands_and_waits_for_the_accepted_ones():
    async with running() as (proposer, log):
        accepted = proposer.submit(b"accepted")
        proposer.refuse(STOPPED)
        with pytest.raises(NotRunningError):
            proposer.submit(b"late")

        draining = asyncio.create_task(proposer.drain())
        await settle()
        assert not draining.done()

        await apply_all(proposer, log)
        await draining
        assert accepted.result().value == b"accepted"


@pytest.mark.parametrize(("is_replaced", "level"), [(False, logging.ERROR), (True, logging.INFO)])
async def test_a_log_that_refuses_is_reported_once_until_it_recovers(caplog, is_replaced, level):
    caplog.set_level(logging.INFO, "dengine_sm.node")
    async with running(is_replaced=lambda: is_replaced) as (proposer, log):
        log.refused = {b"bad"}
        for count in (1, 2):
            with pytest.raises(CommitLogError):
                await proposer.propose(b"bad")
            assert proposer.is_log_refusing
            assert (proposer.pending, proposer.failed) == (0, count)

        proposer.submit(b"good")
        await settle()
        assert not proposer.is_log_refusing

    levels = [record.levelno for record in caplog.records if record.name == "dengine_sm.node"]
    assert levels == [level, logging.INFO]


@pytest.mark.parametrize(("command", "is_log_refusing"), [(b"four", True), (b"five!", False)])
async def test_a_command_that_is_too_large_says_nothing_about_the_log(command, is_log_refusing):
    async with running(max_append_bytes=4) as (proposer, log):
        log.refused = {command}

        with pytest.raises(CommitLogError):
            await proposer.propose(command)

        assert proposer.is_log_refusing == is_log_refusing


async def test_a_batch_that_fails_after_its_append_is_counted_at_the_next_append():
    async with running() as (proposer, log):
        lost = proposer.submit(b"lost")
        await settle()
        log.batches[0].fail(ProposalOutcomeUnknown("no answer"))

        proposer.submit(b"next")
        await settle()

        assert error_of(lost) is ProposalOutcomeUnknown
        assert (proposer.pending, proposer.failed) == (1, 1)
        assert not proposer.is_log_refusing


async def test_only_an_idle_proposer_whose_log_refuses_probes_it_with_an_empty_entry():
    async with running() as (proposer, log):
        log.refused = {b"bad", b""}
        proposer.recheck_log()
        await settle()
        assert log.commands == []

        refused = proposer.submit(b"bad")
        await settle()
        assert error_of(refused) is CommitLogError
        proposer.recheck_log()
        proposer.recheck_log()
        await settle()
        assert log.commands == [[b"bad"], [b""]]

        proposer.recheck_log()
        proposer.refuse(STOPPED)
        await settle()
        assert log.commands == [[b"bad"], [b""]]


async def test_a_replaced_node_does_not_probe_its_log():
    async with running(is_replaced=lambda: True) as (proposer, log):
        log.refused = {b"bad"}
        with pytest.raises(CommitLogError):
            await proposer.propose(b"bad")

        proposer.recheck_log()
        await settle()

    assert log.commands == [[b"bad"]]

"""Sessions: a command is executed once, however often its answer is lost."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
from support.nodes import node_on

from dengine_sm._base.system.clock import ManualClock
from dengine_sm.contract import ApplyResult
from dengine_sm.errors import CommitLogError, ProposalOutcomeUnknown, SessionExpiredError
from dengine_sm.kv import CompareAndSwap, Put
from dengine_sm.node._session import Session, open_session


@pytest.mark.slow
async def test_lost_answers_and_refusals_double_nothing(tmp_path: Path) -> None:
    rng = random.Random(4)
    async with node_on(tmp_path) as node:

        async def propose(command: bytes) -> ApplyResult:
            fate = rng.randrange(4)
            if fate == 0:
                raise ProposalOutcomeUnknown("lost on the way")
            result = await node.propose(command)
            if fate == 1:
                raise ProposalOutcomeUnknown("the answer was lost")
            return result

        session = await open_session(propose)
        for number in range(50):
            # A second execution would find another value, and be rejected.
            expected = b"%d" % number if number else None
            change = CompareAndSwap(b"counter", expected, b"%d" % (number + 1))
            assert (await session.propose(change)).succeeded


async def test_a_session_that_is_gone_tells_whether_the_command_was_executed(
    tmp_path: Path,
) -> None:
    clock = ManualClock()
    async with node_on(tmp_path, clock=clock) as node:
        session = await node.open_session()
        assert (await session.propose(Put(b"a", b"1"))).succeeded
        clock.advance(3601)
        with pytest.raises(
            SessionExpiredError, match="expired; the command was not executed"
        ) as caught:
            await session.propose(Put(b"a", b"2"))
        assert caught.value.outcome_known
        with pytest.raises(
            SessionExpiredError, match="the command may have been executed"
        ) as caught:
            await session.settle()
        assert not caught.value.outcome_known
        assert await node.read(b"a") == b"1"


async def test_a_second_client_of_a_session_is_noticed(tmp_path: Path) -> None:
    async with node_on(tmp_path) as node:
        session = await node.open_session()
        other = Session(session.session_id, node.propose)
        for _ in range(2):
            await session.propose(Put(b"a", b"1"))
        with pytest.raises(SessionExpiredError, match="is used by another client"):
            await other.propose(Put(b"a", b"2"))
        assert await node.read(b"a") == b"1"


async def test_a_refusal_ends_the_waiting_only_if_nothing_is_in_doubt(tmp_path: Path) -> None:
    answers = [ProposalOutcomeUnknown("lost"), CommitLogError("full"), CommitLogError("full")]
    async with node_on(tmp_path) as node:
        session = await node.open_session()

        async def propose(command: bytes) -> ApplyResult:
            if answers:
                raise answers.pop(0)
            return await node.propose(command)

        unsure = Session(session.session_id, propose)
        assert (await unsure.propose(Put(b"a", b"1"))).succeeded
        answers.append(CommitLogError("full"))
        with pytest.raises(CommitLogError):
            await unsure.propose(Put(b"a", b"2"))
        assert await node.read(b"a") == b"1"


@pytest.mark.usefixtures("virtual_time")
async def test_the_outcome_stays_unknown_if_every_answer_is_lost() -> None:
    async def propose(command: bytes) -> ApplyResult:
        raise ProposalOutcomeUnknown("lost")

    with pytest.raises(ProposalOutcomeUnknown, match="the outcome was not known within 30 s"):
        await Session(1, propose).propose(Put(b"a", b"1"))

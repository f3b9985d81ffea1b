"""The calls that open many sessions of a custom state machine, and commit commands in them."""

from contextlib import asynccontextmanager

import pytest
from server.logins import WRITE, Tally, clients_of, with_users

from dengine_sm import ClientError, NodeBuilder, NodeConfig
from dengine_sm._connect.calls.grpc_calls import GrpcCalls
from dengine_sm.config import NodeSection
from dengine_sm.errors import CommitLogError, ProposalOutcomeUnknown
from dengine_sm.kv import Put, encode_command
from dengine_sm.kv._users import Users
from dengine_sm.log._envelopes import SESSION_UNKNOWN, Envelope
from dengine_sm.node._internal import core_of
from dengine_sm.node._state.session_table import RESULT_LOST, Refusal
from dengine_sm.server import _session_batches

PUT = encode_command(WRITE)


@asynccontextmanager
async def serving(data):
    """Yield a node, and the calls of root, ann and bob."""
    config = NodeConfig(node=NodeSection(data_dir=data))
    async with (
        NodeBuilder(config).state_machine(Tally).build() as node,
        clients_of(node) as clients,
    ):
        yield node, {name: GrpcCalls(client) for name, client in clients.items()}


@pytest.fixture(autouse=True)
def users(monkeypatch):
    """Only a class with all twenty methods can store users."""
    stored = with_users(Users()).to_command()
    monkeypatch.setattr("dengine_sm.node.Node.users", lambda _: stored)


async def new_envelopes(calls, count):
    sessions = await calls.open_sessions(b"", count)
    return [Envelope.of(int.from_bytes(session.value), 1, PUT) for session in sessions]


def values(results):
    return [result.value for result in results]


@pytest.mark.parametrize("owner", ["root", "ann"])
async def test_only_the_owner_gets_the_results_of_a_repeated_batch(tmp_path, owner):
    async with serving(tmp_path) as (_, calls):
        envelopes = await new_envelopes(calls[owner], 2)
        assert values(await calls[owner].send_envelopes(envelopes)) == [b"1", b"2"]

        own = await new_envelopes(calls["bob"], 1)
        results = await calls["bob"].send_envelopes([*envelopes, *own])

        assert values(results) == [SESSION_UNKNOWN, SESSION_UNKNOWN, b"3"]
        assert [isinstance(result, Refusal) for result in results] == [True, True, False]
        assert values(await calls[owner].send_envelopes(envelopes)) == [b"1", b"2"]


async def test_a_user_needs_the_right_to_each_command(tmp_path):
    async with serving(tmp_path) as (_, calls):
        first, second = await new_envelopes(calls["ann"], 2)
        forbidden = Envelope.of(second.unwrap()[0], 1, encode_command(Put(b"secret", b"")))

        with pytest.raises(ClientError, match="no role for write:secret"):
            await calls["ann"].send_envelopes([first, forbidden])


@pytest.mark.parametrize("user", ["root", "ann"])
async def test_a_malformed_request_commits_nothing(tmp_path, user):
    async with serving(tmp_path) as (node, calls):
        [good] = await new_envelopes(calls[user], 1)
        before = node.last_applied

        for bad in b"short", Envelope.of(0, 1, PUT), Envelope.of(7, 0, PUT):
            with pytest.raises(ClientError, match="envelope 2 lacks a session id or a sequence"):
                await calls[user].send_envelopes([good, bad])
        for count in 0, 1025:
            message = f"the request is for {count} sessions, expected 1 to 1024"
            with pytest.raises(ClientError, match=message):
                await calls[user].send_envelopes([good] * count)
            with pytest.raises(ClientError, match=message):
                await calls[user].open_sessions(b"", count)

        assert node.last_applied == before


@pytest.mark.parametrize("error", [CommitLogError, ProposalOutcomeUnknown])
async def test_no_command_runs_after_a_failed_append(tmp_path, monkeypatch, error):
    async def append(batch):
        if envelopes[1] in batch.commands:
            return batch.fail(error("the servers do not answer"))
        return await usual(batch)

    async with serving(tmp_path) as (node, calls):
        *envelopes, later = await new_envelopes(calls["root"], 4)
        core = core_of(node)
        usual = core.log.append
        monkeypatch.setattr(core.proposer, "_max_bytes", 1)
        monkeypatch.setattr(core.log, "append", append)

        if error is CommitLogError:
            assert values(await calls["root"].send_envelopes(envelopes)) == [b"1"]
        else:
            with pytest.raises(ClientError, match="may or may not have happened"):
                await calls["root"].send_envelopes(envelopes)

        assert values(await calls["root"].send_envelopes([later])) == [b"2"]


async def test_results_that_exceed_a_response_are_reported_as_lost(tmp_path, monkeypatch):
    async with serving(tmp_path) as (_, calls):
        envelopes = await new_envelopes(calls["root"], 3)
        monkeypatch.setattr(_session_batches, "_MOST_RESULTS_BYTES", 2)

        results = await calls["root"].send_envelopes(envelopes)

        assert values(results) == [b"1", b"2", RESULT_LOST]
        assert isinstance(results[2], Refusal)

"""What a connection to a custom state machine sends, and what it refuses to send."""

import asyncio

import pytest
from connect.custom_connections import configured
from connect.custom_connections import data as data
from connect.custom_connections import opened as opened
from connect.served_machines import Declared, DeclaredHundreds

from dengine_sm import (
    ClientError,
    ConfigError,
    NodeBuilder,
    Rejected,
    UpgradeRequiredError,
    connect_async,
)
from dengine_sm._connect import custom_connection
from dengine_sm._connect.custom.sender import CustomSender
from dengine_sm.errors import CommitLogError, UnsupportedError
from dengine_sm.log._envelopes import Envelope
from dengine_sm.node._internal import core_of


class SameCommands(DeclaredHundreds):
    same_commands_as = ("sum/1",)


class Strict(DeclaredHundreds):
    pass


@pytest.fixture
def service(opened, data):
    with opened(Declared, data).serve() as service:
        yield service


def test_a_command_has_at_least_one_byte_and_at_most_the_limit(service, monkeypatch):
    monkeypatch.setattr(custom_connection, "_MAX_BYTES", len(b"add 1"))

    for command, error in (b"", ValueError), (b"add 10", ValueError), ("add 1", TypeError):
        with pytest.raises(error, match="expected a command"):
            service.execute(command)

    assert service.execute(b"add 1") == b"1"


def test_a_rejection_without_a_reason_says_so(service):
    with pytest.raises(Rejected, match=r"^the state machine gave no reason$"):
        service.execute(b"reject")
    with pytest.raises(Rejected, match=r"^sold out$"):
        service.execute(b"reject sold out")


def test_a_query_and_a_watch_take_only_bytes(service):
    with pytest.raises(TypeError, match="expected a query as bytes"):
        service.query("total")
    with pytest.raises(TypeError, match="expected a query as bytes"):
        next(service.watch("total"))


async def test_an_async_query_or_watch_without_bytes_is_refused_before_the_connection_opens(data):
    connection = connect_async(Declared, data)

    with pytest.raises(TypeError, match="expected a query as bytes"):
        await connection.query("total")
    with pytest.raises(TypeError, match="expected a query as bytes"):
        await anext(connection.watch("total"))

    assert not connection._opener.stays_open()


def test_a_newer_client_sends_commands_only_if_the_service_understands_them(service, opened, data):
    with pytest.raises(ConfigError, match="the service runs 'sum/1'"):
        opened(DeclaredHundreds, data).execute(b"add 1")

    assert opened(SameCommands, data).execute(b"add 10") == b"10"


def test_a_strict_service_takes_no_command_of_an_older_client(opened, data):
    with opened(Strict, data).serve():
        with pytest.raises(UpgradeRequiredError, match="the service runs 'sum/2'"):
            opened(Declared, data).execute(b"add 1")

        assert opened(Strict, data).execute(b"add 1") == b"100"


@pytest.fixture
async def node(data):
    async with NodeBuilder(configured(data)).state_machine(Strict).build() as node:
        yield node


async def test_each_request_for_a_session_gets_the_error_of_a_stopped_node(node):
    await node.stop()

    errors = await CustomSender.commit_here(node, [Envelope.of(0, 0)] * 2)

    assert [*map(type, errors)] == [ClientError] * 2


async def test_no_envelope_is_logged_unless_the_log_can_carry_it(node, monkeypatch):
    def refuse():
        raise UnsupportedError("no sessions")

    core = core_of(node)
    monkeypatch.setattr(core, "require_sessions", refuse)

    errors = await CustomSender.commit_here(node, [Envelope.of(1, 1, b"add 1")] * 2)
    [result] = await CustomSender.commit_here(node, [b"add 1"])

    assert [str(error) for error in errors] == ["no sessions"] * 2
    assert result.value == b"100"


async def test_a_failed_append_fails_each_of_its_commands_and_no_earlier_one(node, monkeypatch):
    def submit_many(commands):
        failed = asyncio.get_running_loop().create_future()
        failed.set_exception(CommitLogError("the disk is full"))
        return [*usual(commands[:1]), (2, failed)]

    proposer = core_of(node).proposer
    usual = proposer.submit_many
    monkeypatch.setattr(proposer, "submit_many", submit_many)

    result, *errors = await CustomSender.commit_here(node, [b"add 1"] * 3)

    assert result.value == b"100"
    assert [str(error) for error in errors] == ["the disk is full"] * 2

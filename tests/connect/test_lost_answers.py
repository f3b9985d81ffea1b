"""A command whose answer is lost has the same outcome on every transport."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, closing

import pytest
from support.site import site

from dengine_sm import ClientError, connect, connect_async
from dengine_sm._base.codec import decode
from dengine_sm._connect.command_socket import CommandClient
from dengine_sm.api.node_pb2 import PurgeRequest, PurgeResponse
from dengine_sm.client import BlockingClient, Client
from dengine_sm.client._client import call_service
from dengine_sm.errors import ProposalOutcomeUnknown

PAY = """@command
    def pay(self) -> int:
        self.queue.append(User(""))
        return len(self.queue)"""
SITE = site(Site=PAY)


class Network:
    """Loses the next answer on one transport, and runs a function before the caller notices."""

    def __init__(self, monkeypatch):
        self.monkeypatch, self.lost = monkeypatch, 0

    def lose_on_socket(self, meanwhile):
        def send(*args):
            self.monkeypatch.undo()
            assert CommandClient.send(*args) is not None
            self.lost += 1
            meanwhile()
            raise ProposalOutcomeUnknown("the node has stopped")

        self.monkeypatch.setattr(CommandClient, "send", send)

    def lose_on_grpc(self, meanwhile):
        async def call(*args, **options):
            self.monkeypatch.undo()
            await Client._call(*args, **options)
            self.lost += 1
            await asyncio.to_thread(meanwhile)
            raise ClientError("the node has stopped", code="UNAVAILABLE", outcome_known=False)

        self.monkeypatch.setattr(Client, "_call", call)


@pytest.fixture
def host(tmp_path):
    with connect(SITE, tmp_path) as host:
        yield host


@pytest.fixture
def key():
    return ""


@pytest.fixture(params=["connect", "connect_async", "client"])
def pay_with_lost_answer(request, host, tmp_path, monkeypatch, key):
    """Return a function that runs one command as usual, and loses the answer to a second one."""
    network = Network(monkeypatch)

    async def pay_async(meanwhile):
        async with connect_async(SITE, tmp_path) as caller:
            await caller.execute(SITE.pay)
            network.lose_on_grpc(meanwhile)
            return await (caller.once(key) if key else caller).execute(SITE.pay)

    def pay(meanwhile):
        if request.param == "connect_async":
            return asyncio.run(pay_async(meanwhile))
        with ExitStack() as stack:
            if request.param == "connect":
                caller, lose = connect(SITE, tmp_path), network.lose_on_socket
            else:
                caller, lose = (
                    BlockingClient(f"unix:{tmp_path}/.connect/node"),
                    network.lose_on_grpc,
                )
            stack.enter_context(caller).execute(SITE.pay)
            lose(meanwhile)
            return (caller.once(key) if key else caller).execute(SITE.pay)

    yield pay
    assert network.lost == 1


def payments(host):
    return int(host.query(SITE.show, "len(self.queue)"))


def test_a_command_is_sent_again_and_commits_once(host, pay_with_lost_answer):
    result = pay_with_lost_answer(lambda: None)

    assert (result, payments(host)) == (2, 2)


@pytest.mark.parametrize("key", ["", "payment-1"])
def test_a_purged_answer_is_an_unknown_outcome(host, pay_with_lost_answer, tmp_path):
    async def purge():
        async with Client(f"unix:{tmp_path}/.connect/node") as client:
            await call_service(client, PurgeRequest(), PurgeResponse)

    with pytest.raises((ClientError, ProposalOutcomeUnknown), match="a purge has erased") as raised:
        pay_with_lost_answer(lambda: asyncio.run(purge()))

    assert isinstance(raised.value, ProposalOutcomeUnknown) or not raised.value.outcome_known
    assert payments(host) == 2


@pytest.mark.parametrize("is_host", [True, False])
def test_a_keyed_command_is_sent_again_and_commits_once(host, tmp_path, monkeypatch, is_host):
    network = Network(monkeypatch)
    with closing(host if is_host else connect(SITE, tmp_path)) as caller:
        caller.execute(SITE.pay)
        network.lose_on_socket(lambda: None)

        caller.once("payment-1").execute(SITE.pay)

        assert (network.lost, payments(host)) == (1, 2)


def test_the_host_does_not_repeat_its_own_command_without_a_session(host, monkeypatch):
    host.execute(SITE.pay)
    Network(monkeypatch).lose_on_socket(lambda: None)

    with pytest.raises(ClientError, match="may or may not have run") as raised:
        host.execute(SITE.pay)

    assert not raised.value.outcome_known
    assert payments(host) == 2


def test_an_interrupted_caller_keeps_its_session(host, tmp_path, monkeypatch):
    sessions = set()

    def interrupt(*args):
        monkeypatch.undo()
        CommandClient.send(*args)
        sessions.add(decode(args[1])[-2])
        raise KeyboardInterrupt

    with connect(SITE, tmp_path) as caller:
        caller.execute(SITE.pay)
        for _ in range(3):
            monkeypatch.setattr(CommandClient, "send", interrupt)
            with pytest.raises(KeyboardInterrupt):
                caller.execute(SITE.pay)

            assert caller.execute(SITE.pay) == payments(host)

    assert len(sessions) == 1

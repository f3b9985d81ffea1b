"""A command of a `Machine` whose answer is lost has one outcome on all transports, with any key."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack

import pytest
from support.site import site

from dengine_sm import ClientError, connect, connect_async
from dengine_sm._connect.calls.command_socket import CommandClient
from dengine_sm._rpc.api.node_pb2 import PurgeRequest, PurgeResponse
from dengine_sm.client import BlockingClient, Client
from dengine_sm.client._client import call_service
from dengine_sm.client._servers import Servers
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
            await Servers.call(*args, **options)
            self.lost += 1
            await asyncio.to_thread(meanwhile)
            raise ClientError("the node has stopped", code="UNAVAILABLE", outcome_known=False)

        self.monkeypatch.setattr(Servers, "call", call)


@pytest.fixture
def primary(tmp_path):
    with connect(SITE, tmp_path).serve() as primary:
        yield primary


@pytest.fixture(params=["connect", "connect_async", "client"])
def pay_with_lost_answer(request, primary, tmp_path, monkeypatch, key):
    """Return a function that runs one command as usual, and loses the answer to a second one."""
    network = Network(monkeypatch)

    async def pay_async(meanwhile):
        async with connect_async(SITE, tmp_path).serve() as caller:
            await caller.execute(SITE.pay)
            network.lose_on_socket(meanwhile)
            return await (caller.once(key) if key else caller).execute(SITE.pay)

    def pay(meanwhile):
        if request.param == "connect_async":
            return asyncio.run(pay_async(meanwhile))
        with ExitStack() as stack:
            if request.param == "connect":
                caller, lose = connect(SITE, tmp_path).serve(), network.lose_on_socket
            else:
                caller, lose = (
                    BlockingClient(f"unix:{tmp_path}/.connect/node"),
                    network.lose_on_grpc,
                )
            caller = stack.enter_context(caller)
            caller.execute(SITE.pay)
            lose(meanwhile)
            return (caller.once(key) if key else caller).execute(SITE.pay)

    yield pay
    assert network.lost == 1


def payments(primary):
    return int(primary.query(SITE.show, "len(self.queue)"))


@pytest.mark.parametrize("key", ["", "payment-1"])
def test_a_command_is_sent_again_and_commits_once(primary, pay_with_lost_answer):
    result = pay_with_lost_answer(lambda: None)

    assert (result, payments(primary)) == (2, 2)


@pytest.mark.parametrize("key", ["", "payment-1"])
def test_a_purged_answer_is_an_unknown_outcome(primary, pay_with_lost_answer, tmp_path):
    async def purge():
        async with Client(f"unix:{tmp_path}/.connect/node") as client:
            await call_service(client, PurgeRequest(), PurgeResponse)

    with pytest.raises((ClientError, ProposalOutcomeUnknown), match="a purge has erased") as raised:
        pay_with_lost_answer(lambda: asyncio.run(purge()))

    assert isinstance(raised.value, ProposalOutcomeUnknown) or not raised.value.outcome_known
    assert payments(primary) == 2

"""One attempt of a sender: the order of its commands, and the outcome that each of them gets."""

import asyncio
from contextlib import closing
from functools import partial
from types import SimpleNamespace

import pytest
from connect.calls.scripted_dispatcher import applied
from support.polling import until_async

from dengine_sm import ApplyResult, ClientError, DEngineError, Outcome
from dengine_sm._base.codec import decode
from dengine_sm._connect.application import sender as sender_module
from dengine_sm._connect.application.sender import MachineSender, Pending
from dengine_sm._connect.calls import grpc_calls
from dengine_sm._connect.calls.command_socket import CommandServer
from dengine_sm._rpc import _unix
from dengine_sm.client import Client
from dengine_sm.errors import ProposalOutcomeUnknown
from dengine_sm.node._session import NOT_OPENED


@pytest.fixture
def sender(tmp_path):
    sender = MachineSender(partial(Client, f"unix:{tmp_path}/unused"), 60, None)
    yield sender
    sender.disconnect()


def described(outcomes):
    return [
        outcome.value if isinstance(outcome, ApplyResult) else (outcome.code, outcome.outcome_known)
        for outcome in outcomes
    ]


# To servers


@pytest.fixture
def server(monkeypatch):
    """Stands for a server, which echoes each request unless `errors` has its commands."""

    async def send_all_keyed(client, commands):
        server.requests.append(request := b"".join(commands))
        if request in server.errors:
            raise server.errors[request]
        return [*map(applied, commands)]

    async def send_keyed(client, command):
        [result] = await send_all_keyed(client, [command])
        return result

    server = SimpleNamespace(requests=[], errors={})
    monkeypatch.setattr(grpc_calls, "send_all_keyed", send_all_keyed)
    monkeypatch.setattr(grpc_calls, "send_keyed", send_keyed)
    return server


async def test_an_error_of_one_command_does_not_fail_those_of_other_callers(sender, server):
    server.errors[b"b"] = ClientError("no room", code="UNAVAILABLE")

    outcomes = await sender.send(None, [b"a", b"b", b"c"])

    assert described(outcomes) == [b"a", ("UNAVAILABLE", True), b"c"]


async def test_a_series_goes_to_a_server_in_one_request(sender, server):
    outcomes = await sender.send(None, [b"a", b"b"], in_order=True)

    assert described(outcomes) == [b"a", b"b"]
    assert server.requests == [b"ab"]


@pytest.mark.parametrize("code", ["INVALID_ARGUMENT", "PERMISSION_DENIED", "RESOURCE_EXHAUSTED"])
async def test_a_refused_series_is_sent_in_halves_up_to_its_first_error(sender, server, code):
    server.errors[b"abcde"] = ClientError("refused", code=code)
    server.errors[b"cd"] = ClientError("no answer", code="UNKNOWN", outcome_known=False)

    outcomes = await sender.send(None, [b"a", b"b", b"c", b"d", b"e"], in_order=True)

    in_doubt, not_sent = ("UNKNOWN", False), ("UNAVAILABLE", True)
    assert described(outcomes) == [b"a", b"b", in_doubt, in_doubt, not_sent]
    assert server.requests == [b"abcde", b"ab", b"cd"]


async def test_a_server_without_the_method_gets_one_command_at_a_time(sender, server):
    server.errors[b"abcd"] = ClientError("no method", code="UNIMPLEMENTED")

    outcomes = await sender.send(None, [b"a", b"b", b"c", b"d"], in_order=True)

    assert described(outcomes) == [b"a", b"b", b"c", b"d"]
    assert server.requests == [b"abcd", b"a", b"b", b"c", b"d"]


@pytest.mark.parametrize(
    ("commands", "code", "is_known"),
    [
        ([b"a", b"b"], "RESOURCE_EXHAUSTED", False),
        ([b"a", b"b"], "UNAVAILABLE", True),
        ([b"a"], "INVALID_ARGUMENT", True),
        ([b"a"], "UNIMPLEMENTED", True),
    ],
)
async def test_no_other_failed_request_is_sent_again(sender, server, commands, code, is_known):
    request = b"".join(commands)
    server.errors[request] = ClientError("failed", code=code, outcome_known=is_known)

    outcomes = await sender.send(None, commands, in_order=True)

    assert described(outcomes) == [(code, is_known)] * len(commands)
    assert server.requests == [request]


# To the node in this process


class ScriptedNode:
    """Gives each command the next of its futures, or raises in place of that."""

    def __init__(self, *script):
        self.script = [*script]

    def submit(self, command):
        if isinstance(step := self.script.pop(0), BaseException):
            raise step
        return step


@pytest.fixture
async def futures(monkeypatch):
    monkeypatch.setattr(sender_module, "core_of", lambda node: SimpleNamespace(committer=None))
    return [asyncio.get_running_loop().create_future() for _ in range(3)]


async def test_outcomes_are_taken_in_the_order_of_their_commands(futures):
    pending = Pending()
    pending.submit(ScriptedNode(*futures), [b"a", b"b", b"c"])

    futures[2].set_result(applied(b"c"))
    asyncio.get_running_loop().call_soon(futures[0].set_result, applied(b"a"))
    assert described(await pending.next_outcomes()) == [b"a"]

    futures[1].set_exception(ProposalOutcomeUnknown("the log does not answer"))
    error, result = await pending.next_outcomes()
    assert not error.outcome_known
    assert result == applied(b"c")


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (TypeError("no such command"), ("INVALID_ARGUMENT", True)),
        (ClientError("shed", code="RESOURCE_EXHAUSTED"), ("RESOURCE_EXHAUSTED", True)),
        (BaseException("a panic"), ("INTERNAL", True)),
    ],
)
async def test_a_command_that_the_node_does_not_take_fails_alone(sender, futures, error, expected):
    futures[0].set_result(applied(b"a"))
    futures[1].set_result(applied(b"c"))
    node = ScriptedNode(futures[0], error, futures[1])

    outcomes = await sender.send(node, [b"a", b"b", b"c"])

    assert described(outcomes) == [b"a", expected, b"c"]


async def test_after_a_disconnect_a_batch_gets_no_outcome_of_an_earlier_one(sender, futures):
    node = ScriptedNode(*futures)
    futures[0].set_result(applied(b"a"))
    await sender.send(node, [b"a", b"b"])

    sender.disconnect()
    futures[1].set_result(applied(b"b"))
    futures[2].set_result(applied(b"c"))

    assert described(await sender.send(node, [b"c"])) == [b"c"]


async def test_opening_sessions_waits_for_all_and_takes_no_rejection_for_an_id(sender, futures):
    futures[0].set_result(applied(b"id 1"))
    opening = asyncio.create_task(sender.open_sessions(ScriptedNode(*futures), 3))
    await asyncio.sleep(0)

    futures[1].set_result(ApplyResult(1, Outcome.REJECTED, b"no id"))
    futures[2].set_result(applied(b"id 3"))
    first, error, third = await opening

    assert described([first, third]) == [b"id 1", b"id 3"]
    assert (type(error), str(error)) == (DEngineError, NOT_OPENED)


async def test_batches_that_are_handed_to_the_node_each_get_their_own_outcomes(sender, futures):
    node = ScriptedNode(*futures)
    first = await sender.hand_over(node, [b"a"])
    second = await sender.hand_over(node, [b"b"])
    assert len(node.script) == 1

    futures[0].set_result(applied(b"a"))
    futures[1].set_result(applied(b"b"))

    assert first.outcomes == second.outcomes == []
    assert described(await second.further()) == [b"b"]
    assert described(await first.further()) == [b"a"]


# To the primary worker


class SlowEcho(CommandServer):
    """Answers each request with only one further outcome, as a `Machine` with slow commands may."""

    def __init__(self, transports):
        super().__init__(None, transports)
        self.commands = []

    def _run(self, command):
        self.commands += decode(command.removeprefix(MachineSender.socket_prefix))
        self.write_outcomes([*map(applied, self.commands[:1])])
        del self.commands[:1]


@pytest.fixture
async def connections(sender, tmp_path):
    """The open connections of the primary worker to which `sender` hands its batches."""
    connections = set()
    sender.socket_path = str(tmp_path / "commands")
    listening = _unix.listen(sender.socket_path)
    loop = asyncio.get_running_loop()
    with closing(await loop.create_unix_server(lambda: SlowEcho(connections), sock=listening)):
        yield connections

        for transport in [*connections]:
            transport.abort()
        await asyncio.sleep(0)


async def test_a_socket_carries_no_other_batch_until_all_its_outcomes_are_taken(
    sender, connections
):
    first = await sender.hand_over(None, [b"a", b"b"])
    assert first.outcomes == []
    assert described(await first.further()) == [b"a"]

    second = await sender.hand_over(None, [b"c"])
    assert described(await second.further()) == [b"c"]
    assert described(await first.further()) == [b"b"]

    third = await sender.hand_over(None, [b"d"])
    assert described(await third.further()) == [b"d"]
    assert len(connections) == 2

    sender.disconnect()
    await until_async(lambda: not connections, interval_s=0.001)


async def test_a_socket_that_has_lost_its_batch_is_closed(sender, connections):
    handed = await sender.hand_over(None, [b"a"])
    [transport] = connections
    transport.get_protocol().commands.clear()

    assert await handed.further() == []
    await until_async(lambda: not connections, interval_s=0.001)


async def test_a_batch_is_not_handed_over_if_no_primary_worker_listens(sender, tmp_path):
    sender.socket_path = str(tmp_path / "commands")

    assert await sender.hand_over(None, [b"a"]) is None

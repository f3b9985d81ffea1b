"""A real dispatcher and queue, whose commands go to a script in place of a node."""

import asyncio
import threading

import pytest

from dengine_sm import ApplyResult, Outcome
from dengine_sm._connect.calls.call import Call
from dengine_sm._connect.calls.dispatcher import Dispatcher
from dengine_sm._connect.calls.router import Router
from dengine_sm._connect.calls.sender import Sender
from dengine_sm.client import Client

TIMEOUT_S = 400


class PlainCall(Call):
    def encoded(self):
        return self.command


def applied(value):
    return ApplyResult(1, Outcome.APPLIED, value)


class EchoSender(Sender):
    """Answers each command with its own bytes, unless `outcomes` has another outcome for it."""

    def __init__(self, client):
        super().__init__(lambda: client, client.servers.timeout_s, None)
        self.outcomes = {}
        self.received = []
        self.has_received = threading.Event()
        self.may_answer = threading.Event()
        self.may_answer.set()

    def route(self, calls):
        return "a node in this process"

    def may_send_directly(self, primary):
        return False

    async def commit_here(self, node, commands):
        self.received += commands
        self.has_received.set()
        await asyncio.to_thread(self.may_answer.wait)
        return [self.outcomes.get(command, applied(command)) for command in commands]

    async def open_sessions(self, node, count):
        raise NotImplementedError

    _send_all_over_grpc = None

    def _send_over_grpc(self, command):
        raise NotImplementedError


@pytest.fixture
def node(tmp_path):
    return EchoSender(Client(f"unix:{tmp_path}/unused", timeout_s=TIMEOUT_S))


@pytest.fixture
def dispatcher(node):
    dispatcher = Dispatcher(Router(node), None)
    dispatcher.run(asyncio.sleep(0))  # the router has started once this returns
    yield dispatcher

    node.may_answer.set()
    if dispatcher.is_alive():
        dispatcher.close()

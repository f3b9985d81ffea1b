"""Hosts of a custom machine on one log in virtual time, which tell their answers on request."""

from contextlib import AsyncExitStack, suppress

import pytest
from support.tills import Till
from support.virtual_time import VirtualStore
from support.wallets import accepted_index, node_of

from dengine_sm import NotRunningError, StateDivergenceError
from dengine_sm._base.codec import decode
from dengine_sm.log import _answer_exchange
from dengine_sm.log.shared import SharedLog
from dengine_sm.log.store import Place
from dengine_sm.node._internal import core_of
from dengine_sm.node._role import DEFAULT_ROLE
from dengine_sm.server._monitoring import Monitoring


class Store(VirtualStore):
    refusal, refused, until_back, tails = None, 0, None, 0

    async def read(self, after):
        records = await super().read(after)
        if self.until_back is None:
            return records
        await self.until_back()
        self.until_back = None
        return ()

    async def tail(self, after):
        self.tails += self.until_back is not None
        return await super().tail(after)

    async def append(self, key, kind, data, after):
        if self.refusal and b"answers/1" in data:
            self.refused += 1
            raise self.refusal
        if kind == "state":  # NATS stores it also after a place that was trimmed
            after = Place(len(self.servers.records))
        return await super().append(key, kind, data, after)


class Hosts(AsyncExitStack):
    """Their timers do not fire, so a test decides when each tells its answers."""

    def __init__(self, directory):
        super().__init__()
        self.directory = directory

    async def start(self, name, machine=Till, role=DEFAULT_ROLE, **settings):
        log = SharedLog(self.directory / name / "log", Store(self.directory / "log"))
        node = node_of(machine, self.directory / name, log, role, **settings)
        return await self.enter_async_context(node)

    def told(self, topic="answers/1"):
        servers = Store.logs[self.directory / "log"]
        kept = servers.records[servers.trimmed :]
        records = [decode(one.data) for one in kept if one.kind == "state"]
        return [(*one[:2],) for _, kind, told in records if kind == topic for one in told]


@pytest.fixture
async def hosts(tmp_path, monkeypatch):
    monkeypatch.setattr(_answer_exchange, "_TELL_S", 1e6)
    async with Hosts(tmp_path) as hosts:
        yield hosts


async def exchange(*nodes):
    """Let each node tell its answers in turn, and all of them read that."""
    for node in nodes:
        with suppress(NotRunningError):
            await node.wait_ready()
            await core_of(node).manager.exchange._tell()
    for node in nodes:
        with suppress(NotRunningError):  # it has lost a vote
            await node.wait_ready()


def alarms(caplog):
    return [one.getMessage() for one in caplog.records if "differently" in one.getMessage()]


def differing(*nodes):
    return [bool(one.status().divergence) for one in nodes]


async def metric_of(node):
    text = (await Monitoring(node)("GET", "/metrics", {}, b""))[2].decode()
    return float(text.partition("\ndengine_sm_diverged ")[2].split()[0])


async def stopped_by_a_tie(*nodes):
    """Wait until the nodes have stopped for a tie; return the index that their errors accept."""
    for node in nodes:
        with pytest.raises(StateDivergenceError, match="No answer has a majority") as raised:
            await node.wait_stopped()
    return accepted_index(raised.value)

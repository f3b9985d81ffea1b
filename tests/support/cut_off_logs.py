"""Two served nodes, of which one can be cut off from their shared log."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
from simulation.store import Servers, Store

from dengine_sm import NodeBuilder
from dengine_sm._base.system.clock import SystemClock
from dengine_sm.config import NodeConfig, NodeSection
from dengine_sm.log import _outage
from dengine_sm.log.shared import SharedLog
from dengine_sm.node import Node
from dengine_sm.server import NodeServer
from support.polling import until_async


class Cluster:
    """Two nodes; the first can be cut off."""

    def __init__(self):
        self.cables, self.nodes, self.servers = [], [], []

    @property
    def addresses(self):
        return [one.address for one in self.servers]

    async def cut(self, is_cut=True):
        self.cables[0].is_cut = is_cut
        await until_async(lambda: bool(self.nodes[0].outage) == is_cut)


@pytest.fixture
def cluster_of(tmp_path, monkeypatch):
    monkeypatch.setattr(_outage, "_OUTAGE_S", 0)

    @asynccontextmanager
    async def run(machine="memory"):
        cluster, servers = Cluster(), Servers()
        async with asyncio.timeout(25), AsyncExitStack() as stack:
            for name in "ab":
                config = NodeConfig(node=NodeSection(name, tmp_path / name))
                cluster.cables.append(cable := Store(servers))
                source = NodeBuilder(config).state_machine(machine).source()
                node = Node(
                    source, SharedLog(tmp_path / name / "log", cable), config, SystemClock()
                )
                cluster.nodes.append(await stack.enter_async_context(node))
                cluster.servers.append(await stack.enter_async_context(NodeServer(node)))
            stack.callback(setattr, cluster.cables[0], "is_cut", False)
            yield cluster

    return run

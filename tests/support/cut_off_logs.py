"""A shared log in memory, and two served nodes of which one can be cut off from it."""

from __future__ import annotations

import asyncio
import math
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from dengine_sm import NodeBuilder
from dengine_sm._base.clock import SystemClock
from dengine_sm.config import NodeConfig, NodeSection
from dengine_sm.log import _outage
from dengine_sm.log.shared import SharedLog
from dengine_sm.log.store import Identity, Record, StoreUnavailableError
from dengine_sm.node import Node
from dengine_sm.server import NodeServer
from support.polling import until_async


class Cable:
    """A `LogStore` in memory, without snapshots, that can be unplugged."""

    name, max_record_bytes, max_bytes = "the store", 1 << 20, math.inf
    is_cut = False

    def __init__(self, records, members):
        self._records, self._members = records, members

    def _check(self):
        if self.is_cut:
            raise StoreUnavailableError("unplugged", is_in_doubt=False)

    async def open(self, identity):
        return Identity("one", 1)

    async def close(self):
        pass

    async def append(self, key, kind, data, after):
        self._check()
        self._records.append(Record(len(self._records) + 1, 0, kind, data, 0))
        return len(self._records)

    async def read(self, after):
        await asyncio.sleep(0.005)
        self._check()
        return self._records[after.position :]

    async def tail(self, after):
        self._check()
        return len(self._records)

    async def read_manifest(self):
        return b"", 0

    async def announce(self, member):
        self._members[member.name] = member

    async def members(self):
        self._check()
        return [*self._members.values()]

    async def describe(self):
        return {}

    async def _unused(self, *arguments):
        raise NotImplementedError

    trim = write_blob = trim_blobs = swap_manifest = _unused

    def read_blob(self, reference):
        raise NotImplementedError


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
        cluster, records, members = Cluster(), [], {}
        async with asyncio.timeout(25), AsyncExitStack() as stack:
            for name in "ab":
                config = NodeConfig(node=NodeSection(name, tmp_path / name))
                cluster.cables.append(cable := Cable(records, members))
                source = NodeBuilder(config).state_machine(machine).source()
                node = Node(
                    source, SharedLog(tmp_path / name / "log", cable), config, SystemClock()
                )
                cluster.nodes.append(await stack.enter_async_context(node))
                cluster.servers.append(await stack.enter_async_context(NodeServer(node)))
            stack.callback(setattr, cluster.cables[0], "is_cut", False)
            yield cluster

    return run

"""Nodes that share a log, by default in one SQLite file."""

from __future__ import annotations

import shutil
from itertools import count

from conformance.plugins.stores import Unsynced

from dengine_sm import NodeBuilder
from dengine_sm.config import NodeConfig, NodeSection, StateMachineSection
from dengine_sm.kv import Put, encode_command
from dengine_sm.log.shared import SharedLog
from dengine_sm.node._internal import build_as
from dengine_sm.node._role import Purpose, Role
from support.applications import builder


class Cluster:
    """Starts each node with an empty directory and a new name, as a container would."""

    def __init__(self, directory, store=Unsynced):
        self.directory, self.nodes, self._numbers = directory, [], count()
        self._store = store

    async def start(self, machine, *, is_temporary=False, clock=None):
        data_dir = self.directory / f"node-{next(self._numbers)}"
        log = SharedLog(data_dir / "log", self._store(self.directory / "log.db"), timeout_s=10)
        building = builder(machine, data_dir).commit_log(log)
        node = build_as(
            Role(purpose=Purpose.TEMPORARY if is_temporary else Purpose.HOST),
            building.clock(clock) if clock else building,
        )
        await node.start()
        self.nodes.append(node)
        return node

    async def kill(self, node):
        """Stop a node without a last word to the log, and delete its disk."""
        node._core._fail(RuntimeError("killed"))
        await node.stop()
        shutil.rmtree(node.config.node.data_dir)

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        for node in self.nodes:
            await node.stop()


PUT = encode_command(Put(b"key", b"value"))
FOR_EVER_S = 3600


def node_of(directory, name, store=Unsynced, timeout_s=FOR_EVER_S):
    log = SharedLog(directory / name / "log", store(directory / "log.db"), timeout_s=timeout_s)
    config = NodeConfig(
        node=NodeSection(data_dir=directory / name), state_machine=StateMachineSection("file")
    )
    return NodeBuilder(config).commit_log(log).build()

"""Drives each kind of machine of `servers.py` on a node, and checks every answer."""

from __future__ import annotations

import json
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from dengine_sm import CorruptionError, Node, NodeBuilder, NodeConfig, ProposalOutcomeUnknown
from dengine_sm.application import Application
from dengine_sm.kv import Put, Range, encode_command, read_snapshot
from dengine_sm.node._internal import core_of
from support.servers import CustomRing, Ring, config_on, slots_after


class Driver:
    """Adds the numbers in order. A method fails if the node gives it an older state."""

    def __init__(self, backend: str, data_dir: Path) -> None:
        self.config = config_on(backend, data_dir)
        self.number = 0

    def builder(self) -> NodeBuilder:
        raise NotImplementedError

    async def send(self, node: Node, number: int) -> None:
        raise NotImplementedError

    async def check(self, node: Node) -> None:
        raise NotImplementedError

    async def slots_in(self, snapshot) -> dict[int, int]:
        raise NotImplementedError

    @cached_property
    def _builder(self) -> NodeBuilder:
        """One builder checks the plugin only once."""
        return self.builder()

    def new_node(self) -> Node:
        return self._builder.build()

    async def add(self, node: Node) -> None:
        """Add the next number; the command may be repeated without harm."""
        while True:
            with suppress(ProposalOutcomeUnknown):
                await self.send(node, self.number + 1)
                self.number += 1
                return

    async def snapshot(self, node: Node) -> None:
        """Take a snapshot, which either has the present state or is discarded."""
        try:
            await node.take_snapshot()
        except CorruptionError:
            return

        snapshot = core_of(node).snapshotter.newest.snapshot
        assert await self.slots_in(snapshot) == slots_after(self.number)


def _numbers(pairs) -> dict[int, int]:
    return {int(slot): int(number) for slot, number in pairs if number is not None}


class KeyValueDriver(Driver):
    def builder(self) -> NodeBuilder:
        return NodeBuilder(self.config)

    async def send(self, node: Node, number: int) -> None:
        await node.propose(encode_command(Put(b"%d" % (number % 3), b"%d" % number)))

    async def check(self, node: Node) -> None:
        expected, latest = slots_after(self.number), b"%d" % (self.number % 3)

        assert await node.read(latest) == b"%d" % self.number
        assert await node.read_many([latest]) == [b"%d" % self.number]
        first = await node.scan(limit=1)
        assert _numbers(first.entries) == dict([min(expected.items())])
        found = await node.range(Range(b"0", b"3"))
        assert _numbers((one.key, one.value) for one in found.entries) == expected

    async def slots_in(self, snapshot) -> dict[int, int]:
        return _numbers(row[:2] for row in read_snapshot(snapshot.directory))


class MachineDriver(Driver):
    def builder(self) -> NodeBuilder:
        return NodeBuilder(self.config).state_machine(Ring)

    async def send(self, node: Node, number: int) -> None:
        await node.execute(Ring.add, number)

    async def check(self, node: Node) -> None:
        assert await node.query(Ring.slot_of, self.number) == self.number % 3
        assert await node.query(Ring.all) == slots_after(self.number)

    async def slots_in(self, snapshot) -> dict[int, int]:
        machine = Application(Ring, snapshot.directory)
        machine.start()
        try:
            await machine.apply_snapshot_from_file(snapshot.metadata, snapshot.directory)
            return machine.run_query(Ring.all, (), {})
        finally:
            machine.stop()


class CustomDriver(Driver):
    machine = CustomRing

    def builder(self) -> NodeBuilder:
        return NodeBuilder(NodeConfig(self.config.node)).state_machine(self.machine)

    async def send(self, node: Node, number: int) -> None:
        await node.propose(b"%d" % number)

    async def check(self, node: Node) -> None:
        expected, keys = slots_after(self.number), [b"0", b"1", b"2"]

        assert await node.read(keys[self.number % 3]) == b"%d" % self.number
        assert _numbers(zip(keys, await node.read_many(keys), strict=True)) == expected
        answer = await node.query_bytes(b"%d" % self.number)
        assert _numbers(json.loads(answer).items()) == expected

    async def slots_in(self, snapshot) -> dict[int, int]:
        return _numbers(json.loads((snapshot.directory / "slots").read_text()).items())

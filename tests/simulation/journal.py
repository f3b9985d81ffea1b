"""A custom state machine that keeps each command with its entry's times, and its clients."""

import asyncio
import json
from collections import Counter
from contextlib import suppress
from itertools import count

from simulation import world
from simulation.faults import Workload
from simulation.promises import Promise
from simulation.world import dice

from dengine_sm import DEngineError, SimpleStateMachine, StateDivergenceError


class Lines(SimpleStateMachine, strict=True):
    snapshot_format = "lines/1"
    has_reproducible_snapshots = True
    lines = ()

    def apply(self, command):
        if command == b"compute":
            world.sleep(0.05)
        elif command == b"differ":
            self.lines = [*self.lines, *[None] * (world.current().process.host.name == "c")]
        else:
            entry = self.entry
            self.lines = [*self.lines, [int(command), entry.time_ms, entry.elapsed_ms]]
        return b"%d" % len(self.lines)

    def query(self, query):
        return json.dumps(self.lines).encode()

    def save(self, path):
        path.write_text(json.dumps(self.lines))

    def load(self, path):
        self.lines = json.loads(path.read_text())


class NextLines(Lines, strict=True):
    snapshot_format = "lines/2"
    readable_formats = same_commands_as = ("lines/1",)


async def _lines_on(host):
    return json.loads(await host.call(lambda node: node.query_bytes(b"")))


class Journal(Workload):
    releases = Lines, NextLines

    def __init__(self, cluster):
        super().__init__(cluster)
        cluster.snapshot_bytes = 3000
        self._numbers, self._positions, self._longest = count(1), {}, []

    async def step(self):
        async def propose(node):
            sender = await node.open_session(timeout_s=90) if number % 2 else node
            return await sender.propose(b"%d" % number)

        number = next(self._numbers)
        with suppress(DEngineError, ConnectionError):
            result = await dice().choice(self.cluster.hosts).call(propose)
            self._positions[number] = int(result.value)
        known = max(self._positions.values(), default=0)
        seen = await self.cluster.ask(_lines_on)
        Promise.FRESH_READ.check(len(seen) >= known, f"{len(seen)} of {known} lines")
        shorter, self._longest = sorted([seen, self._longest], key=len)
        Promise.SAME_STATE.check(shorter == self._longest[: len(shorter)], "different lines")

    async def write(self, host):
        await host.call(lambda node: node.propose(b"compute"))

    async def finish(self):
        await asyncio.sleep(10)  # the last late requests arrive
        lines, *others = [await _lines_on(host) for host in self.cluster.hosts]
        Promise.SAME_STATE.check(others == [lines] * len(others), "different lines")
        counts = Counter(number for number, *_ in lines)
        Promise.ONCE.check_equal(dict.fromkeys(counts, 1), counts)
        stored = {one[0]: at for at, one in enumerate(lines, 1) if one[0] in self._positions}
        Promise.DURABLE.check_equal(self._positions, stored)
        for host in self.cluster.hosts:
            alarm = host.service.node._core.shared.divergence
            Promise.SAME_STATE.check(not alarm, alarm)

    async def damage(self):
        services = [host.service for host in self.cluster.hosts]
        await services[0].call(lambda node: node.take_snapshot())  # so that none is due soon
        await asyncio.sleep(5)
        await services[0].call(lambda node: node.propose(b"differ"))
        await asyncio.sleep(15)
        for one in services:
            Promise.ANSWER_ALARM.check(one.node._core.shared.divergence and not one.failure)
        await services[0].call(lambda node: node.take_snapshot())
        await asyncio.sleep(5)
        failures = [one.failure and type(one.failure) for one in services]
        Promise.MINORITY_STOPS.check(failures == [None, None, StateDivergenceError], failures)

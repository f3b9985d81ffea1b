"""A real node on a shared log in virtual time, against which a test plays another node."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from datetime import timedelta
from itertools import count

from simulation import world
from support.applications import application_of
from support.shared_nodes import Cluster
from support.virtual_time import VirtualStore

from dengine_sm import Machine, command, query
from dengine_sm._base.codec import encode
from dengine_sm.application._runtime import effects, write_lease
from dengine_sm.errors import ProposalOutcomeUnknown
from dengine_sm.log.contract import Batch

DELAY = timedelta(seconds=1)
FULL_BATCH_S = 0.15
"""A command or timer that takes this long ends its batch."""

runs = []
"""The text of each `write` that has begun, whether it was committed or not, and each `spin`."""


class Journal(Machine):
    lines: list[str]

    @command
    def write(self, text: str, seconds: float = 0.0) -> int:
        runs.append(text)
        assert text != "crash"
        world.sleep(seconds)
        self.lines.append(text)
        return len(self.lines)

    @command
    def write_later(self, texts: list[str], seconds: float = 0.0) -> None:
        for text in texts:
            self.call_later(DELAY, Journal.write, text, seconds)

    @command
    def spin(self, seconds: float = 0.0) -> None:
        runs.append("spin")
        world.sleep(seconds)
        self.call_later(timedelta(), Journal.spin, seconds)

    @command
    def pad(self, size: int) -> None:
        self.lines.extend("x" * 1000 for _ in range(size // 1000))

    @query
    def read(self) -> list[str]:
        return self.lines


class ContestedLog:
    """Records what a node appends, and lets a rival or a fault come first.

    Attributes:
        kinds: the kind of each entry that the node has appended; see `kind_of`.
        before: for a kind of entry, the steps to await before its next appends, one for each. A
            step gets the batch, which is not appended if the step fails it.
    """

    def __init__(self, cluster, node):
        self.cluster = cluster
        self.node = node
        self.kinds = []
        self.before = {}

        self._ids = count()
        self._append = node._core.log.append
        node._core.log.append = self._append_after_step

    @property
    def progress(self):
        return application_of(self.node).state.progress

    async def _append_after_step(self, batch):
        kinds = [kind_of(entry) for entry in batch.commands if entry]
        self.kinds += kinds
        if kinds and (steps := self.before.get(kinds[0])):
            await steps.pop(0)(batch)
        if batch.error is None:
            await self._append(batch)

    async def _append_as_rival(self, entry):
        batch = Batch()
        results = batch.add_many([entry])
        await self._append(batch)
        [result] = await results
        assert result.succeeded

    async def rival_queues(self, _batch=None):
        await self._append_as_rival(effects.wait_entry("rival"))

    async def rival_commits(self, _batch=None):
        """Commit an empty effect, after ending the node's turn if it has one."""
        if self.progress.turns[:1] not in ((), ("rival",)):
            await self._append_as_rival(effects.end_entry(self.progress.turn))

        effect = effects.Effect(self.progress.base, b"%d" % next(self._ids), {}, encode((0, 0, [])))
        [entry] = effect.entries("rival")
        await self._append_as_rival(entry)

    async def rival_commits_after_a_stall(self, _batch):
        await asyncio.sleep(write_lease.SILENT_S)
        await self.rival_commits()

    async def schedule_due(self, texts, seconds=0.0):
        """Make timers due, which the node notices at its next command."""
        await self.node.execute(Journal.write_later, texts, seconds)
        await self.pass_delay()

    async def pass_delay(self):
        """Let the delay of the timers pass, without the node waking up for them."""
        await self.node._core.end_jobs(0)
        await asyncio.sleep(2 * DELAY.total_seconds())
        self.kinds.clear()

    def write(self, text, seconds=0.0):
        return asyncio.ensure_future(self.node.execute(Journal.write, text, seconds))

    async def lines(self):
        return await self.node.query(Journal.read)


async def lose_answer(batch):
    batch.fail(ProposalOutcomeUnknown("the log is silent"))


def kind_of(entry):
    match effects.read_entry(entry):
        case [effects._WAIT, _]:
            return "wait"
        case [effects._END, _]:
            return "end"
        case [effects._EFFECT, _, _, id, _, False, _]:
            return "reservation" if id.startswith(effects._RESERVATION) else "part"
        case _:
            return "effect"


@asynccontextmanager
async def contested(directory, machine=Journal):
    runs.clear()
    async with Cluster(directory, VirtualStore) as cluster:
        node = await cluster.start(machine)
        yield ContestedLog(cluster, node)

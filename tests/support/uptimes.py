"""Custom machines that answer each command with its `elapsed_ms`, and have no `times`."""

from pathlib import Path

from dengine_sm import (
    ApplyResult,
    ManualClock,
    NodeBuilder,
    NodeConfig,
    Outcome,
    SimpleStateMachine,
)
from dengine_sm.config import LogSection, NodeSection
from support.counter import OnDisk

HOUR_MS = 3_600_000


class FourMethods(SimpleStateMachine):
    def apply(self, command):
        return b"%d" % self.entry.elapsed_ms

    def query(self, query):
        return b""

    def save(self, path):
        path.write_text("nothing")

    def load(self, path):
        path.read_text()


class TwentyMethods(OnDisk):
    async def apply_chunk(self, chunk):
        await super().apply_chunk(chunk)
        return [ApplyResult(one.index, Outcome.APPLIED, b"%d" % one.elapsed_ms) for one in chunk]


def node_of(machine, data_dir, clock=None, url="", **sections):
    config = NodeConfig(NodeSection(data_dir=Path(data_dir)), log=LogSection(url=url), **sections)
    return NodeBuilder(config).state_machine(machine).clock(clock or ManualClock()).build()


async def elapsed_on(node):
    return int((await node.propose(b"now")).value)


async def first_elapsed(machine, data_dir, **options):
    """Return the time of the first command after a start, by a clock that stands still."""
    async with node_of(machine, data_dir, **options) as node:
        return await elapsed_on(node)


async def run_for_an_hour(machine, data_dir, *, takes_snapshot=True, **options):
    """Return the log index of the only command, which is an hour after the start."""
    clock = ManualClock()
    async with node_of(machine, data_dir, clock, **options) as node:
        clock.advance(3600)
        await elapsed_on(node)
        if takes_snapshot:
            await node.take_snapshot()
        return node.last_applied.index

"""The counterpart of d-engine's guide: a state machine, two direct tests, and a node.

`pytest total.py` runs the tests. `python total.py` runs a node.
"""
# ruff: noqa: D101, D102 - the manual prints this class, and the protocol documents its methods

import asyncio
from pathlib import Path
from tempfile import TemporaryDirectory

from dengine_sm import (
    ApplyResult,
    BaseStateMachine,
    Entry,
    LogId,
    NodeBuilder,
    NodeConfig,
    NotRunningError,
    Outcome,
    SnapshotMetadata,
    in_thread,
)
from dengine_sm.config import NodeSection
from dengine_sm.snapshots import checksum_of


class Total(BaseStateMachine):
    snapshot_format = "total/1"
    _state = None  # the total and the log id, replaced together

    def start(self):
        self._state = self._state or (0, LogId.ZERO)

    def stop(self):
        self._state = None

    def _read(self):
        if (state := self._state) is None:
            raise NotRunningError("the machine is stopped")
        return state

    async def apply_chunk(self, chunk):
        total, results = self._read()[0], []
        for entry in chunk:
            if entry.data and not (entry.data.isdigit() and len(entry.data) < 10):
                results.append(ApplyResult(entry.index, Outcome.REJECTED, b"expected an amount"))
            else:
                total += int(entry.data or 0)
                results.append(ApplyResult(entry.index, Outcome.APPLIED))
        self._state = total, chunk[-1].log_id
        return results

    def last_applied(self):
        return self._read()[1]

    def get(self, key):
        total = self._read()[0]
        return b"%d" % total if total and key == b"total" else None

    def len(self):
        return 1 if self._read()[0] else 0

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        await in_thread((new_snapshot_dir / "total").write_text, str(self._read()[0]))
        return await in_thread(checksum_of, new_snapshot_dir)

    async def apply_snapshot_from_file(self, metadata, snapshot_path):
        self._read()
        self._state = int((snapshot_path / "total").read_text()), metadata.last_included


def fives(count):
    """Return a chunk of entries that each add 5."""
    return [Entry(n + 1, term=1, time_ms=0, elapsed_ms=0, data=b"5") for n in range(count)]


def test_life_cycle(tmp_path):
    """A second machine gets the state from a snapshot of the first."""
    machine = Total(tmp_path / "first")
    machine.start()
    asyncio.run(machine.apply_chunk(fives(2)))
    last = machine.last_applied()
    assert last == LogId(term=1, index=2)

    snapshot = tmp_path / "snapshot"
    snapshot.mkdir()
    checksum = asyncio.run(machine.generate_snapshot_data(snapshot, last))
    machine.stop()
    assert not machine.is_running()

    replica = Total(tmp_path / "second")
    replica.start()
    asyncio.run(replica.apply_snapshot_from_file(SnapshotMetadata(last, checksum), snapshot))
    assert replica.get(b"total") == b"10"
    replica.stop()


def test_large_chunk(tmp_path):
    """Each entry of a large chunk has its result."""
    machine = Total(tmp_path)
    machine.start()

    results = asyncio.run(machine.apply_chunk(fives(10_000)))

    assert len(results) == 10_000
    assert machine.get(b"total") == b"50000"
    machine.stop()


async def main(data_dir):
    """Run a node, and send it one command. The block's end, or SIGTERM, stops the node."""
    config = NodeConfig(node=NodeSection(data_dir=data_dir))
    builder = NodeBuilder(config).state_machine(Total)

    async with builder.build() as node:
        await node.propose(b"5")
        print(await node.read(b"total"))


if __name__ == "__main__":
    with TemporaryDirectory() as data:
        asyncio.run(main(Path(data)))

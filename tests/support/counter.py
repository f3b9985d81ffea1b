"""A custom machine that knows nothing of sessions; as a script, a node that serves it."""

import asyncio
import json
import os
import sys
from pathlib import Path

from dengine_sm import (
    ApplyResult,
    BaseStateMachine,
    LogId,
    NodeBuilder,
    NodeConfig,
    NotRunningError,
    Outcome,
    Survives,
)
from dengine_sm.config import NodeSection
from dengine_sm.snapshots import checksum_of


class InMemory(BaseStateMachine):
    """Counts every command that it sees, whatever its bytes, and keeps the last one."""

    snapshot_format = "counter/1"
    has_reproducible_snapshots = True
    state = None

    def start(self):
        self.state = self.state or [0, 0, 0, ""]

    def stop(self):
        self.state = None

    def store(self, state):
        self.state = state

    def last_applied(self):
        if self.state is None:
            raise NotRunningError("the counter is stopped")
        return LogId(*self.state[:2])

    def prepare(self, chunk):
        assert all(type(entry.data) is bytes for entry in chunk)

    async def apply_chunk(self, chunk):
        (count, last), results = self.state[2:], []
        for entry in chunk:
            assert type(entry.data) is bytes
            if entry.data:
                count, last = count + 1, entry.data[:100].hex()
            if entry.data.startswith(b"reject "):
                results.append(ApplyResult(entry.index, Outcome.REJECTED, entry.data[7:]))
            else:
                value = entry.data if entry.data.startswith(b"echo") else b"%d" % count
                results.append(ApplyResult(entry.index, Outcome.APPLIED, value))
        self.store([chunk[-1].term, chunk[-1].index, count, last])
        return results

    def get(self, key):
        return bytes.fromhex(self.state[3]) if key == b"last" else b"%d" % self.state[2]

    def len(self):
        return 1

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        (new_snapshot_dir / "count").write_text(json.dumps(self.state))
        return checksum_of(new_snapshot_dir)

    async def apply_snapshot_from_file(self, metadata, snapshot_path):
        assert {one.name for one in snapshot_path.iterdir()} <= {"count", "SNAPSHOT"}
        self.store(json.loads((snapshot_path / "count").read_text()))


class OnDisk(InMemory):
    survives = Survives.KILL

    def start(self):
        path = self.directory / "count"
        self.state = json.loads(path.read_text()) if path.exists() else [0, 0, 0, ""]

    def store(self, state):
        (self.directory / "next").write_text(json.dumps(state))
        os.replace(self.directory / "next", self.directory / "count")
        self.state = state


async def serve(directory, machine, port):
    from dengine_sm.server import NodeServer

    config = NodeConfig(node=NodeSection(data_dir=Path(directory)))
    async with (
        NodeBuilder(config).state_machine(globals()[machine]).build() as node,
        NodeServer(node, listen=f"127.0.0.1:{port}") as server,
    ):
        print(server.address, flush=True)
        while True:
            await asyncio.sleep(0.05)
            await node.take_snapshot()


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))

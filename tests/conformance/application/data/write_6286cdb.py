"""Run with release 6286cdb in this directory, to write its history and its data directory."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from pathlib import Path

from dengine_sm.conformance.history import record

from dengine_sm import Machine, NodeBuilder, NodeConfig, command
from dengine_sm.config import LogSection, NodeSection


class Shop(Machine):
    stock: dict[str, int]

    @command
    def add(self, item: str, quantity: int) -> int:
        self.stock[item] = self.stock.get(item, 0) + quantity
        return self.stock[item]

    @command
    def clear(self, item: str) -> None:
        self.stock.pop(item, None)


async def use(directory: Path, snapshots: int) -> None:
    log = LogSection(options={"segment_bytes": 4096})
    config = NodeConfig(node=NodeSection(data_dir=directory), log=log)
    async with NodeBuilder(config).state_machine(Shop).build() as node:
        for _ in range(snapshots):
            await node.execute(Shop.clear, "x" * 5000)
            await node.execute(Shop.add, "table", 1)
            await node.take_snapshot()
        await node.execute(Shop.add, "chair", 3)
        await node.execute(Shop.clear, "chair")
        await node.execute(Shop.add, "bench", 2)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as root:
        asyncio.run(use(Path(root, "0"), 0))
        asyncio.run(use(Path(root, "3"), 3))
        record(Shop, Path(root, "0"), Path("6286cdb.history"))
        record(Shop, Path(root, "3"), Path("6286cdb-snapshot.history"))
        shutil.make_archive("6286cdb", "xztar", root)

"""The check NODES: real nodes run on the store."""

from __future__ import annotations

import asyncio

from dengine_sm.config import NodeConfig, NodeSection
from dengine_sm.conformance._harness.findings import expect
from dengine_sm.conformance._log_store.trial import StoreTrial, together
from dengine_sm.kv import CompareAndSwap, Put, encode_command
from dengine_sm.log.shared import SharedLog
from dengine_sm.log.store import LogStore
from dengine_sm.node import Node, NodeBuilder


def new_node(trial: StoreTrial, name: str, store: LogStore) -> Node:
    """Return a key-value node on a store, not started; its name selects its data directory."""
    directory = trial.root / name
    log = SharedLog(directory / "log", store, timeout_s=trial.timeout_s)
    config = NodeConfig(node=NodeSection(name=name, data_dir=directory))
    return NodeBuilder(config).commit_log(log).build()


async def nodes(trial: StoreTrial) -> None:
    """Three nodes write, read and take snapshots; then one starts with an empty disk."""
    (watcher,) = await trial.new_log(1)

    async def start(name: str) -> Node:
        node = new_node(trial, name, trial.subject.create(watcher.name))
        progress()
        return await trial.cleanup.enter_async_context(node)

    def progress() -> None:
        limit.reschedule(asyncio.get_running_loop().time() + 3 * trial.timeout_s)

    async def write(number: int, value: bytes) -> bool:
        writer, reader, key = cluster[number % 3], cluster[(number + 1) % 3], b"%d" % number
        await writer.propose(encode_command(Put(key, value)))
        expect("a linearizable read on another node", value, await reader.read(key))
        progress()
        swap = encode_command(CompareAndSwap(value[:8], None, key))
        return (await writer.propose(swap)).succeeded

    async with asyncio.timeout(None) as limit:
        cluster = await together(map(start, "abc"))
        count = 12 * trial.scale
        for turn in range(3):
            value = trial.rng.randbytes(4000)
            won = await together(write(number, value) for number in range(count))
            expect("winners of a compare-and-swap", 1, sum(won))
            await cluster[turn].take_snapshot()

        async def is_published() -> bool:
            return bool((await watcher.call("read_manifest"))[0])

        await trial.until("a published snapshot", is_published)
        await cluster[0].propose(encode_command(Put(b"last", b"after the snapshots")))
        await together(node.stop() for node in cluster)
        keys = [b"last", *(b"%d" % number for number in range(count))]
        for name, what in ("d", "with an empty disk"), ("a", "that was restarted"):
            node = await start(name)
            for key in keys:
                expected = b"after the snapshots" if key == b"last" else value
                expect(f"{key!r} on a node {what}", expected, await node.read(key))
                progress()

"""The checks of blobs, identity and members, STORE-7 to STORE-9, and that with real nodes."""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import Any

from dengine_sm.config import NodeConfig, NodeSection
from dengine_sm.conformance._log_store.trial import (
    Connection,
    StoreTrial,
    Violation,
    expect,
    own,
    require,
    together,
    until,
)
from dengine_sm.errors import CommitLogError, DataLossError, DEngineError
from dengine_sm.kv import CompareAndSwap, Put, encode_command
from dengine_sm.log.shared import SharedLog
from dengine_sm.log.store import Identity, Member
from dengine_sm.node import Node, NodeBuilder

_NODE_NAMES = ("Host.example:/var/d ü/0", "host.example:/var/d ü/0", "host.example:/var/d ü/0 '%*>")
"""In order; they differ only by case, or by characters that patterns and queries use."""


class _UploadError(Exception):
    """The source of a blob fails."""


async def chunks_of(chunks: Sequence[bytes], *, fails: bool = False) -> AsyncIterator[bytes]:
    """Yield the chunks of a blob, and let other tasks run between them."""
    for chunk in chunks:
        yield chunk
        await asyncio.sleep(0)
    if fails:
        raise _UploadError


def digest(data: bytes | None) -> str:
    """Describe what `read_blob` has returned."""
    if data is None:
        return "PurgedError"
    return f"{len(data)} bytes, sha256 {hashlib.sha256(data).hexdigest()[:16]}"


async def snapshots(trial: StoreTrial) -> None:
    """STORE-7: concurrent, unfinished and trimmed blobs; races for the manifest."""
    connections = await trial.new_log(4)
    await _manifest(trial, connections)
    await _blobs(trial, connections)
    expect("records after blobs and swaps", [], own(await connections[0].read_all()))


async def _blobs(trial: StoreTrial, connections: Sequence[Connection]) -> None:
    reader, first, second, third = connections

    async def write(writer: Connection, *sizes: int) -> tuple[Any, bytes]:
        chunks = [trial.random.randbytes(size) for size in sizes]
        return await writer.write_blob(partial(chunks_of, chunks)), b"".join(chunks)

    async def compare(what: str, reference: Any, data: bytes | None) -> None:
        expect(what, digest(data), digest(await reader.read_blob(reference)))

    largest, many = first.store.max_record_bytes // 2, [1000] * 12 * trial.scale
    old = await together([write(first, 1), write(second, *many), write(third, *many)])
    old.append(await write(first, 10, int(min(largest, first.store.max_bytes / 8)), 1))
    with suppress(_UploadError):
        await second.write_blob(partial(chunks_of, [b"never", b"finished"], fails=True))
        raise Violation("write_blob whose chunks raise", "their error", "a reference")
    async with aclosing(reader.store.read_blob(old[1][0])) as unfinished:
        await anext(unfinished, None)
    for blob in old:
        await compare("a blob, read by another node", *blob)
    kept = [await write(second, 500, 500, 500)]
    kept += await together([write(first, *many), write(third, *many)])
    # As a node does: the manifest is always newer than the oldest blob that is kept.
    await first.call("swap_manifest", b"kept", (await first.call("read_manifest"))[1])
    for reference in kept[0][0], kept[0][0], old[0][0]:
        await first.call("trim_blobs", reference)
    expect("the manifest after trim_blobs", b"kept", (await reader.call("read_manifest"))[0])
    for blob in kept:
        await compare("a blob that trim_blobs must keep", *blob)
    for reference, _ in old:
        await compare("a blob that was written before the one to keep", reference, None)

    newer: list[tuple[Any, bytes]] = []

    async def overtaken() -> AsyncIterator[bytes]:
        yield b"before "
        newer.append(await write(second, 100))
        await second.call("trim_blobs", newer[-1][0])
        yield b"after"

    observed = None
    with suppress(DEngineError):
        observed = await reader.read_blob(await first.write_blob(overtaken))
    holds = observed in (None, b"before after")
    require("a blob that was trimmed while written", holds, "all of it or PurgedError", observed)
    for blob in newer[-1:]:
        await compare("a blob that overtook another", *blob)


async def _manifest(trial: StoreTrial, connections: Sequence[Connection]) -> None:
    first, second, *_ = connections
    versions = [(await first.call("read_manifest"))[1]]

    async def swap(connection: Connection, data: bytes, version: int) -> tuple[bytes, int]:
        await connection.call("swap_manifest", data, version)
        return (*await connection.call("read_manifest"),)

    for turn in range(6 * trial.scale):
        values = [b"\0\xff %d %s" % (turn, one.label.encode()) for one in connections]
        outcomes = await together(
            swap(one, value, versions[-1]) for one, value in zip(connections, values, strict=True)
        )
        expect("the manifest after a race for one version", outcomes[:1] * len(values), outcomes)
        data, version = outcomes[0]
        require("the manifest after a race", data in values, f"one of {values}", data)
        await first.call("swap_manifest", data, version)
        current = await second.call("read_manifest")
        for one in version, current[1]:
            require("version after a swap", one not in versions, f"none of {versions}", one)
            versions.append(one)
        for stale in versions[0], version, versions[-1] + 1000:
            observed = await swap(second, b"stale", stale)
            expect("the manifest after a swap with another version", (*current,), observed)


async def identity(trial: StoreTrial) -> None:
    """STORE-8: nodes that make a log at once, reopening, and a log that is missing."""
    first, *others = await trial.new_log(4)
    known = first.identity
    holds = isinstance(known, Identity) and isinstance(known.text, str) and bool(known.text)
    require("what open returns", holds, "an Identity with a text", known)
    holds = isinstance(known.created_s, int) and 10**9 < known.created_s < 10**10
    require("created_s", holds, "Unix seconds", known.created_s)
    for one in others:
        expect("identity for nodes that make a log at once", known, one.identity)
    await first.append(b"data")
    await first.read_all()
    waiting = asyncio.create_task(first.store.read(first.place))
    await asyncio.sleep(0.01)
    await together(one.close() for one in (first, *others))
    await asyncio.wait([waiting], timeout=trial.timeout_s)
    require("a read during close", not waiting.cancel(), "that it ends", "it still waits")
    if not waiting.cancelled() and not isinstance(error := waiting.exception(), DEngineError):
        expect("error of a read during close, if no DEngineError", None, error)
    for text in known.text, "":
        await first.close()
        expect(f"identity from open({text!r})", known, (await first.open(text)).identity)
        expect("records after reopening", [b"data"], [r.data for r in own(await first.read_all())])
    missing = trial.connection(trial.new_name())
    for _ in range(2):
        with suppress(CommitLogError, DataLossError, TimeoutError):
            async with asyncio.timeout(min(trial.refusal_s, trial.timeout_s / 2)):
                await missing.open(known.text)
            raise Violation("open of a missing log with an identity", "CommitLogError", "no error")
        await missing.close()
    other = (await missing.open()).identity
    require("identity of another log", other.text != known.text, "another text", other)


async def members(trial: StoreTrial) -> None:
    """STORE-9: nodes announce themselves, change, and go silent."""
    connections = await trial.new_log(3)

    def member(number: int, turn: int) -> Member:
        address = f"[::1]:{9000 + turn}" if number else ""
        return Member(
            _NODE_NAMES[number],
            address,
            connections[number].place.position,
            10**10 * (turn + 1),
        )

    async def agree(active: Sequence[Connection], turn: int) -> bool:
        await together(one.read(one.place) for one in active)  # a node reads all the time
        expected = [member(number, turn) for number in range(len(active))]
        await together(one.call("announce", expected[n]) for n, one in enumerate(active))
        for seen in await together(one.call("members") for one in active):
            if sorted(one[:3] for one in seen) != [one[:3] for one in expected]:
                await asyncio.sleep(0.05)
                return False
            least = expected[0].elapsed_ms
            for one in seen:
                holds = one.elapsed_ms == 0 or least <= one.elapsed_ms < least + 600_000
                require("elapsed_ms", holds, f"0, or {least} plus the time since", one.elapsed_ms)
        return True

    for turn in range(2):
        await connections[0].append(b"moves the positions")
        what = "each node once in members, as it was last announced"
        await until(trial, what, partial(agree, connections, turn))
    json.dumps(dict(await connections[0].call("describe")), allow_nan=False)
    if trial.scale > 1:
        await connections[-1].close()
        await until(trial, "members without a silent node", partial(agree, connections[:-1], 2))
    else:
        trial.not_tested("that a silent node expires", "use the profile standard")


async def nodes(trial: StoreTrial) -> None:
    """Three nodes write, read and take snapshots; then one starts with an empty disk."""
    (watcher,) = await trial.new_log(1)

    async def start(name: str) -> Node:
        directory = trial.directory / name
        store = trial.subject.create(watcher.name)
        log = SharedLog(directory / "log", store, timeout_s=trial.timeout_s)
        config = NodeConfig(node=NodeSection(name=name, data_dir=directory))
        return await trial.cleanup.enter_async_context(NodeBuilder(config).commit_log(log).build())

    async def write(number: int, value: bytes) -> bool:
        writer, reader, key = cluster[number % 3], cluster[(number + 1) % 3], b"%d" % number
        await writer.propose(encode_command(Put(key, value)))
        expect("a linearizable read on another node", value, await reader.read(key))
        swap = encode_command(CompareAndSwap(value[:8], None, key))
        return (await writer.propose(swap)).succeeded

    async with asyncio.timeout(trial.timeout_s * (2 + trial.scale)):
        cluster = await together(map(start, "abc"))
        count = 12 * trial.scale
        for turn in range(3):
            value = trial.random.randbytes(4000)
            won = await together(write(number, value) for number in range(count))
            expect("winners of a compare-and-swap", 1, sum(won))
            await cluster[turn].take_snapshot()

        async def is_published() -> bool:
            return bool((await watcher.call("read_manifest"))[0])

        await until(trial, "a published snapshot", is_published)
        await cluster[0].propose(encode_command(Put(b"last", b"after the snapshots")))
        await together(node.stop() for node in cluster)
        keys = [b"last", *(b"%d" % number for number in range(count))]
        for name, what in ("d", "with an empty disk"), ("a", "that was restarted"):
            node = await start(name)
            for key in keys:
                expected = b"after the snapshots" if key == b"last" else value
                expect(f"{key!r} on a node {what}", expected, await node.read(key))

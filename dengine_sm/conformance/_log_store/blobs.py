"""The check of STORE-7: the blobs that hold snapshots, and their manifest."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, suppress
from typing import Any

from dengine_sm.conformance._harness.findings import expect, require
from dengine_sm.conformance._hosts.agent import digest
from dengine_sm.conformance._log_store.trial import (
    StoreClient,
    StoreTrial,
    chunks_of,
    own,
    together,
)
from dengine_sm.errors import DEngineError
from dengine_sm.log.store import StoreUnavailableError
from dengine_sm.storage._model import MismatchError


class _UploadError(Exception):
    """Raised by the iterator of a blob's chunks, to interrupt `write_blob`."""


async def _failing_chunks() -> AsyncIterator[bytes]:
    async for chunk in chunks_of([b"never", b"finished"]):
        yield chunk
    raise _UploadError


async def snapshots(trial: StoreTrial) -> None:
    """STORE-7: concurrent, unfinished and trimmed blobs; races for the manifest.

    The check also writes the largest chunk, and swaps the manifest with stale versions.
    """
    connections = await trial.new_log(4)
    await _manifest(trial, connections)
    await _blobs(trial, connections)
    expect("records after blobs and swaps", [], own(await connections[0].read_all()))


async def _blobs(trial: StoreTrial, connections: Sequence[StoreClient]) -> None:
    reader, first, second, third = connections

    async def write(writer: StoreClient, *sizes: int) -> tuple[Any, bytes]:
        chunks = [trial.rng.randbytes(size) for size in sizes]
        return await writer.write_blob(chunks), b"".join(chunks)

    async def compare(what: str, reference: Any, data: bytes | None) -> None:
        expect(what, digest(data), digest(await reader.read_blob(reference)))

    largest = first.store.max_record_bytes // 2
    many_sizes = [1000] * 12 * trial.scale
    old = await together([write(first, 1), write(second, *many_sizes), write(third, *many_sizes)])
    old.append(await write(first, 10, int(min(largest, first.store.max_bytes / 8)), 1))

    with suppress(_UploadError):
        await second.write_blob(_failing_chunks)
        raise MismatchError("write_blob whose chunks raise", "their error", "a reference")

    with suppress(StoreUnavailableError):
        async with aclosing(reader.store.read_blob(old[1][0])) as unfinished:
            await anext(unfinished, None)

    for blob in old:
        await compare("a blob, read by another node", *blob)

    kept = [await write(second, 500, 500, 500)]
    kept += await together([write(first, *many_sizes), write(third, *many_sizes)])
    # Publish before the trim, as a node does, so that the manifest is newer than the oldest blob
    # that is kept.
    await first.publish(b"kept")
    for reference in kept[0][0], kept[0][0], old[0][0]:
        await first.call("trim_blobs", reference)

    expect("the manifest after trim_blobs", b"kept", (await reader.call("read_manifest"))[0])
    for blob in kept:
        await compare("a blob that trim_blobs must keep", *blob)

    for reference, _ in old:
        await compare("a blob that was written before the one to keep", reference, None)

    newer: list[tuple[Any, bytes]] = []

    async def overtaken() -> AsyncIterator[bytes]:
        """Yield two chunks of a blob, while another writer overtakes its upload.

        Between the chunks, the other writer finishes a newer blob, and trims all older blobs.
        """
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


async def _manifest(trial: StoreTrial, connections: Sequence[StoreClient]) -> None:
    first, second, *_ = connections
    versions = [(await first.call("read_manifest"))[1]]

    async def swap(connection: StoreClient, data: bytes, version: int) -> tuple[bytes, int]:
        await connection.call("swap_manifest", data, version)
        return (*await connection.call("read_manifest"),)

    for turn in range(6 * trial.scale):
        values = [b"\0\xff %d %s" % (turn, connection.label.encode()) for connection in connections]
        outcomes = await together(
            swap(connection, value, versions[-1])
            for connection, value in zip(connections, values, strict=True)
        )
        expect("the manifest after a race for one version", outcomes[:1] * len(values), outcomes)
        data, version = outcomes[0]
        require("the manifest after a race", data in values, f"one of {values}", data)

        await first.call("swap_manifest", data, version)
        current = await second.call("read_manifest")
        for new_version in version, current[1]:
            require(
                "version after a swap",
                new_version not in versions,
                f"none of {versions}",
                new_version,
            )
            versions.append(new_version)

        for stale in versions[0], version, versions[-1] + 1000:
            observed = await swap(second, b"stale", stale)
            expect("the manifest after a swap with another version", (*current,), observed)

"""Converts a `.dsnap` file and the log entries after it into one snapshot of the present format."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing
from pathlib import Path

import attrs

from dengine_sm._base.concurrency.threads import in_thread
from dengine_sm._base.reporting.progress import ProgressLog
from dengine_sm.contract import SnapshotMetadata, StateMachine
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import ConfigError, DataLossError, SnapshotError
from dengine_sm.files import remove_directory
from dengine_sm.node._first_release import archive
from dengine_sm.node._first_release.kv import NEW_FORMAT, OLD_FORMAT, KeyValueReplay
from dengine_sm.plugins._loader.source import MachineSource, snapshot_into
from dengine_sm.snapshots import ByteStream, PublishedSnapshot, SnapshotStore, checksum_of

logger = logging.getLogger("dengine_sm.upgrade")


async def convert(
    source: MachineSource, dsnap: Path | None, blocks: Iterable[EntryBlock], work: Path, now_ms: int
) -> tuple[PublishedSnapshot, int]:
    """Publish the converted state in `work`, and check that the state machine loads it.

    Returns:
        The snapshot, and the wall-clock time that the log continues from.

    Raises:
        ConfigError: the data belongs to another state machine.
        DataLossError, SnapshotError: the data is incomplete or damaged.
    """
    store = SnapshotStore(work)
    store.open()
    old, new = store.new_directory("old"), store.new_directory("converted")
    base = await in_thread(archive.unpack_file, dsnap, old) if dsnap else None
    formats = source.formats()
    _check_owner(source, formats, base)
    if NEW_FORMAT in formats:
        metadata, time_ms = await _replay_store(base, old, _told(blocks), new, now_ms)
    else:
        async with _started(source, store) as machine:
            metadata, time_ms = await _replay_machine(machine, base, old, _told(blocks), new)
    await in_thread(remove_directory, old)
    snapshot = await in_thread(store.publish, new, metadata)
    logger.info("upgrading: checking that %r loads the result", source.name)
    async with _started(source, store) as machine:
        await machine.apply_snapshot_from_file(metadata, snapshot.directory)
        if (observed := machine.last_applied()) != metadata.last_included:
            text = f"the converted state ends at {observed}, expected {metadata.last_included}"
            raise SnapshotError(text)
    return snapshot, time_ms


def check_backup(stream: ByteStream) -> SnapshotMetadata:
    """Compare a `.dsnap` file with its checksums."""
    return archive.unpack(stream, None)


def convert_backup(stream: ByteStream, store: SnapshotStore, now_ms: int) -> PublishedSnapshot:
    """Convert a `.dsnap` backup into a snapshot in `store`; only key-value data is rewritten."""
    old = store.new_directory("old")
    base = archive.unpack(stream, old)
    if base.format != OLD_FORMAT:
        return store.publish(old, attrs.evolve(base, checksum=checksum_of(old)))
    new = store.new_directory("converted")
    with ThreadPoolExecutor(1) as thread:  # the caller may be inside an event loop
        metadata, _ = thread.submit(asyncio.run, _replay_store(base, old, (), new, now_ms)).result()
    remove_directory(old)
    return store.publish(new, metadata)


def wrong_machine(holds: str, given: str) -> ConfigError:
    """Return the error for data that belongs to another state machine."""
    return ConfigError(
        f"the data of release d706cf8 belongs to {holds}, but the node runs {given}; expected the "
        "state machine that it was written with; nothing was changed"
    )


def _check_owner(source: MachineSource, formats: list[str], base: SnapshotMetadata | None) -> None:
    given = f"{source.name!r} ({formats[0]!r})"
    if base is None:
        if formats[0].startswith("machine "):  # the first 0.1 preview had no `Machine`
            raise wrong_machine("a key-value store or an ApplicationStateMachine", given)
    elif formats[0] and base.format not in ([OLD_FORMAT] if NEW_FORMAT in formats else formats):
        raise wrong_machine(repr(base.format), given)


async def _replay_store(
    base: SnapshotMetadata | None, old: Path, blocks: Iterable[EntryBlock], new: Path, now_ms: int
) -> tuple[SnapshotMetadata, int]:
    with closing(KeyValueReplay(old)) as replay:
        if base is not None:
            await in_thread(replay.load, old)
        for block in blocks:
            replay.apply(block)
            await asyncio.sleep(0)
        if replay.is_foreign:
            raise wrong_machine("an application", "a key-value store")
        logger.info("upgrading: writing the state at entry %d", replay.last.index)
        return await replay.write(new, now_ms), max(now_ms, replay.clock_ms)


async def _replay_machine(
    machine: StateMachine,
    base: SnapshotMetadata | None,
    old: Path,
    blocks: Iterable[EntryBlock],
    new: Path,
) -> tuple[SnapshotMetadata, int]:
    if base is not None:
        base = attrs.evolve(base, checksum=await in_thread(checksum_of, old))
        await machine.apply_snapshot_from_file(base, old)
    time_ms = 0
    for block in blocks:
        needed = machine.last_applied().index + 1
        if block.first_index > needed:
            raise DataLossError(f"entries {needed} to {block.first_index - 1} are missing")
        if entries := block[needed - block.first_index :]:
            await machine.apply_chunk(entries)
        time_ms = block.times[-1][0]
        await asyncio.sleep(0)
    return await snapshot_into(new, machine), time_ms


@asynccontextmanager
async def _started(source: MachineSource, store: SnapshotStore) -> AsyncGenerator[StateMachine]:
    """Yield an empty machine in a scratch directory."""
    directory = store.new_directory("state")
    await in_thread(source.claim, directory)
    machine = source.for_node(directory)
    try:
        await in_thread(machine.start)
        if source.is_one_instance:
            await source.reset(machine)
        yield machine
    finally:
        await in_thread(machine.stop)
        await in_thread(source.discard, directory)


def _told(blocks: Iterable[EntryBlock]) -> Iterator[EntryBlock]:
    """Yield blocks of log entries unchanged, and log the progress of the replay."""
    progress = ProgressLog(logger)
    for block in blocks:
        progress.info("upgrading: replaying the log, at entry %d", block.first_index)
        yield block

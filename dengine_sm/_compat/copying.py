"""`copy_state` of the first 0.1 preview: copies a state to another backend through a snapshot."""

from __future__ import annotations

import enum
import shutil
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import attrs

from dengine_sm._base.threads import in_thread
from dengine_sm._identity import states_under
from dengine_sm._loader.load import backend_source
from dengine_sm._loader.source import MachineSource, format_of, install_into, snapshot_into
from dengine_sm.config import NodeConfig, NodeSection, StateMachineSection
from dengine_sm.contract import LogId, SnapshotMetadata, StateMachine, Survives
from dengine_sm.errors import ConfigError, SnapshotError, StorageError
from dengine_sm.files import DirectoryLock, remove_directory, storage_errors, sync_path, sync_tree
from dengine_sm.node._builder import NodeBuilder
from dengine_sm.snapshots import SnapshotStore

_MARKER = "dengine-sm-copy.lock"
"""The name of a file that marks a work directory as created by `copy_state`. If a copy was killed,
the next copy may clear a directory with this file, but never a directory of the user.
"""
_ADVICE = "to change a node's backend, set [state_machine] backend and restart it"


class Stage(enum.StrEnum):
    """The stages of copying a state to another backend, in their order."""

    WRITE = "write"
    INSTALL = "install"
    VERIFY = "verify"


@attrs.frozen
class BackendDirectory:
    """A backend by name, with the directory of its state."""

    backend: str
    directory: Path
    options: Mapping[str, Any] = attrs.field(factory=dict)

    def __str__(self) -> str:
        return f"{self.backend}:{self.directory}"


@attrs.frozen
class CopyProgress:
    """The progress report for a stage of `copy_state` that has ended."""

    stage: Stage
    entries: int
    written_bytes: int
    total_bytes: int | None
    time_s: float
    is_done: bool


@attrs.frozen
class CopyReport:
    """The result of `copy_state`: which state was copied, and how long each stage took."""

    source: BackendDirectory
    target: BackendDirectory
    last_applied: LogId
    entries: int
    checksum: bytes
    seconds: dict[Stage, float]


async def copy_state(
    source: BackendDirectory,
    target: BackendDirectory,
    *,
    on_progress: Callable[[CopyProgress], None] | None = None,
) -> CopyReport:
    """Copy a state into an absent or empty directory, and verify it by checksum.

    Only a duplicate of the source is opened. `DATA_DIR/state_machine` stands for the state of the
    stopped node in `DATA_DIR`.

    Raises:
        ConfigError, PluginError: a backend, its options or the directories do not fit.
        StorageError: the source is in use or holds no state, or the target is not empty.
        SnapshotError: the copied state differs from the source.
    """
    source, target = _resolved(source), _resolved(target)
    backend = await in_thread(backend_source, target.backend, target.options)
    _check(source, target, backend)
    with _work_directory(target.directory) as work:
        write = _snapshot_of_node if _is_of_node(source) else _snapshot_of_machine
        began_s = time.monotonic()
        metadata, snapshot, entries = await write(source, work)
        seconds: dict[Stage, float] = {}

        def done(stage: Stage, written: Path) -> None:
            seconds[stage] = time.monotonic() - began_s - sum(seconds.values())
            if on_progress:
                size = sum(path.stat().st_size for path in written.rglob("*") if path.is_file())
                on_progress(CopyProgress(stage, entries, size, size, seconds[stage], True))

        done(Stage.WRITE, snapshot)
        copy = await _install(backend, metadata, snapshot, work, done)
        await in_thread(_publish, copy, source, target)
    return CopyReport(source, target, metadata.last_included, entries, metadata.checksum, seconds)


def _resolved(place: BackendDirectory) -> BackendDirectory:
    return attrs.evolve(place, directory=Path(place.directory).resolve())


def _is_of_node(place: BackendDirectory) -> bool:
    return place.directory.name == "state_machine" and place.directory.with_name("log").is_dir()


def _check(source: BackendDirectory, target: BackendDirectory, backend: MachineSource) -> None:
    old, new = source.directory, target.directory
    if new.is_relative_to(old) or old.is_relative_to(new) or old.is_relative_to(f"{new}.partial"):
        raise ConfigError(f"cannot copy {source} to {target}: the directories overlap")
    is_for_node = _is_of_node(source) and old.parent == new.parent
    if backend.survives is Survives.NOTHING and not is_for_node:
        raise ConfigError(f"{target}: this backend keeps nothing in its directory; {_ADVICE}")
    with storage_errors(new, "read"):
        if new.exists() and any(new.iterdir()):
            raise StorageError(f"{new}: is not empty, expected an empty directory", path=new)


@contextmanager
def _work_directory(target: Path) -> Iterator[Path]:
    """Yield an empty directory beside the target, so that a rename publishes the copy."""
    partial = Path(f"{target}.partial")
    with storage_errors(target, "copy"):
        partial.mkdir(mode=0o700, exist_ok=True)
        if any(partial.iterdir()) and not (partial / _MARKER).exists():
            raise StorageError(f"{partial}: is in the way, and no copy left it", path=partial)
        (partial / _MARKER).touch()
        with DirectoryLock(partial).held():
            work = partial / "work"
            try:
                remove_directory(work)
                work.mkdir()
                yield work
            finally:
                # This comes first, because a later copy refuses leftover files without the marker.
                remove_directory(work)
                remove_directory(partial)


def _duplicate(directory: Path, work: Path, owner: Path) -> Path:
    """Copy a directory into `work`, and return the copy; raise if a node has locked `owner`."""
    with DirectoryLock(owner).held(is_reader=True), storage_errors(directory, "read"):
        shutil.copytree(directory, work / "source", ignore=lambda *_: [work.parent.name])
    return work / "source"


async def _snapshot_of_node(
    source: BackendDirectory, work: Path
) -> tuple[SnapshotMetadata, Path, int]:
    data_dir = await in_thread(_duplicate, source.directory.parent, work, source.directory.parent)
    config = NodeConfig(
        NodeSection(data_dir=data_dir), StateMachineSection(source.backend, dict(source.options))
    )
    builder = NodeBuilder(config)
    try:
        async with builder.build() as node:
            await node.take_snapshot()
            entries = await node.count()
    finally:
        for state in states_under(data_dir):
            await in_thread(builder.source().discard, state)
    for newest in SnapshotStore(data_dir / "snapshots").list():
        return newest.metadata, newest.directory, entries
    raise _no_state(source)


async def _snapshot_of_machine(
    source: BackendDirectory, work: Path
) -> tuple[SnapshotMetadata, Path, int]:
    backend = await in_thread(backend_source, source.backend, source.options)
    directory = await in_thread(_duplicate, source.directory, work, source.directory.parent)
    async with _running(backend, directory) as machine:
        if machine.last_applied() == LogId.ZERO:
            raise _no_state(source)
        return await _snapshot(machine, work / "snapshot"), work / "snapshot", machine.len()


def _no_state(source: BackendDirectory) -> StorageError:
    text = f"{source}: holds no state that this version of the backend reads; {_ADVICE}"
    return StorageError(text, path=source.directory)


async def _install(
    backend: MachineSource,
    expected: SnapshotMetadata,
    snapshot: Path,
    work: Path,
    done: Callable[[Stage, Path], None],
) -> Path:
    """Install a snapshot into a new machine, and return that machine's directory.

    The copy is verified by writing a snapshot of it, which has to equal the original snapshot.
    """
    async with _running(backend, work / "copy") as machine:
        if format_of(machine) != expected.format:
            raise SnapshotError(f"{backend.name!r} does not read the format {expected.format!r}")
        await install_into(machine, expected, snapshot)
        if backend.survives is not Survives.NOTHING:  # verify what is on disk
            await in_thread(machine.stop)
            await in_thread(machine.start)
        done(Stage.INSTALL, work / "copy")
        observed = await _snapshot(machine, work / "check")
    if observed != expected:
        raise SnapshotError(f"the copy differs: expected {expected}, observed {observed}")
    done(Stage.VERIFY, work / "check")
    return work / "copy"


def _publish(copy: Path, source: BackendDirectory, target: BackendDirectory) -> None:
    sync_tree(copy)
    copy.replace(target.directory)
    sync_path(target.directory.parent)
    source.directory.mkdir(exist_ok=True)  # scripts move `state_machine` aside next


@asynccontextmanager
async def _running(backend: MachineSource, directory: Path) -> AsyncIterator[StateMachine]:
    await in_thread(lambda: directory.mkdir(mode=0o700, exist_ok=True))
    machine = backend.create(directory)
    try:
        await in_thread(machine.start)
        yield machine
    finally:
        await in_thread(machine.stop)


async def _snapshot(machine: StateMachine, directory: Path) -> SnapshotMetadata:
    await in_thread(directory.mkdir)
    return await snapshot_into(directory, machine)

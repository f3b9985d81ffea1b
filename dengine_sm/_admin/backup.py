"""Fills new data directories from backups, which `Node.backup` makes, and verifies old ones."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import AsyncGenerator, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import attrs

from dengine_sm._admin.recover import copy_files, scratch_for
from dengine_sm._admin.verify_install import Installer
from dengine_sm._backup.note import NOTE_FILE
from dengine_sm._base.clock import LogClock, SystemClock
from dengine_sm._base.deprecation import adapter
from dengine_sm._base.threads import in_thread
from dengine_sm._format_names import check_known
from dengine_sm._history import etcd_import
from dengine_sm._history.archive import check_archive, unpack_backup
from dengine_sm._history.shared_log import unopened_log
from dengine_sm.config import NodeConfig
from dengine_sm.contract import LogId, SnapshotMetadata
from dengine_sm.errors import CommitLogError, ConfigError, DEngineError, SnapshotError, StorageError
from dengine_sm.files import DirectoryLock, is_clutter, remove_directory, storage_errors
from dengine_sm.log._embedded import check_log, create_log, segment_paths
from dengine_sm.node import _formats
from dengine_sm.node._builder import NodeBuilder
from dengine_sm.node._directory import DataDirectory, hand_to_owner, reached_in
from dengine_sm.node._formats import EarlierDirectory, Finding
from dengine_sm.node._internal import core_of
from dengine_sm.snapshots import (
    ByteStream,
    PublishedSnapshot,
    SnapshotStore,
    describe,
)


def check_backup(backup: ByteStream, installer: Installer | None = None) -> SnapshotMetadata:
    """Read a backup of any release or a snapshot of etcd, and compare it with its checksums.

    Raises:
        SnapshotError: it is damaged, of an unknown format, or the installer fails on it.
    """
    if installer:
        with tempfile.TemporaryDirectory(prefix="dengine-sm-") as scratch:
            installer.install(snapshot := unpack_backup(backup, Path(scratch)))
            return snapshot.metadata
    return check_archive(backup)


def restore(backup: ByteStream, data_dir: Path, *, bump_revision: int = 0) -> SnapshotMetadata:
    """Create a data directory from a backup; its log starts after the backup's last entry.

    Args:
        backup: of any release, or a snapshot of etcd.
        data_dir: new or empty.
        bump_revision: added to the revision of a key-value store, whose history is then compacted.

    Raises:
        SnapshotError: the backup is damaged, or of an unknown format.
        StorageError: the directory holds data already, or the disk refused.
        ConfigError: the revision cannot be bumped.
    """
    with filling(data_dir) as (directory, store):
        snapshot = unpack_backup(backup, store.directory)
        if bump_revision:
            snapshot = with_bumped_revision(
                snapshot, bump_revision, store.directory, is_entry=False
            )
        create_log(directory.log, snapshot.metadata.last_included, (0, 0))
        return snapshot.metadata


@contextmanager
def filling(data_dir: Path) -> Iterator[tuple[DataDirectory, SnapshotStore]]:
    """Lock a new or empty data directory for a restore; after an error it is empty again."""
    with closing(DataDirectory(data_dir)) as directory:
        with storage_errors(data_dir, "open"):
            if directory.is_empty():  # otherwise not even a lock file is written
                directory.open(require_data=False)
        if not directory.is_new:
            raise StorageError(
                f"{data_dir}: holds data, expected an empty directory or none; nothing was changed",
                path=data_dir,
            )
        store = SnapshotStore(directory.snapshots)
        try:
            yield directory, store
        except BaseException:
            for name in ("STATE", NOTE_FILE):
                (data_dir / name).unlink(missing_ok=True)
            for path in store.paths():
                remove_directory(path)
            store.open()
            with suppress(OSError):  # it is a link or a mount point, or has others' files
                store.directory.rmdir()
            for path in data_dir.glob("log-*.new"):
                with suppress(OSError):
                    path.rmdir()
            raise
        finally:
            hand_to_owner(data_dir)


def with_bumped_revision(
    snapshot: PublishedSnapshot, amount: int, directory: Path, *, is_entry: bool = True
) -> PublishedSnapshot:
    """Publish a copy with a higher revision; see `etcd_import.bump`."""
    store = SnapshotStore(directory)
    store.open()
    written, format = store.new_directory("converted"), snapshot.metadata.format
    metadata = etcd_import.bump(snapshot.directory, format, amount, written, is_entry=is_entry)
    return store.publish(written, metadata)


async def seed_log(log: Any, snapshot: PublishedSnapshot) -> int:
    """Begin a new shared log after a snapshot, and return the log's term."""
    await log.open(LogClock(SystemClock()), is_new=True)
    try:
        term: int = log.term
        if term < (last := snapshot.metadata.last_included).term:  # log ids must not go back
            raise CommitLogError(
                f"the log has the term {term}, expected at least that of the data, {last.term}. A "
                "term is the second in which a log was made: name a new log in [log.options], and "
                "check the clocks of its servers"
            )
        await log.seed(snapshot.metadata, snapshot.directory)
        return term
    finally:
        await log.close()


async def backup_of_stopped(config: NodeConfig, machine: Any) -> AsyncGenerator[bytes]:
    """Yield a backup from a node that runs on a temporary copy, so that the original is only read.

    Args:
        config: of the stopped node.
        machine: as for `NodeBuilder.state_machine`.
    """
    source = NodeBuilder(config).state_machine(machine).source()
    with closing(DataDirectory(config.node.data_dir)) as directory, scratch_for(source) as scratch:
        directory.open_to_read()
        if not _formats.is_first_release(directory.path):
            _formats.refuse_foreign(directory.path)
        is_member = (directory.log / "NODE").exists() and not segment_paths(directory.log)
        if is_member and not unopened_log(config, directory.log)[0].is_shared:
            raise ConfigError(
                f"{directory.path}: belongs to a node of a cluster, whose entries are in a shared "
                "log; add --config with the node's configuration, or back up a running node"
            )
        await in_thread(_copy_directory, directory, scratch)
        on_copy = attrs.evolve(config, node=attrs.evolve(config.node, data_dir=scratch))
        try:
            node = NodeBuilder(on_copy).state_machine(machine).build()
            core_of(node).is_copy = True
            async with node:
                async for piece in node.backup():
                    yield piece
        except DEngineError as exc:
            exc.args = (str(exc).replace(str(scratch), str(directory.path)),)
            raise


def _copy_directory(directory: DataDirectory, target: Path) -> None:
    folders = [directory.log, directory.state]
    with storage_errors(directory.path, f"copy it to {target}"), ExitStack() as stack:
        if _formats.is_first_release(directory.path):
            stack.enter_context(adapter(EarlierDirectory).locked(directory.path))
            names = "snapshots", "state_machine", _formats.UPGRADING
            folders += [directory.path / name for name in names]
        else:
            (target / "snapshots").mkdir()
            for path in SnapshotStore(directory.snapshots).paths():  # a node deletes no links
                (target / "snapshots" / path.name).symlink_to(path.absolute())
        if (directory.path / "STATE").is_file():
            shutil.copyfile(directory.path / "STATE", target / "STATE")
        for folder in folders:
            if folder and folder.is_dir():
                copy_files(folder, target / folder.name)


def verify_directory(data_dir: Path, installer: Installer | None = None) -> Iterator[Finding]:
    """Read all snapshots and the log of a stopped node; change nothing.

    Raises:
        StorageError: a node is running in the directory, or it cannot be read.
    """
    with DirectoryLock(data_dir).held(is_reader=True):
        is_old = _formats.is_first_release(data_dir)
        findings = (
            adapter(EarlierDirectory).verify(data_dir) if is_old else _verify(data_dir, installer)
        )
        text = "nothing was verified: it has no snapshot, and its log is stored elsewhere"
        yield next(findings, Finding(data_dir, None, f"{data_dir}: {text}"))
        yield from findings


def _verify(data_dir: Path, installer: Installer | None) -> Iterator[Finding]:
    if unknown := _find_unknown(data_dir):
        yield unknown
        return
    newest = LogId.ZERO
    with storage_errors(data_dir / "snapshots", "read"):
        paths = sorted(SnapshotStore(data_dir / "snapshots").paths())
    for path in paths:
        try:
            snapshot = describe(path)
            snapshot.verify()
            if installer:
                installer.install(snapshot, is_newest=path == paths[-1])
            newest = snapshot.metadata.last_included
            yield Finding(path, newest)
        except (SnapshotError, StorageError) as exc:
            yield Finding(path, None, str(exc))
    log = data_dir / "log"
    names = {path.name for path in log.glob("*") if not is_clutter(path.name)}
    if not names or "SYNCED" in names or segment_paths(log):
        yield _verify_log(log, newest)
    elif "NODE" not in names:  # with it, the entries are on the servers of a shared log
        yield Finding(
            log, None, f"{log}: not verified: an unknown kind of log, with {min(names)!r}"
        )


def _find_unknown(data_dir: Path) -> Finding | None:
    try:
        _formats.refuse_foreign(data_dir)
        stored = _formats.stored_formats(data_dir)
    except (SnapshotError, StorageError) as exc:
        return Finding(exc.path or data_dir, None, str(exc))
    for path, name in stored.items():
        try:
            check_known(name)
        except SnapshotError as exc:
            return Finding(path, None, f"{path}: {exc}")
    return None


def _verify_log(path: Path, snapshot: LogId) -> Finding:
    """Check the log, and that it continues where the newest sound snapshot ends."""
    try:
        segments, _ = check_log(path)
    except StorageError as exc:
        return Finding(path, None, str(exc))
    before, last = segments[0].before, segments[-1].last_id
    if not before <= snapshot <= last:
        return Finding(
            path,
            None,
            f"{path}: follows {before} and ends at {last}, but the newest sound "
            f"snapshot ends at {snapshot}",
        )
    if last < (reached := reached_in(path.parent)):
        return Finding(path, None, f"{path}: ends at {last}, but the node had applied {reached}")
    return Finding(path, last)

"""Migrates, verifies and recovers a data directory of the first 0.1 preview (commit d706cf8).

The result is built and verified in `upgrade-in-progress/new/`. Moving the old log into
`upgrade-in-progress/` commits the migration. After a crash before that rename, a start begins the
migration again; after a later crash, it finishes the remaining renames. The last rename turns
`upgrade-in-progress/` into `before-upgrade/`.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, suppress
from itertools import count
from pathlib import Path

from dengine_sm._base.concurrency.threads import in_thread
from dengine_sm.contract import LogId
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import (
    ConfigError,
    DataLossError,
    SnapshotError,
    SnapshotFormatError,
    StorageError,
)
from dengine_sm.files import (
    DirectoryLock,
    make_directory,
    remove_directory,
    storage_errors,
    sync_path,
)
from dengine_sm.log._embedded import create_log, data_loss
from dengine_sm.node._finding import Finding
from dengine_sm.node._first_release import UPGRADING, archive, kv, log
from dengine_sm.node._first_release.convert import convert, logger, wrong_machine
from dengine_sm.plugins._loader.source import MachineSource

_KEPT = "before-upgrade"
_PARTS = ("log", "snapshots", "state_machine")
_ARCHIVE_NAME = re.compile(r"snapshot-\d{20}-\d{20}\.dsnap")

_NO_STATE = (
    "the backend files of release d706cf8 are not read. If they are intact, start that release on "
    "them and run 'dengine-sm snapshot' before the upgrade"
)


def locked(data_dir: Path) -> AbstractContextManager[None]:
    """Keep nodes of the first 0.1 preview out, by locking the log's directory as they do."""
    return DirectoryLock(data_dir / "log").held(is_reader=True)


def _is_of_cluster(data_dir: Path) -> bool:
    return (data_dir / "log" / "IDENTITY").exists()


def _is_committed(data_dir: Path) -> bool:
    return os.path.lexists(data_dir / UPGRADING / "log")


def check_log_engine(data_dir: Path, *, is_embedded: bool) -> None:
    """Refuse a directory that is in use, or that was written with another kind of log."""
    with locked(data_dir):
        was_embedded = (data_dir / "log" / "entries").exists() or _is_committed(data_dir)
        if _is_of_cluster(data_dir) if is_embedded else was_embedded:
            engine = "nats" if is_embedded else "embedded"
            raise ConfigError(
                f"{data_dir}: written by release d706cf8 with [log] engine = {engine!r}; start "
                "the node with that engine to upgrade it; nothing was changed"
            )


# Reading


def _archives(data_dir: Path) -> list[Path]:
    paths = (data_dir / "snapshots").glob("*.dsnap")
    return sorted(path for path in paths if _ARCHIVE_NAME.fullmatch(path.name))


def _newest_sound(data_dir: Path) -> tuple[Path | None, LogId]:
    for path in reversed(_archives(data_dir)):
        try:
            return path, archive.unpack_file(path).last_included
        except SnapshotFormatError:
            raise
        except SnapshotError as exc:
            logger.warning("this snapshot is not used: %s", exc)
    return None, LogId.ZERO


def _check_complete(data_dir: Path, snapshot: LogId) -> None:
    """Check that a snapshot and the log together have every acknowledged entry."""
    path, kept = data_dir / "log", range(1, 1)
    if any(path.glob("*")):
        kept = log.check(path)
    elif (data_dir / "state_machine").exists():
        raise data_loss(path, f"the commit log is missing, and {_NO_STATE}")
    if kept.start > snapshot.index + 1:
        text = f"begins at index {kept.start}, no sound snapshot reaches that, and {_NO_STATE}"
        raise data_loss(path, text)
    last = kept.stop - 1 or snapshot.index  # a snapshot without entries is a restored backup
    if (archives := _archives(data_dir)) and int(archives[-1].stem[-20:]) > last:
        raise data_loss(path, f"ends at index {last}, before {archives[-1].name}")


def _until_damage(data_dir: Path, snapshot: LogId) -> Iterator[EntryBlock]:
    with suppress(DataLossError):
        yield from log.read(data_dir / "log", snapshot.index + 1)


def _reach(data_dir: Path, snapshot: LogId) -> LogId:
    return max((block.last_id for block in _until_damage(data_dir, snapshot)), default=snapshot)


def _refuse_interrupted(data_dir: Path) -> None:
    if _is_committed(data_dir):
        text = "its upgrade from release d706cf8 was interrupted; start the node to finish it"
        raise StorageError(f"{data_dir}: {text}", path=data_dir)


def verify(data_dir: Path) -> Iterator[Finding]:
    """Read all snapshots and the log; change nothing."""
    _refuse_interrupted(data_dir)
    with locked(data_dir):
        newest = LogId.ZERO
        for path in _archives(data_dir):
            try:
                newest = archive.unpack_file(path).last_included
                yield Finding(path, newest)
            except (SnapshotError, StorageError) as exc:
                yield Finding(path, None, str(exc))
        if not _is_of_cluster(data_dir):
            try:
                _check_complete(data_dir, newest)
                yield Finding(data_dir / "log", _reach(data_dir, newest))
            except StorageError as exc:
                yield Finding(data_dir / "log", None, str(exc))


def survey(data_dir: Path) -> tuple[str, LogId | str, str]:
    """Examine an old data directory for `dengine-sm recover`, and return three findings.

    The first is the log's problem, or empty. The second is the last entry that can be recovered, or
    the reason why there is none. The third says why the stored state cannot be used.
    """
    _refuse_interrupted(data_dir)
    check_log_engine(data_dir, is_embedded=True)
    with locked(data_dir):
        problem, (_, snapshot) = "", _newest_sound(data_dir)
        try:
            _check_complete(data_dir, snapshot)
        except DataLossError as exc:
            problem = str(exc)
        last = _reach(data_dir, snapshot)
    nothing = f"{data_dir}: neither a snapshot nor the log from entry 1 on is readable"
    return problem, nothing if last == LogId.ZERO else last, f"{data_dir}: {_NO_STATE}"


# Migrating


async def migrate(
    data_dir: Path, source: MachineSource, now_ms: int, *, is_recovery: bool = False
) -> Path:
    """Convert a directory that the caller has locked; return where the original is kept.

    Args:
        data_dir: the data directory of a node with the embedded log.
        source: the node's state machine.
        now_ms: wall-clock time, from which the remaining TTLs count.
        is_recovery: discard the entries from the first damaged one on, instead of refusing.
    """
    work = data_dir / UPGRADING
    with locked(data_dir), storage_errors(data_dir, "upgrade"):
        if not _is_committed(data_dir):
            logger.warning("%s: written by release d706cf8; upgrading it", data_dir)
            _refuse_other_disks(data_dir)
            await in_thread(source.discard_tree, work)
            try:
                await _build(data_dir, source, now_ms, is_recovery)
            except BaseException:
                await in_thread(source.discard_tree, work)
                raise
            make_directory(data_dir / "log")
            _move(data_dir / "log", work / "log")
        kept = await in_thread(_finish, data_dir)
    logger.warning("%s: upgraded; the original files are in %s and may be deleted", data_dir, kept)
    return kept


def _refuse_other_disks(data_dir: Path) -> None:
    for path in (data_dir / name for name in _PARTS):
        if path.is_mount() or path.is_symlink():
            raise StorageError(
                f"{path}: a link or mount point, which the upgrade cannot replace; upgrade a copy "
                "made by 'cp -RL'; nothing was changed",
                path=path,
            )


async def _build(data_dir: Path, source: MachineSource, now_ms: int, is_recovery: bool) -> None:
    dsnap, base = await in_thread(_newest_sound, data_dir)
    if is_recovery:
        blocks = _until_damage(data_dir, base)
    else:
        await in_thread(_check_complete, data_dir, base)
        blocks = log.read(data_dir / "log", base.index + 1)
    is_application = (formats := source.formats())[0] and kv.NEW_FORMAT not in formats
    if dsnap is None and is_application and await in_thread(_is_store, data_dir):
        raise wrong_machine("a key-value store", repr(source.name))
    new = data_dir / UPGRADING / "new"
    snapshot, time_ms = await convert(source, dsnap, blocks, new / "snapshots", now_ms)
    await in_thread(create_log, new / "log", snapshot.metadata.last_included, (time_ms, 0))


def _is_store(data_dir: Path) -> bool:
    """Tell whether an old directory belongs to a key-value store.

    The old log names no machine, so this looks for key-value commands in it.
    """
    state = data_dir / "state_machine"
    if not state.exists() or (state / "application.manifest").exists():
        return False
    return any(any(map(kv.parse, block.payloads)) for block in _until_damage(data_dir, LogId.ZERO))


def _finish(data_dir: Path) -> Path:
    """Do the remaining renames of a committed migration; return where the old files are kept.

    The new log is moved into place first, because a node of the old release refuses to start on it.
    """
    work = data_dir / UPGRADING
    new = work / "new"
    if (new / "log").exists():
        if (data_dir / "log").exists():
            raise StorageError(
                f"{data_dir}: release d706cf8 has run here since the upgrade was interrupted, and "
                f"begun a second log. Move {data_dir / 'log'} away to finish the upgrade without "
                "its entries; nothing was changed",
                path=data_dir,
            )
        _move(new / "log", data_dir / "log")
    if (new / "snapshots").exists():
        _move_all(data_dir, [data_dir / "snapshots", data_dir / "state_machine"], work)
        _move(new / "snapshots", data_dir / "snapshots")
    remove_directory(new)
    kept = _unused(data_dir / _KEPT)
    _move(work, kept)
    return kept


def set_aside(data_dir: Path) -> None:
    """Move the files that the first 0.1 preview left in a cluster node's directory to a subfolder.

    They are no longer needed, because the shared log has the converted state.
    """
    if not _is_of_cluster(data_dir):
        return
    # IDENTITY is moved last, because the next start repeats these moves while that file is there.
    names = "state_machine", "log/POSITIONS", "log/LOCK", "log/IDENTITY"
    paths = [*_archives(data_dir), *(data_dir / name for name in names)]
    with locked(data_dir), storage_errors(data_dir, "upgrade"):
        _move_all(data_dir, paths, data_dir / _KEPT)
    logger.warning("the files of release d706cf8 are in %s and may be deleted", data_dir / _KEPT)


def _move_all(data_dir: Path, paths: Iterable[Path], aside: Path) -> None:
    for path in filter(Path.exists, paths):
        target = _unused(aside / path.relative_to(data_dir))
        make_directory(target.parent)
        _move(path, target)


def _unused(path: Path) -> Path:
    names = (path.with_name(f"{path.name}-{n}") if n > 1 else path for n in count(1))
    return next(name for name in names if not name.exists())


def _move(path: Path, target: Path) -> None:
    os.replace(path, target)
    sync_path(target.parent)
    sync_path(path.parent)

"""Verifies a backup file, the directory of a stopped node, or a continuous backup."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path

import attrs

from dengine_sm._base.format_names import check_known, other_machine
from dengine_sm._base.reporting.source_lines import raised_at
from dengine_sm._base.system.scratch import temporary_directory
from dengine_sm._base.system.shortage import is_shortage
from dengine_sm._tools.history.archive import check_archive, unpack_backup
from dengine_sm._tools.history.source import LogPosition
from dengine_sm._tools.recover import scratch_for
from dengine_sm.contract import LogId, SnapshotMetadata
from dengine_sm.errors import ConfigError, SnapshotError, StorageError, StorageFormatError
from dengine_sm.files import DirectoryLock, is_clutter, remove_directory, storage_errors
from dengine_sm.log._embedded import check_log, segment_paths
from dengine_sm.node._backup.reader import DAMAGE, InContinuousBackup, despite_expiry, in_target
from dengine_sm.node._finding import Finding
from dengine_sm.node._snapshots.trial_install import NotCheckedError, try_install
from dengine_sm.node._state import formats
from dengine_sm.node._state.data_directory import reached_in
from dengine_sm.node._state.noted_options import options_in, require_options
from dengine_sm.plugins._loader.source import MachineSource
from dengine_sm.snapshots import ByteStream, PublishedSnapshot, SnapshotStore, describe


@attrs.define
class Installer:
    """Tests snapshots by installing them in temporary directories, and records the outcome."""

    source: MachineSource
    installed: set[int] = attrs.field(factory=set)
    """The log index of each snapshot that the state machine has loaded successfully."""
    skipped: dict[int, str] = attrs.field(factory=dict)
    """Maps the log index of each snapshot that was not tested to its format. An older snapshot is
    not tested if the state machine does not declare its format as readable.
    """

    def install(self, snapshot: PublishedSnapshot, *, is_newest: bool = True) -> None:
        """Test that the state machine can load a snapshot whose checksums were verified.

        A snapshot other than the newest is skipped if the machine does not read its format.

        Raises:
            SnapshotError: the snapshot cannot be installed, or the install could not be tried.
            ConfigError: the snapshot belongs to another state machine.
        """
        index = snapshot.metadata.last_included.index
        format = snapshot.metadata.format
        if format not in (readable := self.source.formats()):
            if not is_newest:
                self.skipped[index] = format
                return
            if format.partition("/")[0] != readable[0].partition("/")[0]:
                text = other_machine("the snapshot", format, self.source.name, readable[0])
                raise ConfigError(text)

        require_options(self.source, snapshot.header.options)
        with scratch_for(self.source) as scratch:
            try:
                asyncio.run(try_install(self.source, snapshot, scratch / "trial"))
            except NotCheckedError as exc:
                raise SnapshotError(f"the install could not be tried in {scratch}: {exc}") from exc
            except SnapshotError as exc:
                place = raised_at(exc.__cause__ or exc)
                raise SnapshotError(str(exc).removesuffix(place) + place) from exc

        self.installed.add(index)


def check_backup(backup: ByteStream, installer: Installer | None = None) -> SnapshotMetadata:
    """Verify the checksums of a backup of any release, or of a snapshot of etcd.

    With an `installer`, also test that the state machine can load the backup.

    Raises:
        SnapshotError: it is damaged, of an unknown format, or the installer fails on it.
    """
    if installer:
        with temporary_directory() as scratch:
            snapshot = unpack_backup(backup, scratch)
            installer.install(snapshot)
            return snapshot.metadata
    return check_archive(backup)


def verify_directory(data_dir: Path, installer: Installer | None = None) -> Iterator[Finding]:
    """Read all snapshots and the log of a stopped node; change nothing.

    Raises:
        StorageError: a node is running in the directory, or it cannot be read.
    """
    with DirectoryLock(data_dir).held(is_reader=True):
        if formats.is_first_release(data_dir):
            from dengine_sm.node._first_release import directory as first_release

            findings = first_release.verify(data_dir)
        else:
            findings = _verify(data_dir, installer)

        text = "nothing was verified: it has no snapshot, and its log is stored elsewhere"
        yield next(findings, Finding(data_dir, None, f"{data_dir}: {text}"))
        yield from findings


def _verify(data_dir: Path, installer: Installer | None) -> Iterator[Finding]:
    if finding := _find_unknown(data_dir):
        yield finding
        return

    if installer:
        require_options(installer.source, options_in(data_dir))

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
            yield _damage(path, exc)

    log = data_dir / "log"
    names = {path.name for path in log.glob("*") if not is_clutter(path.name)}
    if not names or "SYNCED" in names or segment_paths(log):
        yield _verify_log(log, newest)
    elif "NODE" not in names:  # the file NODE shows that the entries are in a shared log
        yield Finding(
            log, None, f"{log}: not verified: an unknown kind of log, with {min(names)!r}"
        )


def _damage(path: Path, error: Exception) -> Finding:
    """Return the finding for a file that has failed its check.

    If a shortage of resources caused the error, the error is raised instead.
    """
    if is_shortage(error):
        raise error
    return Finding(path, None, str(error))


def _find_unknown(data_dir: Path) -> Finding | None:
    try:
        formats.refuse_foreign(data_dir)
        formats_by_path = formats.stored_formats(data_dir)
    except (SnapshotError, StorageError) as exc:
        return _damage(exc.path or data_dir, exc)

    for path, name in formats_by_path.items():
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
        return _damage(path, exc)

    before = segments[0].before
    last = segments[-1].last_id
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


@attrs.define
class Verified:
    """The result of verifying one branch of a continuous backup."""

    name: str
    branch: int
    oldest: LogPosition | None = None
    last: LogPosition | None = None
    """The last log entry that a restore can reach from the newest snapshot before any damage."""
    problems: list[str] = attrs.field(factory=list)
    notes: list[str] = attrs.field(factory=list)


def verify_continuous(
    where: str | Path,
    branch: int | None,
    report: Callable[[int], object],
    installer: Installer | None = None,
) -> Verified:
    """Verify every object of a continuous backup's branch, and of that branch's ancestors.

    `report` is called with the size of each part that was read, to show the progress.
    """

    def attempt() -> Verified:
        with (
            temporary_directory() as scratch,
            in_target(where, scratch, branch) as backup,
        ):
            return _verify_branch(backup, scratch / "verified", report, installer)

    return despite_expiry(attempt)


def _verify_branch(
    backup: InContinuousBackup,
    store: Path,
    report: Callable[[int], object],
    installer: Installer | None,
) -> Verified:
    starts = backup.starts()
    if installer:
        require_options(installer.source, backup.options_at(starts[-1].index))

    verified = Verified(backup.name, backup.branch.number)
    verified.oldest = LogPosition(starts[0].index, backup.time_at(starts[0]))
    for start in starts:
        try:
            snapshot = backup.fetch(start, store, report)
            if installer and snapshot:
                installer.install(snapshot, is_newest=start == starts[-1])
        except (*DAMAGE, StorageFormatError, SnapshotError) as exc:
            verified.problems.append(str(exc))
        remove_directory(store)

        if verified.last and verified.last.index >= start.index:
            continue

        # Read the log from this snapshot on. That normally happens once, for the oldest snapshot.
        # After damage in the log, it happens again for the first snapshot after the damage.
        verified.last = LogPosition(start.index, backup.time_at(start))
        try:
            for block in backup.blocks(start):
                verified.last = LogPosition(block.last_id.index, block.times[-1][0])
                report(sum(map(len, block.payloads)))
        except (*DAMAGE, StorageFormatError) as exc:
            verified.problems.append(str(exc))

    verified.problems += backup.catalog.damaged.values()
    verified.notes = [
        f"the object {name} is missing beside its parts. The writer may be uploading or deleting "
        "that snapshot; a restore does not need it"
        for name in backup.unfinished()
    ]
    verified.notes += filter(None, [backup.other_branches()])
    return verified

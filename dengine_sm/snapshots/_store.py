"""Publishes, lists and deletes the snapshots of a node."""

from __future__ import annotations

import logging
import os
import re
from contextlib import suppress
from pathlib import Path

import attrs

from dengine_sm._base.codec import encode
from dengine_sm._base.file_stamps import Stamp, new_stamp, stamp_of
from dengine_sm._base.shortage import is_shortage
from dengine_sm.contract import SnapshotMetadata
from dengine_sm.errors import SnapshotError, StorageError
from dengine_sm.files import (
    is_elsewhere,
    make_directory,
    remove_directory,
    storage_errors,
    sync_path,
    write_file,
)
from dengine_sm.snapshots._checksums import METADATA, checksum_of, mismatch, written_files
from dengine_sm.snapshots._metadata import refuse_reserved_names, sessions_in
from dengine_sm.snapshots._published import PublishedSnapshot, describe, own_files

_FINISHED = re.compile(r"[0-9]{20}-[0-9]{20}")
_UNFINISHED = re.compile(
    rf"({_FINISHED.pattern}|taken|fetched|restored|recovered|old|converted|state|trial)\.new"
)

logger = logging.getLogger("dengine_sm.snapshots")


@attrs.frozen
class _Staged(PublishedSnapshot):
    """A written snapshot that is being tested before it is published.

    Its checksum has to cover every file in its directory; no added file is ignored.
    """

    stamp: Stamp | None

    def files(self) -> list[Path]:
        return sorted(self.directory.iterdir())

    def verify(self) -> None:
        if checksum_of(self.directory) != self.metadata.checksum:
            raise mismatch(self.directory)


def _complete(directory: Path, metadata: SnapshotMetadata, sessions: bytes) -> str:
    """Sync the files that a machine has written for a snapshot, and add the metadata file.

    Return the name that the snapshot's directory gets among the node's finished snapshots.
    """
    try:
        refuse_reserved_names(directory)
    except SnapshotError as exc:
        # If the node had a session table, release 0.7.0 overwrote a machine's own file named
        # SNAPSHOT. A machine that never reads that file worked, so it gets only a warning.
        if not sessions or exc.path != directory / METADATA:
            raise
        logger.warning("%s. Until then, the node overwrites that file", exc)
    for path in directory.iterdir():
        sync_path(path)
    last = metadata.last_included
    content = [metadata.format, last.term, last.index, metadata.checksum]
    if sessions := sessions or sessions_in(directory):
        content = [2, *content, sessions]
    write_file(directory / METADATA, encode(content))
    return f"{last.term:020}-{last.index:020}"


class SnapshotStore:
    """The snapshots of a node."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._verified: tuple[bytes, Stamp | None] | None = None
        """The checksum and the file stamp of the snapshot that was verified last. While the stamp
        is unchanged, `publish` and `keep` need not read that snapshot again.
        """

    def open(self) -> None:
        """Create the directory, and delete what a crash left unfinished."""
        with storage_errors(self.directory, "open"):
            make_directory(self.directory)
            for path in self._named(_UNFINISHED):
                remove_directory(path)

    def _named(self, pattern: re.Pattern[str]) -> list[Path]:
        paths = self.directory.iterdir() if os.path.lexists(self.directory) else ()
        return [path for path in paths if pattern.fullmatch(path.name) and path.is_dir()]

    def new_directory(self, name: str) -> Path:
        """Return an empty directory for a snapshot to be written into."""
        path = self.directory / f"{name}.new"
        with storage_errors(path, "create"):
            # The store's directory may have been deleted to make room.
            if self.directory.parent.is_dir():
                make_directory(self.directory)
            remove_directory(path)
            path.mkdir()
        return path

    def stage(self, directory: Path, metadata: SnapshotMetadata, sessions: bytes) -> _Staged:
        """Put a written snapshot into an empty scratch store, for a trial that verifies it.

        Raises:
            SnapshotError: the directory has something else than regular files.
            StorageError: the disk refused.
        """
        with storage_errors(directory, "publish the snapshot"):
            target = self.directory / _complete(directory, metadata, sessions)
            stamp = new_stamp(written_files(directory))
            os.replace(directory, target)
        if not isinstance(metadata.checksum, bytes | bytearray):
            raise mismatch(directory)
        found = describe(target)
        return _Staged(found.metadata, target, found.size_bytes, stamp)

    def note_verified(self, staged: _Staged) -> None:
        """Note that a snapshot is verified, so `publish` and `keep` reread it only if changed."""
        self._verified = staged.metadata.checksum, staged.stamp

    def _is_verified(self, directory: Path, metadata: SnapshotMetadata) -> bool:
        with suppress(OSError, SnapshotError):
            return self._verified == (metadata.checksum, stamp_of(written_files(directory)))
        return False

    def publish(
        self, directory: Path, metadata: SnapshotMetadata, sessions: bytes = b""
    ) -> PublishedSnapshot:
        """Make a written snapshot durable, verify it, and put it in place in one step.

        A snapshot that was received or copied keeps its session table; a new one gets `sessions`.

        Raises:
            SnapshotError: what is on the disk does not match the checksum.
            StorageError: the disk refused.
        """
        with storage_errors(directory, "publish the snapshot"):
            target = self.directory / _complete(directory, metadata, sessions)
            if not self._is_verified(directory, metadata):
                stamp = new_stamp(written_files(directory))
                if checksum_of(directory) != metadata.checksum:
                    raise mismatch(directory)
                self._verified = metadata.checksum, stamp
            if target.is_symlink():
                os.replace(target, _kept_path(target))
            self.remove(target)
            os.replace(directory, target)
            sync_path(self.directory)
        return describe(target)

    def paths(self) -> list[Path]:
        """Return the directories of finished snapshots, damaged or not, and no stray files."""
        return self._named(_FINISHED)

    def list(self) -> list[PublishedSnapshot]:
        """Return the snapshots whose metadata is readable, newest first."""
        found = []
        with storage_errors(self.directory, "read"):
            paths = self.paths()
        for path in paths:
            try:
                found.append(describe(path))
            except (SnapshotError, StorageError) as exc:
                if is_shortage(exc):
                    raise
                if path.exists():  # otherwise the node has just deleted this snapshot
                    logger.warning("this snapshot is not used: %s", exc)
        return sorted(found, key=lambda one: one.metadata.last_included, reverse=True)

    def keep(self, count: int, also: PublishedSnapshot | None = None) -> int:
        """Keep the newest `count` undamaged snapshots, and delete the older snapshots.

        If `also` is older than those, only the snapshots before `also` are deleted.

        Returns:
            The last log index of the oldest snapshot that is kept. If there are fewer than `count`
            undamaged snapshots, nothing is deleted and the result is 0.
        """
        for snapshot in self.list():
            try:
                # The oldest snapshot that is kept is always read, because the log is purged up to
                # it.
                if count == 1 or not self._is_verified(snapshot.directory, snapshot.metadata):
                    snapshot.verify()
                count -= 1
            except SnapshotError as exc:
                logger.warning("this snapshot is not used: %s", exc)
            if not count:
                break
        else:
            return 0
        if also is not None and also.directory < snapshot.directory:
            snapshot = also
        with storage_errors(self.directory, "delete old snapshots"):
            for path in self.paths():
                if path < snapshot.directory:
                    self.remove(path)
        return snapshot.metadata.last_included.index

    def remove(self, path: Path) -> None:
        """Delete a snapshot atomically, so that a crash never leaves a partial snapshot."""
        if path.exists() and not is_elsewhere(path):
            if foreign := {*path.iterdir()} - {*own_files(path)}:
                make_directory(kept := _kept_path(path))
                for one in foreign:
                    os.replace(one, kept / one.name)
                logger.warning("%s: files that are no part of it were moved to %s", path, kept)
            aside = path.with_suffix(".new")
            remove_directory(aside)
            os.replace(path, aside)
            remove_directory(aside)


def _kept_path(snapshot: Path) -> Path:
    """Return an unused path beside a snapshot, for things that must outlive its deletion.

    Files that other programs have put into the snapshot's directory are moved there. So is a
    symbolic link that stands in place of that directory.
    """
    return snapshot.with_name(f"kept-from-{snapshot.name}-{os.urandom(4).hex()}")

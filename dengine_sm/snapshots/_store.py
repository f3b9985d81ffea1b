"""Publishes, lists and deletes the snapshots of a node.

A snapshot is written into a directory whose name ends with `.new`. To *publish* it is to sync and
verify it, and to rename that directory. A *stamp* is the inodes, sizes and times of its files,
which show without a read whether the files appear unchanged.
"""

from __future__ import annotations

import logging
import os
import re
import secrets
from collections.abc import Iterator
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path

import attrs

from dengine_sm._base.codec import encode
from dengine_sm._base.system.shortage import is_shortage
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
from dengine_sm.snapshots._archive import send_files, send_hashed
from dengine_sm.snapshots._checksums import METADATA, checksum_of, mismatch, written_files
from dengine_sm.snapshots._crc import Hashed, match_only_file
from dengine_sm.snapshots._file_stamps import Stamp, new_stamp, stamp_of
from dengine_sm.snapshots._metadata import refuse_reserved_names, sessions_in
from dengine_sm.snapshots._published import PublishedSnapshot, describe, own_files

_FINISHED = re.compile(r"[0-9]{20}-[0-9]{20}")
_UNFINISHED = re.compile(
    rf"({_FINISHED.pattern}|taken|fetched|restored|recovered|old|converted|state|trial)\.new"
)

logger = logging.getLogger("dengine_sm.snapshots")


class Skip(Enum):
    """When `SnapshotStore.verify` need not read a snapshot that the store has verified before."""

    NEVER = auto()
    IF_UNCHANGED = auto()
    """The files have the same inodes, sizes and times as when they were published."""
    IF_VERIFIED = auto()


@attrs.frozen
class _Verified:
    """What a store remembers of a snapshot that has matched its checksum."""

    checksum: bytes
    stamp: Stamp | None = None
    hashed: Hashed | None = None

    def stamps(self, snapshot: PublishedSnapshot) -> bool:
        """Tell whether the snapshot's files still match `stamp`, and so appear unchanged."""
        with suppress(OSError, SnapshotError):
            return self.stamp == stamp_of(written_files(snapshot.directory))
        return False


@attrs.frozen
class _Unpublished(PublishedSnapshot):
    """A written snapshot, whose checksum has to cover every file; no added file is ignored."""

    hashed: Hashed | None = attrs.field(default=None, kw_only=True)
    """The checksum and CRC that a built-in machine has computed while writing; otherwise None."""

    def files(self) -> list[Path]:
        return sorted(self.directory.iterdir())

    def verify(self) -> None:
        if checksum_of(self.directory) != self.metadata.checksum:
            raise mismatch(self.directory)


@attrs.frozen
class _Staged(_Unpublished):
    """A written snapshot that is being tested before it is published."""

    stamp: Stamp | None


def _complete(directory: Path, metadata: SnapshotMetadata, sessions: bytes) -> str:
    """Sync the files that a machine has written for a snapshot, and add the metadata file.

    Return the name that the snapshot's directory gets among the node's finished snapshots.
    """
    refuse_reserved_names(directory)

    for path in directory.iterdir():
        sync_path(path)

    last = metadata.last_included
    content = [metadata.format, last.term, last.index, metadata.checksum]
    sessions = sessions or sessions_in(directory)
    if sessions:
        content = [2, *content, sessions]

    write_file(directory / METADATA, encode(content))
    return _name_of(metadata)


def _name_of(metadata: SnapshotMetadata) -> str:
    last = metadata.last_included
    return f"{last.term:020}-{last.index:020}"


class SnapshotStore:
    """The snapshots of a node."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.compares_crcs = False
        """Whether a snapshot that was hashed once is checked by its CRC; see `_crc.py`."""
        self._verified: dict[str, _Verified] = {}
        """What this store has verified, by the name of each finished snapshot's directory."""

    def open(self) -> None:
        """Create the store's directory, and delete the snapshots that a crash left unfinished."""
        self._verified.clear()  # a node that starts again verifies anew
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

    def new_scratch(self) -> Path:
        """Return an empty directory that no other caller gets, and that the next start deletes."""
        # The name is that of an unfinished snapshot, so that a process of 0.15.0 deletes it too.
        return self.new_directory(f"{0:020d}-{secrets.randbits(63):020d}")

    def stage(self, directory: Path, metadata: SnapshotMetadata, sessions: bytes) -> _Staged:
        """Move a written snapshot into this store without verifying it.

        This store must be an empty scratch store, on which a trial then verifies the snapshot.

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
        described = describe(target)
        return _Staged(described.metadata, target, described.size_bytes, stamp)

    def note_verified(self, staged: PublishedSnapshot) -> None:
        """Remember that a snapshot was verified by a trial, or by a machine that has loaded it.

        `verify` then need not read it again, if its argument `skip` allows that.
        """
        stamp = staged.stamp if isinstance(staged, _Staged) else None
        self._verified[staged.directory.name] = _Verified(staged.metadata.checksum, stamp)

    def verify(self, snapshot: PublishedSnapshot, skip: Skip = Skip.NEVER) -> None:
        """Compare a snapshot with its checksum, unless `skip` lets an earlier result stand.

        Raises:
            SnapshotError: the snapshot is damaged.
            StorageError: the process is short of file descriptors or memory.
        """
        name = _name_of(snapshot.metadata)
        earlier = self._verified.get(name)
        if earlier is None or earlier.checksum != snapshot.metadata.checksum:
            earlier = _Verified(snapshot.metadata.checksum)
        elif skip is Skip.IF_VERIFIED or (skip is Skip.IF_UNCHANGED and earlier.stamps(snapshot)):
            return

        # A stamp is taken before the files are read, so that it also shows a write during the read.
        if isinstance(snapshot, _Unpublished):
            stamp = new_stamp(written_files(snapshot.directory))
            earlier = _Verified(earlier.checksum, stamp, snapshot.hashed or earlier.hashed)

        hashed = None
        if self.compares_crcs:
            hashed = match_only_file(snapshot.directory, earlier.checksum, earlier.hashed)
        if hashed is None:
            self._verified.pop(name, None)
            snapshot.verify()
        self._verified[name] = attrs.evolve(earlier, hashed=hashed)

    def send_files(self, directory: Path, *, checksum: bytes | None = None) -> Iterator[bytes]:
        """Yield a snapshot as a tar archive, as the function `send_files` does.

        If `verify` has computed a CRC for this `checksum`, the faster CRC is compared instead.
        """
        verified = self._verified.get(directory.name)
        if verified and verified.hashed and verified.checksum == checksum:
            return send_hashed(directory, verified.hashed)
        return send_files(directory, checksum=checksum)

    def publish(
        self,
        directory: Path,
        metadata: SnapshotMetadata,
        sessions: bytes = b"",
        hashed: Hashed | None = None,
    ) -> PublishedSnapshot:
        """Make a written snapshot durable, verify it, and put it in place in one step.

        A snapshot that was received or copied keeps its session table; a new one gets `sessions`.
        `hashed` comes from the built-in machine that has written the snapshot.

        Raises:
            SnapshotError: what is on the disk does not match the checksum.
            StorageError: the disk refused.
        """
        with storage_errors(directory, "publish the snapshot"):
            target = self.directory / _complete(directory, metadata, sessions)
            written = _Unpublished(metadata, directory, size_bytes=0, hashed=hashed)
            self.verify(written, Skip.IF_UNCHANGED)
            if target.is_symlink():
                os.replace(target, _kept_path(target))
            _delete(target)
            os.replace(directory, target)
            sync_path(self.directory)
        return describe(target)

    def paths(self) -> list[Path]:
        """Return the directories of finished snapshots, damaged or not, and no stray files."""
        return self._named(_FINISHED)

    def list(self) -> list[PublishedSnapshot]:
        """Return the snapshots whose metadata is readable, newest first."""
        snapshots = []
        with storage_errors(self.directory, "read"):
            paths = self.paths()

        for path in paths:
            try:
                snapshots.append(describe(path))
            except (SnapshotError, StorageError) as exc:
                if is_shortage(exc):
                    raise
                if path.exists():  # otherwise the node has just deleted this snapshot
                    logger.warning("this snapshot is not used: %s", exc)

        return sorted(snapshots, key=lambda snapshot: snapshot.metadata.last_included, reverse=True)

    def keep(
        self, count: int, also: PublishedSnapshot | None = None, *, trusts_verified: bool = False
    ) -> int:
        """Keep the newest `count` undamaged snapshots, and delete the older snapshots.

        If `also` is older than those, only the snapshots before `also` are deleted. If it
        is damaged, its newest undamaged predecessor takes its place. With `trusts_verified`, a
        snapshot that this store has verified before is not read again.

        Returns:
            The last log index of the oldest snapshot that is kept. If there are fewer than `count`
            undamaged snapshots, or none can take the place of `also`, nothing is deleted and the
            result is 0.
        """
        listed = self.list()
        for place, snapshot in enumerate(listed):
            # The newest snapshot has just been verified, so it is read only if it has changed. But
            # the oldest one to keep is read even if it is also the newest, because a rebuild falls
            # back on it once the log before it is purged.
            skip = Skip.IF_UNCHANGED if place == 0 and count > 1 else Skip.NEVER
            if self._is_sound(snapshot, Skip.IF_VERIFIED if trusts_verified else skip):
                count -= 1
            if not count:
                break
        else:
            return 0

        if also is not None and also.directory < snapshot.directory:
            candidates = (older for older in listed if older.directory <= also.directory)
            if (oldest := next(filter(self._is_sound, candidates), None)) is None:
                return 0
            snapshot = oldest

        with storage_errors(self.directory, "delete old snapshots"):
            for path in self.paths():
                if path < snapshot.directory:
                    self.remove(path)

        return snapshot.metadata.last_included.index

    def _is_sound(self, snapshot: PublishedSnapshot, skip: Skip = Skip.NEVER) -> bool:
        try:
            self.verify(snapshot, skip)
        except SnapshotError as exc:
            logger.warning("this snapshot is not used: %s", exc)
            return False
        return True

    def remove(self, path: Path) -> None:
        """Delete a snapshot atomically, so that a crash never leaves a partial snapshot."""
        self._verified.pop(path.name, None)
        _delete(path)


def _delete(path: Path) -> None:
    if path.exists() and not is_elsewhere(path):
        if foreign := {*path.iterdir()} - {*own_files(path)}:
            kept = _kept_path(path)
            make_directory(kept)
            for file in foreign:
                os.replace(file, kept / file.name)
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

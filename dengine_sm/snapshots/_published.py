"""A finished snapshot: what its metadata says, its files, and their verification."""

from __future__ import annotations

from pathlib import Path

import attrs

from dengine_sm._base.system.shortage import is_shortage, suppress_unless_shortage
from dengine_sm.contract import SnapshotMetadata
from dengine_sm.errors import SnapshotError, StorageError
from dengine_sm.files import is_clutter, storage_errors
from dengine_sm.snapshots._checksums import (
    METADATA,
    checksum_of,
    combined_checksum,
    covered_names,
    digest_of,
    mismatch,
)
from dengine_sm.snapshots._header import BackupHeader
from dengine_sm.snapshots._metadata import content_of


@attrs.frozen
class PublishedSnapshot:
    """A finished snapshot in a `SnapshotStore`."""

    metadata: SnapshotMetadata
    directory: Path
    size_bytes: int
    header: BackupHeader = attrs.field(factory=BackupHeader, kw_only=True)
    """What the snapshot takes along into a new log; empty in a node's own `SnapshotStore`."""

    def files(self) -> list[Path]:
        """Return the snapshot's files, without any that other programs have added."""
        return own_files(self.directory)

    def verify(self) -> None:
        """Read all files of the snapshot, and compare them with its checksum.

        Raises:
            SnapshotError: the snapshot is damaged.
            StorageError: the process is short of file descriptors or memory.
        """
        try:
            with storage_errors(self.directory, "read the snapshot"):
                if covered_names(self.directory, self.metadata.checksum) is not None:
                    return
                # If a file is unreadable, this raises an error that names it.
                checksum_of(self.directory)
        except StorageError as exc:
            if is_shortage(exc):
                raise
            raise SnapshotError(str(exc), path=self.directory) from exc
        raise mismatch(self.directory)

    def copy_to(self, directory: Path) -> None:
        """Copy the snapshot's files into an empty directory, and verify them in the same pass.

        Raises:
            SnapshotError: the snapshot is damaged.
            OSError: the disk refused.
        """
        files = []
        for path in self.files():
            with open(directory / path.name, "xb") as copy:
                files.append(digest_of(path, copy))
        if (
            combined_checksum(file for file in files if file.name != METADATA)
            != self.metadata.checksum
        ):
            raise mismatch(self.directory)


def describe(directory: Path) -> PublishedSnapshot:
    """Return a snapshot as its metadata describes it; nothing is verified.

    Raises:
        SnapshotError, StorageError: the metadata is not readable.
    """
    path = directory / METADATA
    with storage_errors(path, "read"):
        metadata, _ = content_of(path.read_bytes(), path)
        size = sum(path.stat().st_size for path in directory.iterdir() if path.is_file())
    return PublishedSnapshot(metadata, directory, size)


def own_files(directory: Path) -> list[Path]:
    """Return the files of a snapshot, without any that other programs have added to its folder."""
    paths = sorted(directory.iterdir())
    if len(paths) > 2 or any(is_clutter(path.name) for path in paths):
        with suppress_unless_shortage(SnapshotError, StorageError):
            names = covered_names(directory, describe(directory).metadata.checksum) or ()
            own_names = {METADATA, *names}
            return [path for path in paths if path.name in own_names]
    return [path for path in paths if path.is_file() and not is_clutter(path.name)]

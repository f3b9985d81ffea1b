"""Reads backup files: archives, the `.dsnap` files of release d706cf8, and snapshots of etcd."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from io import FileIO
from pathlib import Path

import attrs

from dengine_sm._base.format_names import check_known
from dengine_sm._base.system.scratch import temporary_directory
from dengine_sm._tools.history import bolt
from dengine_sm._tools.history.compression import decompressed
from dengine_sm.contract import SnapshotMetadata
from dengine_sm.errors import SnapshotError
from dengine_sm.files import storage_errors
from dengine_sm.snapshots import (
    ByteStream,
    PublishedSnapshot,
    SnapshotStore,
    describe,
    receive_files,
    verify_archive,
)
from dengine_sm.snapshots._header import split_header
from dengine_sm.snapshots._stream import Resumed

logger = logging.getLogger("dengine_sm.snapshots")


class _Backup(Resumed):
    """Wraps a backup's stream, decompresses it, and detects its format from the first bytes.

    `read` returns those bytes again, so the caller gets the stream from its start. It leaves out
    only the backup's header.
    """

    def __init__(self, stream: ByteStream) -> None:
        content = decompressed(stream)
        self.header, head = split_header(content)
        super().__init__(head, content)

        # A tar archive begins with a file's name, padded with zeros, so it may begin with "DSNP".
        # In a `.dsnap` file, the version follows those letters, and it is never 0.
        self.is_dsnap = head.startswith(b"DSNP\0") and not head.startswith(b"DSNP\0\0")
        self.is_etcd = head.startswith(bolt.MAGIC, bolt.MAGIC_AT)


@contextmanager
def open_backup(
    file: Path, opener: Callable[[Path], AbstractContextManager[ByteStream]] = FileIO
) -> Iterator[ByteStream]:
    """Open a backup file, and add its path to the errors that the `with` block raises."""
    with storage_errors(file, "read"), opener(file) as stream:
        try:
            yield stream
        except SnapshotError as exc:
            raise SnapshotError(f"{file}: {exc}", path=file) from exc


def check_archive(backup: ByteStream) -> SnapshotMetadata:
    """Compare a backup with its checksums, or raise `SnapshotError`."""
    stream = _Backup(backup)
    if stream.is_dsnap:
        from dengine_sm.node._first_release.convert import check_backup

        return check_backup(stream)
    if stream.is_etcd:
        with temporary_directory() as scratch:
            return attrs.evolve(_convert_etcd(stream, scratch)[0], format="etcd")
    metadata = verify_archive(stream)
    check_known(metadata.format)
    return metadata


def unpack_backup(stream: ByteStream, directory: Path) -> PublishedSnapshot:
    """Publish a backup of any supported format as a snapshot in a new store in `directory`.

    A warning is logged for each part of an etcd snapshot that could not be imported.
    """
    backup = _Backup(stream)
    store = SnapshotStore(directory)
    store.open()
    if backup.is_dsnap:
        from dengine_sm.node._first_release.convert import convert_backup

        return convert_backup(backup, store, time.time_ns() // 10**6)

    snapshot_dir = store.new_directory("restored")
    if backup.is_etcd:
        metadata, losses = _convert_etcd(backup, snapshot_dir)
    else:
        receive_files(backup, snapshot_dir)
        metadata = describe(snapshot_dir).metadata
        losses = []
        check_known(metadata.format)

    for loss in losses:
        logger.warning("%s", loss)

    return attrs.evolve(store.publish(snapshot_dir, metadata), header=backup.header)


def _convert_etcd(backup: _Backup, directory: Path) -> tuple[SnapshotMetadata, list[str]]:
    """Convert a snapshot of etcd into `directory`; the result is as for `etcd_import.from_etcd`.

    The stream is first copied to a temporary file, because the conversion needs random access.
    """
    from dengine_sm._tools.history import etcd_import

    path = directory / "etcd.db"
    with storage_errors(path, "write"):
        with open(path, "xb") as file:
            while chunk := backup.read(1 << 20):
                file.write(chunk)
        metadata_and_losses = etcd_import.from_etcd(path, directory)
        path.unlink()
    return metadata_and_losses

"""Reads the directory of an `ApplicationStateMachine` that ran without a node, and never writes.

The first preview stored `application.manifest`, a checkpoint with the file `records.cbor`, and a
log like that of its node.

The later releases up to 0.14.0 stored `application.journal`, and left those files as they were.
After `_JOURNAL_MAGIC`, each frame of the journal has the size of its content, the CRC-32 of the
content, the CRC-32 of these 12 bytes, and the content. The first frame is a checkpoint, and each
further one a list of entries.

A checkpoint is a CBOR sequence: `[format, [term, index], time_ms]`, and then one byte string for
each record. An entry is `[index, term, time_ms, command]`.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from hashlib import sha256
from pathlib import Path
from typing import Protocol
from zlib import crc32

from dengine_sm._base.codec import decode_any, decode_prefix
from dengine_sm.contract import Entry
from dengine_sm.errors import CorruptionError, StorageFormatError
from dengine_sm.node._first_release import log

_JOURNAL_MAGIC = b"dengine-sm application journal/1\n"
_FRAME_HEADER = struct.Struct(">QII")

StoredEntry = tuple[int, int, int, bytes]


class PreviewApplication(Protocol):
    """The two methods of the first preview's `Application` that build its state."""

    def load(self, records: Iterable[bytes], /) -> object:
        """Replace the state with the records that `dump` has returned."""

    def apply(self, entry: Entry, /) -> object:
        """Run one command."""


def fill(application: PreviewApplication, directory: Path, format: str) -> None:
    """Load the checkpoint of a directory into an application, and apply the later entries."""
    journal = directory / "application.journal"
    if journal.exists():
        checkpoint, entries = _read_journal(journal)
    else:
        checkpoint, entries = _read_first_layout(directory, format)

    time_ms = 0
    if checkpoint is not None:
        header, *records = decode_any(b"\x9f" + checkpoint + b"\xff")  # as one CBOR array
        stored_format, _, time_ms = header
        _require_format(directory, stored_format, format)
        application.load(iter(records))

    for index, term, stamped_ms, command in entries:
        time_ms = max(time_ms, stamped_ms)  # an application's time never decreased
        if command:
            application.apply(Entry(index, term, time_ms, time_ms, command))


def _require_format(directory: Path, stored: str, expected: str) -> None:
    if stored != expected:
        text = f"{directory}: has format {stored!r}, expected {expected!r}"
        raise StorageFormatError(text, path=directory, expected=expected, observed=stored)


def _read_journal(path: Path) -> tuple[bytes | None, list[StoredEntry]]:
    """Return the checkpoint of a journal, and the entries that were applied after it."""
    frames = [*_journal_frames(path)]
    if not frames:
        raise CorruptionError(f"{path}: damaged: its checkpoint is incomplete", path=path)

    checkpoint, *chunks = frames
    return checkpoint, [entry for chunk in chunks for entry in decode_any(chunk)]


def _journal_frames(path: Path) -> Iterator[bytes]:
    """Yield the content of each frame, except of a last one whose write was interrupted."""
    data = log._read(path)
    if not data.startswith(_JOURNAL_MAGIC):
        raise StorageFormatError(f"{path}: does not begin with {_JOURNAL_MAGIC!r}", path=path)

    offset = len(_JOURNAL_MAGIC)
    written = len(data.rstrip(b"\0"))  # a power failure can leave zeros after the last frame
    while offset < written and offset + _FRAME_HEADER.size <= len(data):
        size, content_crc, header_crc = _FRAME_HEADER.unpack_from(data, offset)
        start = offset + _FRAME_HEADER.size
        content = data[start : start + size]

        is_header_sound = crc32(data[offset : start - 4]) == header_crc
        if is_header_sound and len(content) < size:
            return
        if not is_header_sound or crc32(content) != content_crc:
            raise CorruptionError(f"{path}: damaged at byte {offset}", path=path, offset=offset)

        yield content
        offset = start + size


def _read_first_layout(directory: Path, format: str) -> tuple[bytes | None, list[StoredEntry]]:
    """Return the checkpoint, if there is one, and the entries that were applied after it."""
    manifest = decode_prefix(log.read_checked(directory / "application.manifest"))
    if manifest[:2] != ["dengine-sm application", 1]:
        text = f"{directory}: has the unknown format {manifest[:2]!r:.80}"
        raise StorageFormatError(text, path=directory)

    stored_format, has_log, first_frame, _, checkpoint_name, checksum, _ = manifest[2:]
    _require_format(directory, stored_format, format)

    entries: list[StoredEntry] = []
    for frame in _log_frames(directory / "log", first_frame) if has_log else ():
        match decode_prefix(frame):
            case [0, chunk]:  # any other frame only moves the id of the last applied entry
                entries += chunk

    if not checkpoint_name:
        return None, entries
    return _read_checkpoint(directory / checkpoint_name, checksum), entries


def _read_checkpoint(directory: Path, checksum: bytes) -> bytes:
    manifest = log._read(directory / "manifest.cbor")
    records = log._read(directory / "records.cbor")

    files = [["records.cbor", len(records), sha256(records).digest()]]
    if sha256(manifest).digest() != checksum or decode_prefix(manifest)[4] != files:
        raise CorruptionError(f"{directory}: its checksum does not match", path=directory)
    return records


def _log_frames(directory: Path, needed: int) -> Iterator[bytes]:
    """Yield the payloads of a log's frames, from the number `needed` on."""
    for path in log._segments(directory).values():
        data = log._read(path)
        offset = log._SEGMENT.size
        generation, _ = log._fields(path, data[:offset], log._SEGMENT, b"DSMS")

        while frame := log._frame_at(data, offset, generation):
            number, payload = frame
            offset += log._FRAME.size + len(payload)
            if number == needed:
                needed += 1
                yield payload

    mark = directory / "SYNCED"
    first_unsynced = log._fields(mark, log._read(mark), log._SYNCED, b"DSMM")[2]
    if needed < first_unsynced:
        raise CorruptionError(f"{directory}: frame {needed} is damaged or missing", path=directory)

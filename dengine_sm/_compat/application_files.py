"""Reads the directory of an `ApplicationStateMachine` of the first 0.1 preview, without writing."""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path
from typing import Any

from dengine_sm._base.codec import decode_prefix
from dengine_sm._compat.stored import log
from dengine_sm.errors import CorruptionError, StorageFormatError


def read(directory: Path, format: str) -> tuple[bytes | None, list[Any]]:
    """Return the records of the checkpoint, if there is one, and the entries applied since."""
    manifest = decode_prefix(log.read_checked(directory / "application.manifest"))
    if manifest[:3] != (expected := ["dengine-sm application", 1, format]):
        text = f"{directory}: has format {manifest[:3]}, expected {expected}"
        raise StorageFormatError(text, path=directory, expected=format, observed=str(manifest[2]))
    is_complete, needed, _, checkpoint, checksum, _ = manifest[3:]
    rows = []
    for frame in _frames(directory / "log", needed) if is_complete else ():
        match decode_prefix(frame):
            case [0, entries]:
                rows += entries
            case [1, [term, index], _]:  # only the applied id moved
                rows.append([index, term, 0, b""])
    return (_records(directory / checkpoint, checksum) if checkpoint else None), rows


def _records(checkpoint: Path, checksum: bytes) -> bytes:
    manifest, records = (log._read(checkpoint / f"{name}.cbor") for name in ("manifest", "records"))
    listed = [["records.cbor", len(records), sha256(records).digest()]]
    if sha256(manifest).digest() != checksum or decode_prefix(manifest)[4] != listed:
        raise CorruptionError(f"{checkpoint}: its checksum does not match", path=checkpoint)
    return records


def _frames(directory: Path, needed: int) -> Iterator[bytes]:
    for path in log._segments(directory).values():
        data, offset = log._read(path), log._SEGMENT.size
        generation, _ = log._fields(path, data[:offset], log._SEGMENT, b"DSMS")
        while frame := log._frame_at(data, offset, generation):
            number, payload = frame
            offset += log._FRAME.size + len(payload)
            if number == needed:
                needed += 1
                yield payload
    mark = directory / "SYNCED"
    if log._fields(mark, log._read(mark), log._SYNCED, b"DSMM")[2] > needed:
        raise CorruptionError(f"{directory}: frame {needed} is damaged or missing", path=directory)

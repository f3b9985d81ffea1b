"""Reads the embedded log of the first 0.1 preview, with all its checksums, and never writes."""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from zlib import crc32

from dengine_sm._base.codec import decode_prefix
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import DataLossError, StorageFormatError
from dengine_sm.files import storage_errors
from dengine_sm.log._embedded import data_loss

_SEGMENT = struct.Struct(">4sIQQ4xI")
_SYNCED = struct.Struct(">4sIQQQQQ12xI")
_START = struct.Struct(">BQQ")
_FRAME = struct.Struct(">4sIQII")
_PLACE = struct.Struct(">IQIQQ")
_SEGMENT_NAME = re.compile(r"(\d{8})-(\d{20})\.seg")
_SECTOR = bytes(512)


def read_checked(path: Path) -> bytes:
    """Return the payload of a small file with length and checksum.

    Raises:
        DataLossError: the file is damaged or missing.
    """
    data = _read(path)
    payload = data[12:]
    size = len(payload).to_bytes(4, "big")
    if data[:12] != b"DSMC" + size + crc32(size + payload).to_bytes(4, "big"):
        raise data_loss(path, "damaged: its checksum does not match")
    return payload


def check(directory: Path) -> range:
    """Check every byte of a log, and return the indices of its entries.

    Raises:
        DataLossError: an acknowledged entry is damaged or missing.
        StorageFormatError: a file has an unknown version.
    """
    if not _is_created(directory / "META"):
        return range(1, 1)
    entries = directory / "entries"
    _, generation, first = _START.unpack(read_checked(entries / "START"))
    synced = _fields(entries / "SYNCED", _read(entries / "SYNCED"), _SYNCED, b"DSMM")
    segments = _segments(entries)
    if first not in segments:
        raise data_loss(entries, f"the segment that begins with entry {first} is missing")
    stop = first + sum(map(len, read(directory, first)))
    if (synced[0], synced[2]) > (generation, stop):
        raise data_loss(entries, f"acknowledged entries from index {stop} on cannot be read")
    return range(first, stop)


def read(directory: Path, needed: int) -> Iterator[EntryBlock]:
    """Yield the entries from an index on; an unfinished last append is left out.

    Raises:
        DataLossError: the next entry is damaged or missing.
    """
    segments = _segments(directory / "entries")
    index = max((first for first in segments if first <= needed), default=needed)
    for first, path in [one for one in segments.items() if one[0] >= index]:
        if first != index:
            raise data_loss(path, f"entries {index} to {first - 1} before it cannot be read")
        for block in _read_segment(path, first):
            index += len(block)
            if index > needed:
                yield EntryBlock.of(block[max(0, needed - block.first_index) :])


def _is_created(meta: Path) -> bool:
    match decode_prefix(read_checked(meta)):
        case ["dengine-sm-embedded-log", 1, _, _, is_created]:
            return bool(is_created)
        case other:
            expected = "'dengine-sm-embedded-log' version 1; nothing was changed"
            raise StorageFormatError(
                f"{meta}: has format {other!r:.60}, expected {expected}", path=meta
            )


def _segments(entries: Path) -> dict[int, Path]:
    """Return the segments by first index, without those that an interrupted purge left."""
    names = filter(None, (_SEGMENT_NAME.fullmatch(path.name) for path in entries.glob("*.seg")))
    found = sorted((int(name[1]), int(name[2]), entries / name[0]) for name in names)
    try:
        _, current, start = _START.unpack(read_checked(entries / "START"))
    except DataLossError:  # `check` reports a damaged START file; a recovery does without it
        current, start = found[-1][0] if found else 0, 0
    return {first: path for age, first, path in found if age == current and first >= start}


def _read_segment(path: Path, index: int) -> Iterator[EntryBlock]:
    data = _read(path)
    generation, _ = _fields(path, data[: _SEGMENT.size], _SEGMENT, b"DSMS")
    offset = _SEGMENT.size
    while frame := _frame_at(data, offset, generation):
        first, payload = frame
        if first != index:
            raise data_loss(path, f"has entry {first} at offset {offset}, expected {index}")
        term, time_ms, commands = decode_prefix(payload)
        yield EntryBlock(index, term, [(time_ms, 0)] * len(commands), commands)
        index += len(commands)
        offset += _FRAME.size + len(payload)
    # A power failure may leave a later frame, but only after a sector that was never written.
    for later in re.compile(b"DSMF").finditer(data, offset + 1):
        if _frame_at(data, later.start(), generation):
            sectors = range(offset + -offset % 512, later.start() - 511, 512)
            if not any(data.startswith(_SECTOR, at) for at in sectors):
                raise data_loss(path, f"damaged at offset {offset}, with entries after it")
            return


def _frame_at(data: bytes, offset: int, generation: int) -> tuple[int, bytes] | None:
    """Return the first index and the payload of the frame at `offset`; None if it is not valid."""
    start = offset + _FRAME.size
    if start > len(data):
        return None
    magic, size, first, count, crc = _FRAME.unpack_from(data, offset)
    if magic != b"DSMF" or start + size > len(data):
        return None
    payload = data[start : start + size]
    place = _PLACE.pack(size, first, count, generation, offset)
    return (first, payload) if crc == crc32(place, crc32(payload)) else None


def _fields(path: Path, data: bytes, layout: struct.Struct, magic: bytes) -> list[Any]:
    """Verify a file's header, and return its fields between the version and the checksum."""
    is_whole = len(data) == layout.size and data.startswith(magic)
    if not is_whole or crc32(data[:-4]) != int.from_bytes(data[-4:], "big"):
        raise data_loss(path, "the header is damaged")
    _, version, *fields, _ = layout.unpack(data)
    if version != 1:
        text = f"{path}: has log format version {version}, expected version 1; nothing was changed"
        raise StorageFormatError(text, path=path)
    return fields


def _read(path: Path) -> bytes:
    with storage_errors(path, "read"):
        try:
            return path.read_bytes()
        except FileNotFoundError:
            raise data_loss(path, "the file is missing") from None

"""The file of an `ApplicationStateMachine`: a checkpoint, then the chunks applied since.

After `MAGIC`, each frame is its size (8 bytes), the CRC-32 of its content, the CRC-32 of those
12 bytes, and the content. Numbers are big-endian.
"""

from __future__ import annotations

import os
import struct
import zlib
from pathlib import Path

from dengine_sm.errors import CorruptionError, StorageFormatError
from dengine_sm.files import storage_errors, sync_path, write_whole

MAGIC = b"dengine-sm application journal/1\n"
_HEADER = struct.Struct(">QII")


def _header(size: int, crc: int) -> bytes:
    return _HEADER.pack(size, crc, zlib.crc32(struct.pack(">QI", size, crc)))


def _frame(content: bytes) -> bytes:
    return _header(len(content), zlib.crc32(content)) + content


class Journal:
    """A file of checksummed frames: a checkpoint, and then one frame for each applied chunk."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.checkpoint_bytes = self.appended_bytes = 0

    def recover(self) -> list[bytes]:
        """Return all frames, and truncate an unfinished last one."""
        with storage_errors(self.path, "read"):
            data = self.path.read_bytes()
        if not data.startswith(MAGIC):
            text = f"{self.path}: begins with {data[: len(MAGIC)]!r}, expected {MAGIC!r}"
            raise StorageFormatError(text, path=self.path)
        frames, at = [], len(MAGIC)
        while (frame := self._frame_at(data, at)) is not None:
            frames.append(frame)
            at += _HEADER.size + len(frame)
        if not frames:
            raise self._damaged(at)
        if at < len(data):
            with storage_errors(self.path, "truncate"):
                os.truncate(self.path, at)
        self.checkpoint_bytes, self.appended_bytes = len(frames[0]), sum(map(len, frames[1:]))
        return frames

    def _frame_at(self, data: bytes, at: int) -> bytes | None:
        start = at + _HEADER.size
        if start > len(data):
            return None
        size, crc, _ = _HEADER.unpack_from(data, at)
        if data[at:start] == _header(size, crc):
            content = data[start : start + size]
            if len(content) < size:
                return None
            if zlib.crc32(content) == crc:
                return content
        if any(data[at:]):  # a power loss can leave zeros
            raise self._damaged(at)
        return None

    def _damaged(self, at: int) -> CorruptionError:
        text = f"{self.path}: damaged at byte {at}; if a node runs this machine, move it aside"
        return CorruptionError(text, path=self.path, offset=at)

    def restart(self, checkpoint: bytes) -> None:
        """Replace all frames by a new checkpoint, atomically and durably."""
        write_whole(self.path, MAGIC + _frame(checkpoint))
        self.checkpoint_bytes, self.appended_bytes = len(checkpoint), 0

    def append(self, content: bytes) -> None:
        """Add a frame, without a sync."""
        with storage_errors(self.path, "write"), self.path.open("ab") as file:
            file.write(_frame(content))
        self.appended_bytes += len(content)

    def sync(self) -> None:
        """Make all frames durable."""
        with storage_errors(self.path, "sync"):
            sync_path(self.path)

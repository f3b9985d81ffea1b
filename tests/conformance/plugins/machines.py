"""A sound machine on files, small enough to break it in every way."""

from __future__ import annotations

import os
import zlib
from collections.abc import Mapping
from pathlib import Path

import cbor2

from dengine_sm._base.codec import encode
from dengine_sm.errors import StorageError
from dengine_sm.files import storage_errors, sync_path
from dengine_sm.kv import KeyValueStateMachine, MemoryEngine


class JournalEngine(MemoryEngine):
    """Rows in memory, and every write in a file, which is read again at the start."""

    pack = staticmethod(encode)  # rows of the history are kept as bytes, too

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.path = directory / "journal"
        self.fd = -1

    def open(self) -> None:
        super().open()
        if not hasattr(self, "path"):
            return  # called by the constructor
        with storage_errors(self.path, "open"):
            is_new = not self.path.exists()
            self.fd = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_APPEND)
            if is_new:
                sync_path(self.path.parent)
        end = 0
        data = self.path.read_bytes()
        while frame := self.frame_at(data, end):
            super().write(cbor2.loads(frame))
            end += len(frame) + 8
        os.ftruncate(self.fd, end)

    def frame_at(self, data: bytes, at: int) -> bytes | None:
        """Return the frame if it is whole."""
        size, crc = (int.from_bytes(data[at + n : at + n + 4], "big") for n in (0, 4))
        frame = data[at + 8 : at + 8 + size]
        return frame if len(frame) == size and self.is_sound(frame, crc) else None

    def is_sound(self, frame: bytes, crc: int) -> bool:
        return zlib.crc32(frame) == crc

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        frame = cbor2.dumps(dict(rows))
        self.append(len(frame).to_bytes(4, "big") + zlib.crc32(frame).to_bytes(4, "big") + frame)
        super().write(rows)

    def append(self, data: bytes) -> None:
        end = os.fstat(self.fd).st_size
        with storage_errors(self.path, "write"):
            if os.write(self.fd, data) < len(data):
                os.ftruncate(self.fd, end)
                raise StorageError(f"{self.path}: no room")

    def flush(self) -> None:
        os.fsync(self.fd)

    def close(self) -> None:
        self.flush()
        os.close(self.fd)
        MemoryEngine.open(self)


def journal_machine(directory: Path) -> KeyValueStateMachine:
    return KeyValueStateMachine(directory, JournalEngine(directory))

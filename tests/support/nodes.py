"""Nodes for tests, and an engine whose rows are easy to damage."""

from __future__ import annotations

import functools
import os
import zlib
from collections.abc import Iterator, Mapping
from pathlib import Path

from dengine_sm._base.codec import decode, encode
from dengine_sm._base.system.clock import Clock, SystemClock
from dengine_sm.config import NodeConfig, NodeSection, SnapshotSection
from dengine_sm.contract import Survives
from dengine_sm.kv import Engine, KeyValueStateMachine, Put, encode_command
from dengine_sm.log._embedded.writer import FileLog, FileLogOptions
from dengine_sm.node import Node
from dengine_sm.plugins import Backend, installed
from dengine_sm.plugins._loader.load import backend_source
from dengine_sm.plugins._loader.source import MachineSource


class JournalView:
    """The rows at one time."""

    def __init__(self, engine: JournalEngine) -> None:
        self._places = dict(engine.places)
        self._read = engine.read

    def get(self, key: bytes) -> bytes | None:
        return self._read(self._places[key]) if key in self._places else None

    def scan(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        for key in sorted(self._places):
            if start <= key and (stop is None or key < stop):
                yield key, self._read(self._places[key])

    def close(self) -> None:
        pass


class JournalEngine(Engine):
    """Appends what is written to a file, and reads each value from there.

    A record is the size of its index, a checksum, the index `[[key, size or null], ...]`, values.
    """

    def __init__(self, directory: Path) -> None:
        self.path = directory / "journal"

    def open(self) -> None:
        self.places: dict[bytes, tuple[int, int]] = {}
        self._fd = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_APPEND)
        data = self.path.read_bytes()
        self._end = 0
        while self._end + 8 <= len(data):
            start = self._end + 8
            stop = start + int.from_bytes(data[start - 8 : start - 4], "big")
            if zlib.crc32(data[start:stop]).to_bytes(4, "big") != data[start - 4 : start]:
                raise ValueError(f"{self.path}: damaged at {self._end}")
            self._take(decode(data[start:stop]), stop)
        if self._end != len(data):
            raise ValueError(f"{self.path}: cut")

    def _take(self, index: list[tuple[bytes, int | None]], offset: int) -> None:
        for key, size in index:
            self.places.pop(key, None)
            if size is not None:
                self.places[key] = offset, size
                offset += size
        self._end = offset

    def close(self) -> None:
        os.close(self._fd)

    def read(self, place: tuple[int, int]) -> bytes:
        return os.pread(self._fd, place[1], place[0])

    def get(self, key: bytes) -> bytes | None:
        place = self.places.get(key)
        return None if place is None else self.read(place)

    def view(self) -> JournalView:
        return JournalView(self)

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        index = [(key, None if value is None else len(value)) for key, value in rows.items()]
        packed = encode(index)
        head = len(packed).to_bytes(4, "big") + zlib.crc32(packed).to_bytes(4, "big") + packed
        os.write(self._fd, head + b"".join(value or b"" for value in rows.values()))
        self._take(index, self._end + len(head))

    def flush(self) -> None:
        pass


OURS = ("file", "lmdb", "rocksdb", "sqlite")
BACKENDS = ["journal", *(one.name for one in installed(Backend) if one.plug and one.name in OURS)]
ENGINES = [one for one in BACKENDS if one not in ("journal", "memory")]


def _journal(directory: Path) -> KeyValueStateMachine:
    return KeyValueStateMachine(directory, JournalEngine(directory))


@functools.cache
def source_of(backend: str) -> MachineSource:
    """Return a backend by name; `journal` is the engine above."""
    if backend == "journal":
        return MachineSource("journal", _journal, Survives.KILL)
    return backend_source(backend)


def node_on(
    directory: Path,
    backend: str | MachineSource = "file",
    *,
    clock: Clock | None = None,
    min_log_bytes: int = 1 << 30,
    require_data: bool = False,
) -> Node:
    """Return a node that is not started, with small files in its log."""
    config = NodeConfig(
        node=NodeSection(data_dir=directory, require_data=require_data),
        snapshot=SnapshotSection(min_log_bytes=min_log_bytes),
    )
    log = FileLog(directory / "log", FileLogOptions(segment_bytes=4096))
    source = source_of(backend) if isinstance(backend, str) else backend
    return Node(source, log, config, clock or SystemClock())


async def put(node: Node, start: int, count: int = 12) -> None:
    """Write consecutive numbers as keys, with one log entry for each."""
    for number in range(start, start + count):
        await node.propose(encode_command(Put(b"%d" % number, b"x" * 300)))

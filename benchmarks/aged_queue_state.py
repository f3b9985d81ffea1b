"""The state of `aged_queue.py`. It uses only what earlier checkouts have too."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Container, Iterable, Mapping
from itertools import count
from pathlib import Path

import attrs
from dengine_sm_rocksdb import RocksDBEngine, RocksDBOptions

from dengine_sm import Entry
from dengine_sm.kv import Command, Delete, KeyValueStateMachine, Put, encode_command

_BATCH = 500
_PAGE = 10
_SCANS = 3


class QueueState:
    """A key-value store on RocksDB, without a node."""

    def __init__(self, directory: Path, options: Mapping[str, object]) -> None:
        directory.mkdir()
        self._directory = directory
        self._options = attrs.evolve(RocksDBOptions(), **options)
        self._indexes = count(1)
        self._machine = self._start()

    def pass_through(self, prefix: bytes, numbers: range, left: Container[int]) -> None:
        """Put a key for each number, and soon delete it again unless the number is in `left`."""
        for at in range(0, len(numbers), _BATCH):
            keys = {number: b"%s%06d" % (prefix, number) for number in numbers[at : at + _BATCH]}
            self._apply(Put(key, b"waiting") for key in keys.values())
            self._apply(Delete(key) for number, key in keys.items() if number not in left)

    def scan_s(self, prefix: bytes, expected: int) -> float:
        """Return the CPU time of a scan for the first page."""
        began_s = time.thread_time()
        for _ in range(_SCANS):
            assert len(self._machine.scan_prefix(prefix, limit=_PAGE).entries) == expected
        return (time.thread_time() - began_s) / _SCANS

    def restart(self) -> None:
        self.close()
        self._machine = self._start()

    def close(self) -> None:
        self._machine.stop()

    def _start(self) -> KeyValueStateMachine:
        engine = RocksDBEngine(self._directory, self._options)
        machine = KeyValueStateMachine(self._directory, engine)
        machine.start()
        return machine

    def _apply(self, commands: Iterable[Command]) -> None:
        entries = [
            Entry(next(self._indexes), term=1, time_ms=0, elapsed_ms=0, data=data)
            for data in map(encode_command, commands)
        ]
        if entries:
            asyncio.run(self._machine.apply_chunk(entries))

"""Prints the CPU time of puts in chunks: `chunks.py backend|bare BACKEND DIR PUTS CHUNK_SIZE`.

`backend` applies them as log entries to a key-value machine. `bare` writes each chunk as one batch
of the backend's library. Neither syncs.
"""

import asyncio
import sqlite3
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TypeAlias, TypeVar

from dengine_sm import Backend, Entry
from dengine_sm.kv import Put, encode_command
from dengine_sm.plugins import find, structure_options

T = TypeVar("T")
Pairs: TypeAlias = Sequence[tuple[bytes, bytes]]
Write: TypeAlias = Callable[[Pairs], object]

_MAP_BYTES = 1 << 32


@contextmanager
def _dict(directory: Path) -> Iterator[Write]:
    yield {}.update


@contextmanager
def _rocksdb(directory: Path) -> Iterator[Write]:
    import rocksdb  # each library is optional

    def write(pairs: Pairs) -> None:
        batch = rocksdb.WriteBatch()
        for key, value in pairs:
            batch.put(key, value)
        database.write(batch)

    with closing(rocksdb.DB(str(directory), rocksdb.Options(create_if_missing=True))) as database:
        yield write


@contextmanager
def _lmdb(directory: Path) -> Iterator[Write]:
    import lmdb

    def write(pairs: Pairs) -> None:
        with database.begin(write=True) as transaction:
            transaction.cursor().putmulti(pairs)

    with lmdb.open(str(directory), map_size=_MAP_BYTES, sync=False) as database:
        yield write


@contextmanager
def _sqlite(directory: Path) -> Iterator[Write]:
    def write(pairs: Pairs) -> None:
        with database:
            database.executemany("REPLACE INTO pairs VALUES (?, ?)", pairs)

    with closing(sqlite3.connect(directory / "pairs.db")) as database:
        database.execute("PRAGMA journal_mode = wal")
        database.execute("PRAGMA synchronous = off")
        database.execute("CREATE TABLE pairs (key BLOB PRIMARY KEY, value BLOB)")
        yield write


_LIBRARIES = {"rocksdb": _rocksdb, "lmdb": _lmdb, "sqlite": _sqlite}


def _chunks_of(items: Sequence[T], size: int) -> list[Sequence[T]]:
    return [items[first : first + size] for first in range(0, len(items), size)]


def _bare_cpu_s(name: str, directory: Path, pairs: Pairs, chunk_size: int) -> float:
    chunks = _chunks_of(pairs, chunk_size)
    with _LIBRARIES.get(name, _dict)(directory) as write:
        began_s = time.process_time()
        for chunk in chunks:
            write(chunk)
        return time.process_time() - began_s


async def _backend_cpu_s(name: str, directory: Path, pairs: Pairs, chunk_size: int) -> float:
    entries = [
        Entry(index, term=1, time_ms=0, elapsed_ms=0, data=encode_command(Put(key, value)))
        for index, (key, value) in enumerate(pairs, 1)
    ]
    chunks = _chunks_of(entries, chunk_size)
    backend = find(Backend, name)
    machine = backend.create(directory, structure_options(backend, {}))
    machine.start()

    began_s = time.process_time()
    for chunk in chunks:
        await machine.apply_chunk(chunk)
    cpu_s = time.process_time() - began_s

    assert machine.len() == len(pairs)
    machine.stop()
    return cpu_s


def main(side: str, name: str, path: str, puts: str, chunk_size: str) -> None:
    directory = Path(path)
    directory.mkdir()
    pairs = [(b"key %d" % number, b"value %d" % number) for number in range(int(puts))]

    if side == "bare":
        print(_bare_cpu_s(name, directory, pairs, int(chunk_size)))
    else:
        print(asyncio.run(_backend_cpu_s(name, directory, pairs, int(chunk_size))))


if __name__ == "__main__":
    main(*sys.argv[1:])

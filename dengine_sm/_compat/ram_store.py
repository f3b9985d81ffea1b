"""`RamStore` of the first 0.1 preview, implemented on a `MemoryEngine`."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from itertools import islice
from pathlib import Path

from dengine_sm._compat.stores import WriteBatch
from dengine_sm.errors import NotRunningError
from dengine_sm.storage._memory import MemoryEngine, MemoryView

_INTERNAL, _DATA, _COUNT = b"\0", b"\1", b"\2"
"""The key prefixes that keep three kinds of row apart in one engine: the machine's own bookkeeping,
the data that clients store, and the number of data rows.
"""


def _count(rows: MemoryEngine | MemoryView) -> int:
    return int(rows.get(_COUNT) or 0)


def _write(engine: MemoryEngine, batch: WriteBatch) -> None:
    rows = {_DATA + key: value for key, value in batch.data.items()}
    added = sum((engine.get(key) is None) - (value is None) for key, value in rows.items())
    rows |= {_INTERNAL + key: value for key, value in batch.internal.items()}
    engine.write({**rows, _COUNT: b"%d" % (_count(engine) + added)})


def _blocks(rows: Iterator[tuple[bytes, bytes]], size: int) -> Iterator[dict[bytes, bytes]]:
    while block := dict(islice(rows, size)):
        yield block


class _RamView:
    def __init__(self, view: MemoryView) -> None:
        self._view = view
        self.close = view.close

    def get(self, key: bytes) -> bytes | None:
        return self._view.get(_DATA + key)

    def get_multi(self, keys: Sequence[bytes]) -> list[bytes | None]:
        return [*map(self.get, keys)]

    def get_internal(self, key: bytes) -> bytes | None:
        return self._view.get(_INTERNAL + key)

    def count(self) -> int:
        return _count(self._view)

    def scan(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        return self._scan(_DATA + start, _COUNT if stop is None else _DATA + stop)

    def scan_internal(self, start: bytes, stop: bytes) -> Iterator[tuple[bytes, bytes]]:
        return self._scan(_INTERNAL + start, _INTERNAL + stop)

    def blocks(self, size: int) -> Iterator[dict[bytes, bytes]]:
        return _blocks(self._scan(_DATA, _COUNT), size)

    def internal_blocks(self, size: int) -> Iterator[dict[bytes, bytes]]:
        return _blocks(self._scan(_INTERNAL, _DATA), size)

    def _scan(self, start: bytes, stop: bytes) -> Iterator[tuple[bytes, bytes]]:
        return ((key[1:], value) for key, value in self._view.scan(start, stop))


class RamStore:
    """A `KeyValueStore` in memory."""

    writes_block = False

    def __init__(self) -> None:
        self.lock = threading.Lock()
        # The name is mangled, because users subclass this store.
        self.__engine: MemoryEngine | None = None

    def __rows(self) -> MemoryEngine:
        if (engine := self.__engine) is None:
            raise NotRunningError("the key-value store is closed; nothing was read or changed")
        return engine

    def open(self) -> None:
        """Begin empty, unless the store is open."""
        self.__engine = self.__engine or MemoryEngine(Path())

    def close(self) -> None:
        """Close the store, which drops all rows."""
        self.__engine = None

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a data key, or None."""
        return self.__rows().get(_DATA + key)

    def get_multi(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the value or None for each data key, all read at one point in time."""
        with closing(self.view()) as view:
            return view.get_multi(keys)

    def get_internal(self, key: bytes) -> bytes | None:
        """Return a bookkeeping row, or None."""
        return self.__rows().get(_INTERNAL + key)

    def count(self) -> int:
        """Count the data rows, without the machine's own bookkeeping rows."""
        return _count(self.__rows())

    def scan(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Yield the key and the value of each data row in `[start, stop)`."""
        with closing(self.view()) as view:
            yield from view.scan(start, stop)

    def scan_internal(self, start: bytes, stop: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the bookkeeping rows in `[start, stop)`."""
        with closing(self.view()) as view:
            yield from view.scan_internal(start, stop)

    def view(self) -> _RamView:
        """Pin the present state."""
        return _RamView(self.__rows().view())

    def write(self, batch: WriteBatch) -> None:
        """Apply a batch atomically."""
        with self.lock:
            _write(self.__rows(), batch)

    def flush(self) -> None:
        """Check that the store is open."""
        self.__rows()

    def replace_all(self, batches: Iterable[WriteBatch]) -> None:
        """Replace all rows atomically."""
        self.__rows()
        self.__replace(batches)

    def swap(self, data: Mapping[bytes, bytes], internal: Mapping[bytes, bytes]) -> None:
        """Replace all rows by those of two mappings."""
        self.__replace([WriteBatch({**data}, {**internal})])

    def __replace(self, batches: Iterable[WriteBatch]) -> None:
        engine = MemoryEngine(Path())
        for batch in batches:
            _write(engine, batch)
        with self.lock:
            self.__engine = engine

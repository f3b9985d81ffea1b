"""Adapts `KeyValueStore`, the storage interface of the first 0.1 preview, to an `Engine`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

import attrs

from dengine_sm._base.deprecation import warn
from dengine_sm.kv._machine import KeyValueOptions
from dengine_sm.kv._state import ROW_OVERHEAD_BYTES, USER
from dengine_sm.storage.engine import ExternalEngine


@attrs.frozen
class WriteBatch:
    """Changes that are applied atomically; None deletes a key."""

    data: dict[bytes, bytes | None] = attrs.field(factory=dict)
    internal: dict[bytes, bytes | None] = attrs.field(factory=dict)


class KeyValueReader(Protocol):
    """Reads the two sorted maps of a key-value machine's storage.

    One map has the data that clients store. The other has the machine's own bookkeeping rows.
    """

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a data key, or None."""

    def get_multi(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the value or None for each data key, all read at one point in time."""

    def scan(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Yield the key and the value of each data row in `[start, stop)`."""

    def count(self) -> int:
        """Count the data rows, without the machine's own bookkeeping rows."""

    def get_internal(self, key: bytes) -> bytes | None:
        """Return a bookkeeping row, or None."""

    def scan_internal(self, start: bytes, stop: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the bookkeeping rows in `[start, stop)`."""


class ReadView(KeyValueReader, Protocol):
    """A view of the store at one point in time, which later writes do not change."""

    def close(self) -> None:
        """Release the state."""


class KeyValueStore(KeyValueReader, Protocol):
    """The storage of a key-value machine."""

    @property
    def writes_block(self) -> bool:
        """Whether `write` waits for the disk."""

    def open(self) -> None:
        """Open the storage."""

    def close(self) -> None:
        """Flush, and release everything."""

    def write(self, batch: WriteBatch) -> None:
        """Apply a batch atomically."""

    def flush(self) -> None:
        """Make everything written durable."""

    def view(self) -> ReadView:
        """Pin the present state."""

    def replace_all(self, batches: Iterable[WriteBatch]) -> None:
        """Replace all rows atomically."""


def _get(reader: KeyValueReader, key: bytes) -> bytes | None:
    return reader.get(key) if key >= USER else reader.get_internal(key)


@attrs.frozen
class _StoreView:
    view: ReadView

    def get(self, key: bytes) -> bytes | None:
        return _get(self.view, key)

    def scan(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        if start < USER:
            yield from self.view.scan_internal(start, USER if stop is None else min(stop, USER))
        if stop is None or stop > USER:
            yield from self.view.scan(max(start, USER), stop)

    def close(self) -> None:
        self.view.close()


class _StoreEngine(ExternalEngine):
    def __init__(self, store: KeyValueStore, max_key_bytes: int | None) -> None:
        self._store = store
        if max_key_bytes is not None:
            self.max_key_bytes = max_key_bytes + ROW_OVERHEAD_BYTES + len(USER)

    def open(self) -> None:
        self._store.open()

    def close(self) -> None:
        self._store.close()

    def other_format(self) -> str | None:
        # The keys of bookkeeping rows began with letters in kv/1, and begin with a zero byte in
        # kv/3.
        return "kv/1" if any(self._store.scan_internal(USER, b"\xff")) else None

    def clear(self) -> None:
        self._store.open()
        try:
            self._store.replace_all([WriteBatch()])
        finally:
            self._store.close()

    def get(self, key: bytes) -> bytes | None:
        return _get(self._store, key)

    def view(self) -> _StoreView:
        return _StoreView(self._store.view())

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        batch = WriteBatch()
        for key, value in rows.items():
            (batch.data if key >= USER else batch.internal)[key] = value
        self._store.write(batch)

    def flush(self) -> None:
        self._store.flush()


def machine_arguments(
    store: KeyValueStore, limits: Any = None
) -> tuple[Path, ExternalEngine, KeyValueOptions]:
    """Translate the arguments of `KeyValueStateMachine(store, limits=...)`."""
    advice = "implement Engine, and use KeyValueStateMachine(directory, engine, options)"
    if limits is not None:
        advice += ". Limits take effect when a node commits them to its log"
    warn("KeyValueStateMachine(store)", advice)
    options = KeyValueOptions(**({} if limits is None else attrs.asdict(limits)))
    name = Path(f"<{type(store).__name__}>")  # for messages; the store knows its directory
    return name, _StoreEngine(store, options.max_key_bytes), options

"""Wraps an engine for machines, with checksums, a cache of recent rows, and translated errors."""

from __future__ import annotations

import gc
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from itertools import count
from operator import itemgetter
from pathlib import Path
from struct import Struct
from typing import NoReturn, TypeAlias
from weakref import ref

from zlib_ng.zlib_ng import crc32  # for short rows, several times as fast as `zlib.crc32`

from dengine_sm._base.codec import encode_large
from dengine_sm._base.reporting.library_errors import LibraryError, is_error, raise_catchable
from dengine_sm._base.system.os_errors import missing_feature_in
from dengine_sm._base.system.shortage import raise_if_shortage
from dengine_sm.errors import CorruptionError, DEngineError, NotRunningError, StorageError
from dengine_sm.files import is_full_disk
from dengine_sm.storage._catalog import (
    OTHER_ROWS,
    Cataloged,
    CatalogView,
)
from dengine_sm.storage._rows import DATA, STATE, Block, blocks_of, rows_of
from dengine_sm.storage.engine import Engine, View

_RECENT_BYTES = 64 << 20
_OVERHEAD_BYTES = 128
"""The rough number of bytes that Python needs for each row in a dict, beside key and value."""
_CRC_BYTES = 4
_pack_crc = Struct("<I").pack
_CRC_RESIDUE = 0x2144DF1C
"""The CRC-32 of any bytes that end with their own CRC-32 in little-endian order."""
_without_crc = itemgetter(slice(-_CRC_BYTES))

_LEADING_BYTES = 4 << 20
"""`get_leading` reads no further keys once their values exceed this size."""

_COLLECT_AFTER_MS = 500
"""How long `close` waits for open views before it collects garbage.

A view that its reader has dropped may be held only by a reference cycle.
"""

_Generations: TypeAlias = tuple[dict[bytes, bytes | None], dict[bytes, bytes | None]]
_OpenViews: TypeAlias = "dict[ref[_StoredView], View | None]"
"""The engine's view for each open `_StoredView`; None while that view is being opened."""


class _RecentRows:
    """Caches the most recently written data rows and `STATE`; only the writing thread changes it.

    Args:
        is_complete: whether the engine has no other data rows, so that an uncached key is absent.
    """

    def __init__(self, *, is_complete: bool = False) -> None:
        self.is_complete = is_complete
        self._rows: dict[bytes, bytes | None] = {}
        self._older: dict[bytes, bytes | None] = {}
        self._bytes = 0
        self.is_paused = False
        """Whether `add` empties the cache instead of adding to it. This is set while more rows are
        loaded than the cache could keep.
        """

    @property
    def generations(self) -> _Generations:
        """The two dicts of the cache: the newer rows, and then the older rows.

        A reader looks in them in that order. Each may grow to half of the cache's size limit.
        """
        return self._rows, self._older

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the values of keys; None where a key is absent, or not among these rows."""
        if not self._older:
            return [*map(self._rows.get, keys)]
        return [*map(self._rows.get, keys, map(self._older.get, keys))]

    def add(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Add written rows to the cache, which has one dict of newer rows and one of older rows.

        When the newer rows fill half of the cache, they replace the older rows, which are dropped.
        """
        # Very many rows empty the cache instead, because copying them would hold the interpreter
        # lock for long.
        if self.is_paused or _OVERHEAD_BYTES * len(rows) > _RECENT_BYTES:
            self.is_complete = False
            self._older = {}
            self._rows = {}
            self._bytes = 0
            return

        added = {**rows}  # copying and deleting a few keys is faster than filtering
        for key in [key for key in rows if key < DATA and key != STATE]:
            del added[key]

        self._rows.update(added)
        self._bytes += _OVERHEAD_BYTES * len(added) + len(b"".join(added))
        self._bytes += sum(map(len, filter(None, added.values())))
        if self._bytes > _RECENT_BYTES // 2:
            self.is_complete = self.is_complete and not self._older
            self._older = self._rows
            self._rows = {}
            self._bytes = 0


class StoredEngine:
    """Wraps an engine on disk, and adds checksums, a cache, and safe closing.

    `close` waits for reads that are under way. Each row gets a checksum, unless the engine has its
    own checksums. Up to 64 MiB of the most recently written rows stay in memory, where reads look
    first, because every put has to read the previous row of its key.

    Reads raise an engine's errors as `Exception`s. Callers wrap all other calls in `engine_errors`.
    """

    @staticmethod
    def pack(changes: tuple[object, Sequence[bytes], Sequence[bytes | None] | None]) -> bytes:
        """Encode revisions, keys and previous rows as a row of the key-value store's history."""
        _, keys, previous = changes
        size_bytes = sum(map(len, keys)) + sum(map(len, filter(None, previous or ())))
        return encode_large(changes, size_bytes)

    step_keys = 32
    """How many keys `get_leading` reads at a time; their sizes are known only afterwards."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self._rows: Engine | Cataloged = engine
        """The object that reads and writes go to: the engine, or the `Cataloged` that wraps it."""
        self._recent = _RecentRows()
        self._readable: _Generations | None = None
        """The cache of recent rows, where reads look first; None while the engine writes.

        During a write, another thread could otherwise read a new row from the engine, and then an
        old row from the cache.
        """
        self._adds_checksums = not engine.has_checksums
        self._get: Callable[[bytes], bytes | None] = refuse
        """The `get` of `_rows` while the engine is open, and `refuse` while it is closed."""
        self._users: list[None] = []
        """One item for each running call of the engine, for which `close` waits.

        A list serves as the counter, because `append` and `pop` are atomic.
        """
        self._views: _OpenViews = {}
        self.max_key_bytes = engine.max_key_bytes
        self.has_failed_write = False
        """Whether a write has failed since the engine was opened, so that it may be damaged."""
        self.damage: CorruptionError | None = None
        """The damage that the background check has found, or None.

        Once it is set, only reads of rows that are present still succeed.
        """

    def open(self) -> None:
        """Open the engine."""
        self.damage = None
        self.has_failed_write = False
        self.engine.open()
        try:
            with closing(self.engine.view()) as view:
                self._recent = _RecentRows(is_complete=not any(view.scan(DATA, None)))
        except BaseException:
            self.engine.close()
            raise
        self._use(self.engine)

    def use_catalog(self) -> None:
        """Let reads and writes go through the catalog, which the open engine must have."""
        self._use(Cataloged(self.engine))

    def _use(self, rows: Engine | Cataloged) -> None:
        """Let reads and writes go to the open engine, or to the catalog around it."""
        self._rows = rows
        self._get = rows.get

    def close(self) -> None:
        """Close the engine when nothing uses it any more."""
        self.end_use()
        self.engine.close()

    def end_use(self) -> None:
        """Refuse all further calls, and wait for the running ones and for the open views."""
        self._get = refuse
        self._readable = None
        for waited_ms in count():
            for dead_ref in [key for key in [*self._views] if key() is None] if waited_ms else ():
                # This view was dropped without `close`. Its weak reference's callback should have
                # released it, but a signal has interrupted the callback.
                _release(self._views, dead_ref)
            if not (self._users or self._views):
                break
            if waited_ms == _COLLECT_AFTER_MS:
                gc.collect()
            time.sleep(0.001)

        # The cache is dropped after the wait, because a write that has ended meanwhile has refilled
        # it.
        self._readable = None
        self._recent = _RecentRows()

    def is_closing(self) -> bool:
        """Tell whether the engine is closed, or about to be."""
        return self._get is refuse

    @contextmanager
    def kept_open(self) -> Iterator[None]:
        """Make `close` wait for a block that calls the engine directly."""
        self._enter()
        try:
            yield
        finally:
            self._users.pop()

    def require_sound(self) -> None:
        """Raise `CorruptionError` if the background check has found damage."""
        if self.damage is not None:
            raise CorruptionError(str(self.damage), path=self.damage.path)

    def _enter(self) -> None:
        """Count a call of the engine, so that `close` waits; the caller then pops `_users`."""
        self.require_sound()
        self._users.append(None)
        if self._get is refuse:
            self._users.pop()
            refuse()

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None when it is absent."""
        return self.value(key, 0)

    def value(self, key: bytes, start: int) -> bytes | None:
        """Return a key's value without its first `start` bytes; None if the key is absent."""
        if readable := self._readable:
            newer, older = readable
            row = newer.get(key, older.get(key))
            if row is not None:
                return row[start:]

        # The following lines inline `_enter` and `_checked`, to save the cost of two calls.
        users = self._users
        users.append(None)
        try:
            stored = self._get(key)
        except BaseException as exc:
            raise_catchable(exc)
        finally:
            users.pop()

        if stored is None:
            if self.damage is not None:
                self.require_sound()
            return None

        if not self._adds_checksums:
            return stored[start:]
        if crc32(stored, crc32(key)) != _CRC_RESIDUE:
            raise _damaged(key)
        return stored[start:-_CRC_BYTES]

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the values of several data keys; called by the thread that writes."""
        rows = self._recent.get_many(keys)
        if not (self._recent.is_complete or all(rows)):
            self._read_into(
                rows, keys, [position for position, row in enumerate(rows) if row is None]
            )
        return rows

    def get_leading(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the values of `keys`, or of only the first keys if their values are large.

        Reading from the engine stops once it has returned more than `_LEADING_BYTES`, so the result
        may be shorter than `keys`.
        """
        rows = self._recent.get_many(keys)
        if self._recent.is_complete or all(rows):
            return rows

        missing_positions = [position for position, row in enumerate(rows) if row is None]
        size = 0
        for first in range(0, len(missing_positions), self.step_keys):
            if size > _LEADING_BYTES:
                return rows[: missing_positions[first]]
            size += self._read_into(rows, keys, missing_positions[first : first + self.step_keys])

        return rows

    def _read_into(self, rows: list[bytes | None], keys: Sequence[bytes], places: list[int]) -> int:
        """Fill `rows` at the positions `places` from the engine, and return the bytes read."""
        self._enter()
        try:
            values = self._rows.get_many([keys[position] for position in places])
        except BaseException as exc:
            raise_catchable(exc)
        finally:
            self._users.pop()
        for position, stored in zip(places, values, strict=True):
            if stored is not None:
                rows[position] = (
                    _checked(keys[position], stored) if self._adds_checksums else stored
                )
        return sum(map(len, filter(None, values)))

    def has_all(self, keys: Sequence[bytes]) -> bool:
        """Tell whether the engine has all these keys, bypassing the cache and the catalog.

        Only the thread that writes calls this.
        """
        return all(self.engine.get_many(keys))

    def view(self) -> View:
        """Return a view of the present rows; `close` waits until the view is closed or dropped."""
        self.require_sound()
        view = _StoredView(self._adds_checksums, self._views)  # from now on, `close` waits for it
        try:
            if self._get is refuse:
                refuse()
            view.pin(self._rows.view())
        except BaseException as exc:
            view.close()
            raise_catchable(exc)
        return view

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Write rows to the engine and the cache; add checksums unless the engine has its own."""
        stored = rows
        if self._adds_checksums:
            stored = {
                key: None if value is None else value + _pack_crc(crc32(value, crc32(key)))
                for key, value in rows.items()
            }

        self._enter()
        try:
            self._readable = None
            self._rows.write(stored)
            self._recent.add(rows)
            self._readable = self._recent.generations
        except BaseException:
            self.has_failed_write = True
            raise
        finally:
            self._users.pop()

    @contextmanager
    def loading(self, size_bytes: int) -> Iterator[None]:
        """Cache no rows during a `with` block, if the `size_bytes` that it writes would not fit."""
        recent = self._recent
        recent.is_paused = size_bytes > _RECENT_BYTES
        try:
            yield
        finally:
            recent.is_paused = False

    def flush(self) -> None:
        """Make everything written durable."""
        with self.kept_open():
            self.engine.flush()


class CheckedView:
    """Verifies the checksum of each row that a view returns; subclasses open and close it."""

    _view: View
    _has_added_checksums: bool

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None when it is absent."""
        try:
            stored = self._view.get(key)
        except BaseException as exc:
            raise_catchable(exc)
        return _checked(key, stored) if stored is not None and self._has_added_checksums else stored

    def get_unchecked(self, key: bytes) -> bytes | None:
        """Return a row that is stored without a checksum, or None."""
        return self._view.get(key)

    def scan(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of a range, in key order."""
        try:
            return self._verified(self._view.scan(max(start, OTHER_ROWS), stop))
        except BaseException as exc:
            raise_catchable(exc)

    def scan_ahead(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Do what `scan` does, with the same checks, but read up to a block in advance."""
        if not self._has_added_checksums:
            return self.scan(start, stop)
        return rows_of(self._verified_blocks(max(start, OTHER_ROWS), stop))

    def _verified_blocks(self, start: bytes, stop: bytes | None) -> Iterator[Block]:
        view = self._view
        try:
            if isinstance(view, CatalogView):
                blocks = view.blocks(start, stop)
            else:
                blocks = blocks_of(view.scan(start, stop))
            for keys, stored in blocks:
                yield keys, _all_checked(keys, stored)
        except GeneratorExit:
            raise
        except BaseException as exc:
            raise_catchable(exc)

    def _verified(self, rows: Iterator[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
        # This generator is a method, so a running scan refers to the view and keeps it open.
        try:
            if self._has_added_checksums:
                for key, stored in rows:
                    yield key, _checked(key, stored)
            else:
                yield from rows
        except GeneratorExit:  # the usual end of a scan
            raise
        except BaseException as exc:
            raise_catchable(exc)


class _StoredView(CheckedView):
    """A view of a `StoredEngine`; closing the engine waits until the view is closed or dropped."""

    def __init__(self, has_added_checksums: bool, views: _OpenViews) -> None:
        self._has_added_checksums = has_added_checksums
        self._views = views
        # If the view is dropped without `close`, the weak reference's callback releases it. A
        # `__del__` method would run for closed views too, and would swallow the exception of a
        # signal handler that interrupts it.
        self._key: ref[_StoredView] | None = ref(self, partial(_release, views))
        views[self._key] = None

    def pin(self, view: View) -> None:
        assert self._key is not None
        self._view = self._views[self._key] = view

    def close(self) -> None:
        if self._key is not None:
            _release(self._views, self._key)
            self._key = None  # cancels the callback


def _release(views: _OpenViews, key: ref[_StoredView]) -> None:
    try:
        if (view := views.get(key)) is not None:
            view.close()
    except BaseException as exc:
        raise_catchable(exc)
    finally:
        views.pop(key, None)


def _damaged(key: bytes) -> CorruptionError:
    return CorruptionError(f"the row {key!r:.80} does not match its checksum")


def refuse(*_: object) -> NoReturn:
    """Raise `NotRunningError`; this function also replaces the `get` of a closed engine."""
    raise NotRunningError("the state machine is stopped; nothing was read or changed")


def _checked(key: bytes, stored: bytes) -> bytes:
    if crc32(stored, crc32(key)) != _CRC_RESIDUE:
        raise _damaged(key)
    return stored[:-_CRC_BYTES]


def _all_checked(keys: list[bytes], stored: list[bytes]) -> list[bytes]:
    if {*map(crc32, stored, map(crc32, keys))} != {_CRC_RESIDUE}:
        return [*map(_checked, keys, stored)]  # raises an error that names the damaged row
    return [*map(_without_crc, stored)]


def directory_bytes(directory: Path) -> int:
    """Return the size of the files under a directory; holes in sparse files do not count."""
    size = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(OSError):  # an engine deletes files at any time
                status = Path(parent, name).stat()
                size += min(status.st_size, status.st_blocks * 512)
    return size


@contextmanager
def engine_errors(directory: Path, action: str) -> Iterator[None]:
    """Translate an engine's exceptions in the block into this package's errors.

    An `OSError`, a full disk, a missing feature of the file system, or a shortage of descriptors or
    memory becomes `StorageError`. Any other error counts as damage, and becomes `CorruptionError`.
    """
    try:
        yield
    except BaseException as exc:
        if not is_error(exc):
            raise
        is_refused = isinstance(exc, (OSError, MemoryError)) or is_full_disk(exc)
        if isinstance(exc, CorruptionError) or not (is_refused or isinstance(exc, DEngineError)):
            raise_if_shortage(exc, directory)
        if isinstance(exc, DEngineError):
            raise

        advice = missing_feature_in(str(exc))
        error_class = StorageError if is_refused or advice else CorruptionError
        type_name = "" if isinstance(exc, LibraryError) else f"{type(exc).__name__}: "
        text = f"{directory}: cannot {action}: {type_name}{exc}{advice}"
        raise error_class(text, path=directory) from exc

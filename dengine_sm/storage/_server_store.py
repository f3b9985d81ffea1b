"""Wraps an engine on a server, so that no row is used before the server has confirmed it.

The server can lose its latest writes at any instant, and then shows older rows. To *confirm* reads
is to check afterwards that it has lost no write; see `_write_numbers.py`. One confirmation covers
all reads before it. A single read is confirmed at once, a view when it is closed, and a batch of
reads at its end or by the write that follows. The cache of recent rows holds only what this process
wrote, and needs no confirmation.

To be confirmed, a view and a batch wait for a write that is under way, because they may have seen a
part of it. A single read does not wait.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager
from functools import partial
from pathlib import Path

from dengine_sm.errors import CorruptionError, StorageError
from dengine_sm.storage._catalog import Cataloged
from dengine_sm.storage._store import CheckedView, StoredEngine, engine_errors
from dengine_sm.storage._write_numbers import Get, NumberedEngine
from dengine_sm.storage.engine import Engine, View


class _Batch(threading.local):
    is_open = False
    """Whether this thread's reads are confirmed later, all at once."""

    def __reduce__(self) -> tuple[type[_Batch], tuple[()]]:
        """Let a machine be pickled or copied; no thread has an open batch on the copy."""
        return _Batch, ()


class ServerStore(StoredEngine):
    """The `StoredEngine` for an engine on a server, which is one that has `destroy_state`.

    Once the server has lost a write, `damage` is set, and all reads of the server and all writes
    raise `CorruptionError`. That includes `close` of a view, so a caller has to close its view
    before it uses what it has read.
    """

    step_keys = 256
    """How many keys `get_leading` reads at a time; more than on disk, as each read is a round trip.
    """

    def __init__(self, directory: Path, engine: Engine) -> None:
        self._directory = directory
        self._numbered = NumberedEngine(directory, engine)
        self._batch = _Batch()
        super().__init__(self._numbered)

    @property
    def damage(self) -> CorruptionError | None:
        """The lost write or the damage that was found, or None."""
        return self._numbered.loss or self._damage

    @damage.setter
    def damage(self, damage: CorruptionError | None) -> None:
        self._damage = damage

    def _use(self, rows: Engine | Cataloged) -> None:
        self._rows = rows
        self._get = partial(self._get_confirmed, rows.get)

    def _get_confirmed(self, get: Get, key: bytes) -> bytes | None:
        if self._batch.is_open:
            return get(key)

        confirm = self._numbered.confirm_finished
        with self._batch_of_reads(confirm):
            row = get(key)
        self._confirm(confirm)
        return row

    def _read_into(self, rows: list[bytes | None], keys: Sequence[bytes], places: list[int]) -> int:
        with self.confirmed_at_end():
            return super()._read_into(rows, keys, places)

    def view(self) -> View:
        """Return a view of the present rows; closing it checks that the server has lost no write.

        Within a batch of reads, the batch's confirmation covers the view instead.
        """
        is_in_batch = self._batch.is_open
        written = self._numbered.written
        with self.confirmed_later():
            view = super().view()
        if is_in_batch:
            return view

        assert isinstance(view, CheckedView)
        confirm = partial(self._numbered.confirm_view, view.get_unchecked, written)
        return ConfirmedView(self._directory, view, confirm)

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Write rows, and check that the server has lost no write, which confirms earlier reads."""
        try:
            super().write(rows)
        except CorruptionError:
            # If the server has lost a write, the catalog reports the outdated rows as damage. The
            # confirmation then raises an error that names the real cause.
            self._confirm(self._numbered.confirm)
            raise

    def confirmed_later(self) -> AbstractContextManager[None]:
        """Leave this thread's reads in a `with` block unconfirmed; a later write confirms them.

        If the block raises, the reads are confirmed at once, since outdated rows can cause any
        error. That is left out if the error itself says that the storage is unavailable.
        """
        return self._batch_of_reads(self._numbered.confirm)

    @contextmanager
    def _batch_of_reads(self, confirm_after_error: Callable[[], None]) -> Iterator[None]:
        if self._batch.is_open:
            yield
            return

        self._batch.is_open = True
        try:
            yield
        except Exception as exc:
            is_outage = isinstance(exc, StorageError | OSError)
            if isinstance(exc, CorruptionError) or not is_outage:
                self._confirm(confirm_after_error)
            raise
        finally:
            self._batch.is_open = False

    @contextmanager
    def confirmed_at_end(self) -> Iterator[None]:
        """Confirm all of this thread's reads in the block at once, when the block ends."""
        with self.confirmed_later():
            yield
        if not self._batch.is_open:
            self._confirm(self._numbered.confirm)

    def _confirm(self, confirm: Callable[[], None]) -> None:
        self._enter()
        try:
            with engine_errors(self._directory, "read"):
                confirm()
        finally:
            self._users.pop()


class ConfirmedView:
    """Wraps a view of a server's rows, and calls `confirm` before it closes that view.

    A view that is dropped without `close` confirms nothing, because nobody would get the error.
    """

    def __init__(self, directory: Path, view: View, confirm: Callable[[], object]) -> None:
        self._directory = directory
        self._view = view
        self._confirm: Callable[[], object] | None = confirm

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None when it is absent."""
        return self._view.get(key)

    def scan(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of a range, in key order."""
        return self._view.scan(start, stop)

    def close(self) -> None:
        """Close the view; raise `CorruptionError` if its rows may have been too old."""
        confirm, self._confirm = self._confirm, None
        if confirm is not None:
            with engine_errors(self._directory, "read"), closing(self._view):
                confirm()

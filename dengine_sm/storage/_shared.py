"""Reads the rows of a state that another process writes, and verifies checksums and catalog."""

from __future__ import annotations

from contextlib import closing
from functools import partial
from pathlib import Path

from dengine_sm._base.reporting.library_errors import catchable, raise_catchable
from dengine_sm.contract import destroy_method
from dengine_sm.errors import StorageError
from dengine_sm.storage._catalog import catalog_follower, has_catalog
from dengine_sm.storage._descriptors import StateFiles
from dengine_sm.storage._server_store import ConfirmedView
from dengine_sm.storage._store import CheckedView, engine_errors
from dengine_sm.storage._write_numbers import latest_write
from dengine_sm.storage.engine import Engine, SharedReader, View, shared_reader_method


class CheckedReader:
    """Reads a state that a node writes, and verifies checksums and catalog as `StoredEngine` does.

    Args:
        directory: the state's directory.
        engine: an engine with `SupportsSharedReaders`, which is not open.

    Raises:
        StorageError: the state does not open, or has no catalog yet.
    """

    def __init__(self, directory: Path, engine: Engine) -> None:
        open_reader = shared_reader_method(engine)
        assert open_reader is not None

        self._directory = directory
        self._with_catalog = None if engine.has_checksums else catalog_follower(engine)
        self._is_on_server = destroy_method(engine) is not None
        self._seen_write = 0
        self._open: tuple[SharedReader, StateFiles] | None = None

        with engine_errors(directory, "open the state for reading"):
            # Closing any descriptor of a file releases the process's POSIX locks on it.
            # `StateFiles` prevents such closing, so it is created before the reader takes its
            # locks.
            files = StateFiles(directory)
            self._open = open_reader(), files
            try:
                with closing(self._open[0].view()) as view:
                    if not (engine.has_checksums or has_catalog(view)):
                        raise StorageError(f"{directory}: has no catalog yet", path=directory)
            except BaseException:
                self.close()
                raise

    def view(self) -> View:
        """Return a checked view of the present rows; any thread may call this.

        The engine's errors are raised as `Exception`s, but are not translated into storage errors,
        because an exception may also come from a signal handler.

        Raises:
            StorageError: the reader is closed, or the engine's server has lost a write.
        """
        if (opened := self._open) is None:
            raise StorageError(f"{self._directory}: the reader is closed", path=self._directory)

        # This is read before the view is opened. Another thread may open a newer view meanwhile,
        # and this view would wrongly seem to lack the write that the newer view shows.
        seen_write = self._seen_write
        try:
            view = opened[0].view()
        except BaseException as exc:
            raise_catchable(exc)

        if self._with_catalog is None:
            checked = _SharedView(view, False, opened[1])
        else:
            checked = _SharedView(self._with_catalog(view), True, opened[1])

        return self._confirmed(checked, view, seen_write) if self._is_on_server else checked

    def _confirmed(self, checked: View, stored: View, seen: int) -> View:
        """Check that the server has lost no write; return a view whose `close` checks again.

        Args:
            checked: the view that the caller will read.
            stored: the engine's own view, which `checked` wraps.
            seen: the number of a write that an earlier view has shown; it must still be there.
        """
        try:
            with catchable():
                latest = latest_write(stored.get, seen)
        except BaseException:
            checked.close()
            raise

        self._seen_write = latest
        return ConfirmedView(self._directory, checked, partial(latest_write, stored.get, latest))

    def close(self) -> None:
        """Release everything but what open views need; does not wait for them."""
        opened, self._open = self._open, None
        if opened is not None:
            with catchable():
                opened[0].close()


class _SharedView(CheckedView):
    """A view that a `CheckedReader` has opened, and that stays usable after the reader is closed.

    It holds the state's file descriptors open, because closing one would release the engine's
    locks.
    """

    def __init__(self, view: View, has_added_checksums: bool, files: StateFiles) -> None:
        self._view = view
        self._has_added_checksums = has_added_checksums
        self._files: StateFiles | None = files

    def close(self) -> None:
        try:
            self._view.close()
        except BaseException as exc:
            raise_catchable(exc)
        self._files = None

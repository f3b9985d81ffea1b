"""Checks an engine that does not notice damage itself, by its rows or by a seal over its files.

A clean stop writes the *seal*: the file `SEAL`, with the size and CRC-32 of every other file. While
the seal matches, the files are as the engine left them, and comparing it takes a fraction of the
time of reading all rows.

A node that has accepted the files keeps the empty file `SEAL.open` locked, for shared readers.

For a state of 16 MiB or more, a start compares the seal. If it matches, the node serves at once. A
background check, the *scrub*, then counts all rows and looks up every key, and on `sqlite` it also
checks every page. No snapshot is published until the scrub has passed, and each snapshot counts all
rows.

Any other start makes all these checks before the state is used. That includes each start after a
kill: an outdated page shows only by the rows that it lacks, and until then a command could read its
other rows, and put a wrong value into the log. Long checks log their progress every 5 s.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from functools import partial
from io import FileIO
from pathlib import Path
from typing import TypeAlias

from zlib_ng.zlib_ng import crc32

from dengine_sm._base.codec import encode
from dengine_sm._base.signatures import offered
from dengine_sm._base.system.forks import uninherited_file
from dengine_sm._base.system.platform import lock
from dengine_sm.errors import CorruptionError, DEngineError, NotRunningError
from dengine_sm.storage._catalog import build_catalog, has_catalog
from dengine_sm.storage._descriptors import opened
from dengine_sm.storage._rows import DATA, Block, Rows, blocks_of, look_up_all
from dengine_sm.storage._store import StoredEngine, engine_errors
from dengine_sm.storage.engine import (
    Engine,
    SupportsLateCheck,
    SupportsLockFiles,
    SupportsSealing,
    View,
)

CompleteRows: TypeAlias = Callable[[Rows], Iterator[Block]]
"""A function that yields `blocks_of` all rows, and raises `CorruptionError` if some are missing."""

_SEAL = "SEAL"
_OPEN = "SEAL.open"
_SEALED_BYTES = 16 << 20
"""The least size of a state for which a clean stop stores checksums of its files, in the file
`SEAL`.

They spare the next start the wait for a check of all rows. For a smaller state, that check takes
less than a second anyway.
"""


logger = logging.getLogger("dengine_sm.storage")


class SealAndScrub:
    """Opens and closes the store of an engine without checksums, and checks it for lost rows.

    Args:
        directory: the engine's directory.
        store: wraps the engine, and is not open.
        complete_rows: yields all rows, and raises if some are missing.
    """

    def __init__(self, directory: Path, store: StoredEngine, complete_rows: CompleteRows) -> None:
        self._directory = directory
        self._store = store
        self._engine = store.engine
        self._complete_rows = complete_rows

        self._may_seal = False
        """Whether the engine supports sealing, and no check has failed."""
        self._mark: FileIO | None = None
        """The locked file `SEAL.open`, if there is one; see `mark_open`."""
        self._scrubbing: threading.Thread | None = None

    @property
    def is_scrubbing(self) -> bool:
        """Whether the background check may still find damage."""
        thread = self._scrubbing
        return thread is not None and thread.is_alive()

    def open(self) -> None:
        """Open the store, build the engine's catalog if it has none, and check all rows.

        If `may_check_later` allows it, the rows are checked in a background thread. A state without
        a catalog is always checked before this returns.
        """
        sealing = offered(self._engine, SupportsSealing)
        checks_later = False
        if sealing is not None:
            checks_later = may_check_later(self._directory, self._engine)
            unseal(self._directory)
            if checks_later:
                sealing.skip_next_check()

        self._store.open()
        try:
            self._add_catalog(checks_later=checks_later)
        except BaseException:
            self._store.close()
            raise

        if sealing is not None:
            self._may_seal = True
            self._mark = mark_open(self._directory)
        if checks_later:
            name = "dengine-sm-scrub"
            self._scrubbing = threading.Thread(target=self._scrub, name=name, daemon=True)
            self._scrubbing.start()

    def _add_catalog(self, *, checks_later: bool) -> None:
        had_catalog = has_catalog(self._engine)
        if not had_catalog:
            check_rows(self._directory, self._store, self._complete_rows)
            build_catalog(self._engine)

        self._store.use_catalog()
        if had_catalog and not checks_later:
            check_rows(self._directory, self._store, self._complete_rows)

    def _scrub(self) -> None:
        store = self._store
        try:
            with engine_errors(self._directory, "check the state"):
                if (late_check := offered(self._engine, SupportsLateCheck)) is not None:
                    with store.kept_open():
                        late_check.check_pages(store.is_closing)
                scrub(store.view, self._complete_rows, self._directory)
        except NotRunningError:
            return
        except DEngineError as exc:
            logger.error("the background check of the state has failed: %s", exc)
            self._may_seal = False
            unseal(self._directory)
            if isinstance(exc, CorruptionError):
                store.damage = exc
        else:
            logger.info("%s: the background check has found all rows", self._directory)

    def close(self) -> None:
        """Close the store, and write the file `SEAL` if the engine supports that.

        No seal is written after a failed check or write, or for a small state.
        """
        self._store.end_use()
        # The scrub may still find damage, so the decision to seal has to wait for its end.
        if self._scrubbing is not None:
            self._scrubbing.join()

        if self._mark is not None:
            unseal(self._directory)
            self._mark.close()

        self._engine.close()
        if self._may_seal and not self._store.has_failed_write:
            seal(self._directory, self._engine)


def check_rows(directory: Path, store: StoredEngine, complete_rows: CompleteRows) -> None:
    """Count all rows and look up every key; raise `CorruptionError` if a row is missing."""
    with closing(store.view()) as view:
        look_up_all(complete_rows(view), store.has_all, directory)


def seal(directory: Path, engine: Engine) -> None:
    """Write the file `SEAL`, with the sizes and checksums of a closed engine's files.

    Nothing is written if the files are small, or if the disk has no room.
    """
    with suppress(OSError):
        files = _files(directory, engine)
        if _are_large(files):
            (directory / _SEAL).write_bytes(_fingerprint(files))


def unseal(directory: Path) -> None:
    """Delete the files `SEAL` and `SEAL.open`, so that the next start checks all rows."""
    for name in (_SEAL, _OPEN):
        # A seal that cannot be deleted does no harm, because it stops matching at the next write.
        with suppress(OSError):
            (directory / name).unlink()


def mark_open(directory: Path) -> FileIO | None:
    """Create and lock the file `SEAL.open` in a state's directory.

    The lock tells readers in other processes that a running node takes care of checking the state
    for damage. The returned file holds the lock until it is closed. The result is None if the disk
    refused.
    """
    new = directory / f"{_OPEN}.new"
    file = None
    try:
        # The file is locked before it gets its name. Readers test the lock by taking it briefly,
        # which could otherwise make this call fail.
        file = uninherited_file(new, "w")
        lock(file.fileno(), is_shared=False)
        new.rename(directory / _OPEN)
    except OSError:
        if file is not None:
            file.close()
        return None

    return file


def may_check_later(directory: Path, engine: Engine) -> bool:
    """Tell whether a start may leave the check of all rows to a background thread.

    It may if the state's files are large, and unchanged since a clean stop of the node.
    """
    try:
        return (directory / _SEAL).read_bytes() == _fingerprint(_files(directory, engine))
    except OSError:
        return False


def may_read_unchecked(directory: Path, engine: Engine) -> bool:
    """Tell whether a shared reader may use a state's files without checking all rows itself.

    It may if a running node has accepted the files, or if they are unchanged since a node has
    stopped. It always may if the engine has its own checksums, or does not support sealing.
    """
    if engine.has_checksums or offered(engine, SupportsSealing) is None:
        # No seal is ever written for this engine. The reader relies on the guarantee SHARE-1, and
        # on the checks that each read makes.
        return True

    try:
        with uninherited_file(directory / _OPEN, "r") as file:
            lock(file.fileno(), is_shared=True)
    except BlockingIOError:
        return True
    except FileNotFoundError:
        if (directory / _SEAL).exists() and _is_as_written(engine):
            return True

    return may_check_later(directory, engine)


def _is_as_written(engine: Engine) -> bool:
    late_check = offered(engine, SupportsLateCheck)
    return late_check is not None and late_check.is_as_written()


def _are_large(files: list[Path]) -> bool:
    return sum(path.stat().st_size for path in files) >= _SEALED_BYTES


def _files(directory: Path, engine: Engine) -> list[Path]:
    """Return the state's files that hold data.

    Lock files and empty files are left out, because a shared reader may change or create them.
    """
    locking = offered(engine, SupportsLockFiles)
    lock_files = () if locking is None else locking.lock_files
    paths = [path for path in directory.iterdir() if path.name not in (_SEAL, *lock_files)]
    return sorted(path for path in paths if path.is_file() and path.stat().st_size)


def _fingerprint(paths: list[Path]) -> bytes:
    files = []
    for path in paths:
        size = crc = 0
        with opened(path) as descriptor:
            while piece := os.pread(descriptor, 1 << 18, size):
                size += len(piece)
                crc = crc32(piece, crc)
        files.append([bytes(Path(path.name)), size, crc])
    return encode(files)


def scrub(view: Callable[[], View], complete_rows: CompleteRows, directory: Path) -> None:
    """Check a state for lost rows in the background, while writes go on.

    This counts all rows, and then looks up every key. It opens new views often by calling `view`,
    which raises once the engine is being closed, and so ends the check early.

    Raises:
        CorruptionError: rows are damaged or missing.
    """
    with closing(view()) as pinned:
        for _ in complete_rows(pinned):
            view().close()

    # Each block gets a new view, because an engine cannot reuse the pages that an open view shows.
    start = DATA
    while True:
        with closing(view()) as pinned:
            keys, values = next(blocks_of(pinned.scan(start, None)), ([], []))
            if not keys:
                return
            look_up_all([(keys, values)], partial(_has_all, pinned), directory)
        start = keys[-1] + b"\0"


def _has_all(view: View, keys: Sequence[bytes]) -> bool:
    return None not in map(view.get, keys)

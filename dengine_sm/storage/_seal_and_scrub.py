"""Checks an engine that does not notice damage itself: all rows, or a seal over its files.

A clean stop writes the file `SEAL`, with the size and CRC-32 of every other file. While it matches,
the files are as the engine left them, and comparing takes a fraction of reading all rows.

A node that has accepted the files keeps the empty file `SEAL.open` locked. A kill leaves it behind,
and then only the engine can tell whether its files are as it left them.

A start compares the seal only for a state of 16 MiB or more; after a kill, `sqlite` compares the
database's inode and times at its last checkpoint. The scrub then counts all rows and looks up every
key in the background, and on `sqlite` it also checks every page. No snapshot is published until the
scrub has passed, and each snapshot counts all rows.

Any other start checks all of that first. That includes `sqlite` if it was killed during a
checkpoint, an engine without `is_as_written` and `check_pages`, and `lmdb` after a kill: LMDB can
crash on a damaged page, and its verifier cannot run beside writes. Long checks log their progress
every 5 s.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from functools import partial
from io import FileIO
from pathlib import Path
from typing import TypeAlias

from zlib_ng.zlib_ng import crc32

from dengine_sm._base.codec import encode
from dengine_sm._base.forks import uninherited_file
from dengine_sm._base.platform import lock
from dengine_sm._base.signatures import offered
from dengine_sm.storage._descriptors import opened
from dengine_sm.storage._optional import SupportsLateCheck, SupportsLockFiles, SupportsSealing
from dengine_sm.storage._rows import DATA, Rows, blocks_of, look_up_all
from dengine_sm.storage.engine import Engine, View

CompleteRows: TypeAlias = Callable[[Rows], Iterator[tuple[bytes, bytes]]]
"""Yields all rows of a machine, and raises `CorruptionError` if some are missing."""

_SEAL, _OPEN = "SEAL", "SEAL.open"
_SEALED_BYTES = 16 << 20
"""A smaller state is checked row by row, in under a second."""


def seal(directory: Path, engine: Engine) -> None:
    """Record the files of a closed engine, if they are large and the disk has room."""
    with suppress(OSError):
        if _are_large(files := _files(directory, engine)):
            (directory / _SEAL).write_bytes(_fingerprint(files))


def unseal(directory: Path) -> None:
    """Have the next start check all rows."""
    for name in (_SEAL, _OPEN):
        with suppress(OSError):  # a seal that stays does not match after a write
            (directory / name).unlink()


def mark_open(directory: Path) -> FileIO | None:
    """Record that a node has accepted the files; the result holds a lock until it is closed."""
    new, file = directory / f"{_OPEN}.new", None
    try:
        # Locked before it gets its name, so that no reader's test of the lock is in the way.
        file = uninherited_file(new, "w")
        lock(file.fileno(), is_shared=False)
        new.rename(directory / _OPEN)
    except OSError:
        if file is not None:
            file.close()
        return None
    return file


def may_check_later(directory: Path, engine: Engine) -> bool:
    """Tell whether the files are large, and as a clean stop or a killed node has left them."""
    try:
        if (directory / _OPEN).exists() and _is_as_written(engine):
            return _are_large(_files(directory, engine))
        return (directory / _SEAL).read_bytes() == _fingerprint(_files(directory, engine))
    except OSError:
        return False


def may_read_unchecked(directory: Path, engine: Engine) -> bool:
    """Tell whether a reader may use files that it has not checked, even if no node runs."""
    if engine.has_checksums or offered(engine, SupportsSealing) is None:
        return True  # it leaves no marks, so only SHARE-1 and the checks of each read apply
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
    late = offered(engine, SupportsLateCheck)
    return late is not None and late.is_as_written()


def _are_large(files: list[Path]) -> bool:
    return sum(path.stat().st_size for path in files) >= _SEALED_BYTES


def _files(directory: Path, engine: Engine) -> list[Path]:
    """Return the files with data: a shared reader changes lock files, and may create empty ones."""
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
                size, crc = size + len(piece), crc32(piece, crc)
        files.append([bytes(Path(path.name)), size, crc])
    return encode(files)


def scrub(view: Callable[[], View], complete_rows: CompleteRows, directory: Path) -> None:
    """Count all rows, and look up every key, while writes go on; ends when `view` raises.

    Raises:
        CorruptionError: rows are damaged or missing.
    """
    with closing(view()) as pinned:
        for _ in blocks_of(complete_rows(pinned)):
            view().close()
    # A view for each block: an engine cannot reuse the pages that an open view shows.
    start = DATA
    while True:
        with closing(view()) as pinned:
            keys, values = next(blocks_of(pinned.scan(start, None)), ([], []))
            if not keys:
                return
            look_up_all(zip(keys, values, strict=True), partial(_has_all, pinned), directory)
        start = keys[-1] + b"\0"


def _has_all(view: View, keys: Sequence[bytes]) -> bool:
    return None not in map(view.get, keys)

"""Checks an engine that does not notice damage itself: all rows, or a seal over its files.

A clean stop writes the file `SEAL`, with the size and CRC-32 of every other file. While it matches,
the files are as the engine left them, and comparing takes a fraction of reading all rows.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import TypeAlias

from zlib_ng.zlib_ng import crc32

from dengine_sm._base.codec import encode
from dengine_sm.storage._descriptors import opened
from dengine_sm.storage._rows import DATA, Rows, blocks_of, look_up_all
from dengine_sm.storage.engine import View

CompleteRows: TypeAlias = Callable[[Rows], Iterator[tuple[bytes, bytes]]]
"""Yields all rows of a machine, and raises `CorruptionError` if some are missing."""

_SEAL = "SEAL"
_SEALED_BYTES = 16 << 20
"""A smaller state is checked row by row, in under a second."""


def seal(directory: Path, lock_files: Collection[str]) -> None:
    """Record the files of a closed engine, if they are large and the disk has room."""
    with suppress(OSError):
        files = _files(directory, lock_files)
        if sum(path.stat().st_size for path in files) >= _SEALED_BYTES:
            (directory / _SEAL).write_bytes(_fingerprint(files))


def unseal(directory: Path) -> None:
    """Have the next start check all rows."""
    with suppress(OSError):  # a seal that stays does not match after a write
        (directory / _SEAL).unlink()


def is_sealed(directory: Path, lock_files: Collection[str]) -> bool:
    """Tell whether the files are as they were sealed."""
    try:
        return (directory / _SEAL).read_bytes() == _fingerprint(_files(directory, lock_files))
    except OSError:
        return False


def _files(directory: Path, lock_files: Collection[str]) -> list[Path]:
    """Return the files with data: a shared reader changes lock files, and may create empty ones."""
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

"""Copies the two files that protect a replay out of a data directory, and into a restored one.

These are `.answer-checksums` and `.options`. Without them, a restored directory would replay its
log with any code and any options. A *note* is the packed checksum of one answer, which names its
log index and validates itself; see `_versions/replayed_answers.py`.

A shared log has no notes, but one checksum for about a second of answers. A directory that is made
from it has these *ranges* in `.answer-checksums`, after the slots of all notes. Each has its first
and last log index, its checksum, and whether that covers the answers' values. The node rewrites the
file without them after its first snapshot, when their commands need no replay any more.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import groupby
from pathlib import Path
from struct import Struct

from dengine_sm.files import storage_errors, sync_path, write_at, write_whole
from dengine_sm.log._answer_comparison import AnswerComparison, Told
from dengine_sm.node._state.data_directory import OPTIONS
from dengine_sm.node._versions.replayed_answers import _HEADER, _NOTE, _SLOTS, ANSWERS

_ABSENT = (FileNotFoundError, IsADirectoryError)
_RANGE = Struct("<QQI?")
_RANGES_OFFSET = len(_HEADER) + _SLOTS * _NOTE.size


def read_notes(data_dir: Path, first: int, last: int) -> bytes:
    """Return the notes that a directory has of the entries `[first, last]`, in the log's order.

    A node may be running in the directory.
    """
    path = data_dir / ANSWERS
    first = max(first, last + 1 - _SLOTS)
    count = max(0, last + 1 - first)
    before_wrap = min(count, _SLOTS - first % _SLOTS)

    slots = b""
    with storage_errors(path, "read"), suppress(*_ABSENT), open(path, "rb", buffering=0) as file:
        if file.read(len(_HEADER)) == _HEADER:
            slots = _read_slots(file.fileno(), first, before_wrap)
            slots += _read_slots(file.fileno(), 0, count - before_wrap)

    # The slot of an entry without a note may still have the note of a much earlier entry.
    numbered = enumerate(_NOTE.iter_unpack(slots), first)
    return b"".join([_NOTE.pack(*note) for index, note in numbered if note[0] == index])


def _read_slots(fd: int, first: int, count: int) -> bytes:
    size = count * _NOTE.size
    return os.pread(fd, size, _offset_of(first)).ljust(size, b"\0")


def _offset_of(index: int) -> int:
    return len(_HEADER) + index % _SLOTS * _NOTE.size


def write_notes(data_dir: Path, notes: bytes) -> None:
    """Add notes to a directory in which no node runs; `sync_notes` makes them durable."""
    if not notes:
        return

    offsets = [_offset_of(index) for index, _, _ in _NOTE.iter_unpack(notes)]
    starts = range(0, len(notes), _NOTE.size)

    with _writing(data_dir / ANSWERS) as fd:
        # Notes for adjacent slots have the same shift, and take one write.
        for shift, run in groupby(starts, lambda start: offsets[start // _NOTE.size] - start):
            adjacent = [*run]
            write_at(fd, notes[adjacent[0] : adjacent[-1] + _NOTE.size], adjacent[0] + shift)


@contextmanager
def _writing(path: Path) -> Iterator[int]:
    with storage_errors(path, "write"):
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        try:
            write_at(fd, _HEADER, 0)
            yield fd
        finally:
            os.close(fd)


def write_ranges(data_dir: Path, ranges: Iterable[Told]) -> None:
    """Give a new directory the checksums of a shared log; `sync_notes` makes them durable."""
    if packed := b"".join(_RANGE.pack(*told[:4]) for told in ranges):
        with _writing(data_dir / ANSWERS) as fd:
            write_at(fd, packed, _RANGES_OFFSET)


def read_ranges(data_dir: Path) -> list[Told]:
    """Return the checksums that a directory has got from a shared log; they name no host."""
    path = data_dir / ANSWERS
    packed = b""
    with storage_errors(path, "read"), suppress(*_ABSENT), open(path, "rb") as file:
        if file.read(len(_HEADER)) == _HEADER:
            file.seek(_RANGES_OFFSET)
            packed = file.read()

    whole = packed[: len(packed) - len(packed) % _RANGE.size]
    return [Told._make([*fields, ""]) for fields in _RANGE.iter_unpack(whole)]


def comparison_with_ranges(
    data_dir: Path, on_difference: Callable[[Told], object], *, has_values: bool
) -> AnswerComparison | None:
    """Return a comparison for a replay's answers with a directory's ranges; None without any.

    It calls `on_difference` with each range that differs. See `AnswerComparison` for `has_values`.
    """
    if not (ranges := read_ranges(data_dir)):
        return None

    def on_compared(told: Told, is_equal: bool) -> None:
        if not is_equal:
            on_difference(told)

    comparison = AnswerComparison(has_values, on_compared)
    for told in ranges:
        comparison.hear(told)
    return comparison


def copy_notes(source: Path, target: Path) -> None:
    """Give the directory `target` all notes of the directory `source`."""
    with storage_errors(target / ANSWERS, "write"), suppress(FileNotFoundError):
        shutil.copyfile(source / ANSWERS, target / ANSWERS)


def sync_notes(data_dir: Path) -> None:
    """Make the notes durable that `write_notes` has added."""
    with storage_errors(data_dir / ANSWERS, "sync"), suppress(FileNotFoundError):
        sync_path(data_dir / ANSWERS)
        sync_path(data_dir)


def delete_notes(data_dir: Path) -> None:
    """Delete all notes of a directory that gets another log.

    An empty directory may have notes too, because `rm -r DATA/*` skips their file.
    """
    with storage_errors(data_dir / ANSWERS, "delete"):
        (data_dir / ANSWERS).unlink(missing_ok=True)


def read_options(data_dir: Path) -> bytes:
    """Return the bytes of a directory's file `.options`; empty if there is none."""
    with storage_errors(data_dir / OPTIONS, "read"), suppress(*_ABSENT):
        return (data_dir / OPTIONS).read_bytes()
    return b""


def put_options(data_dir: Path, content: bytes) -> None:
    """Give a restored directory the file whose bytes `read_options` has returned, if any."""
    if content:
        write_whole(data_dir / OPTIONS, content)

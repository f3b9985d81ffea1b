"""The file format of the log `embedded`.

    <first index>.log = header, frame*, zeros
    header = "DSLG", version, salt, term, first index, [term, time, elapsed] before it, crc
    frame  = payload size, entries, crc, payload: CBOR [time, elapsed, [command, ...]]
           | payload size, 0, crc, a piece of a large command
    SYNCED = first index of the newest file, end of its newest synced frame, crc

Here `*` means any number, and `|` begins an alternative. `time` and `elapsed` are the wall-clock
and the elapsed time of entries, and `entries` is their number. The bracket in the header describes
the entry before the file's first. `salt` is a random number that goes into the `crc` of each frame.

A frame is written and synced before the next one, so a crash leaves at most one frame unfinished,
after the end in SYNCED. Everything before that end was synced, so if any of it is missing, data was
lost, and the log refuses to open. Files are filled with zeros ahead of small frames, because a sync
is faster when the file does not grow.

If some commands of a frame are envelopes, which have a session id, the payload lists their
positions as a fourth item. Before a file gets the first frame with envelopes, the version in the
file's header is raised from 3 to 4. A file that begins with the entry of `_revision_entry.py` has
version 5, and is otherwise the same as one of version 4.

A large command is written in pieces first. Frames of small commands may come between the pieces, so
a small command waits for one piece at most. The frame with the large command's entry follows in the
same file, and has the offsets of the pieces in place of the command. Pieces without an entry, which
a crash may leave, are ignored.
"""

from __future__ import annotations

import os
import secrets
import struct
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import itemgetter
from pathlib import Path

import attrs
from zlib_ng.zlib_ng import crc32

from dengine_sm._base.codec import decode_prefix, encode
from dengine_sm._base.system.platform import sync
from dengine_sm._base.system.shortage import matching
from dengine_sm.contract import LogId
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import CorruptionError, DataLossError, StorageFormatError
from dengine_sm.files import make_directory, storage_errors, sync_path, write_at
from dengine_sm.log._envelopes import envelopes_in, with_envelopes
from dengine_sm.log._revision_entry import rise_in
from dengine_sm.log.contract import MAX_BATCH_COMMANDS, PurgedError

SEGMENT_BYTES = 32 << 20
_VERSION = 3
_ENVELOPES_VERSION = 4
_REVISION_VERSION = 5
_VERSIONS = (_VERSION, _ENVELOPES_VERSION, _REVISION_VERSION)
HEADER = struct.Struct(">4sIIQQQQQI")
FRAME = struct.Struct(">III")
SYNCED = struct.Struct(">QQI")
_PLACE_EVERY_BYTES = 1 << 16
_BLOCK_BYTES = 1 << 20

Frame = tuple[int, int, memoryview]
"""A frame of a log file: its offset, its number of entries and its payload."""


@attrs.define(eq=False)
class Segment:
    """Describes one file of the log: its header, and how far it has been read or written."""

    path: Path
    salt: int
    term: int
    """All entries of a file have the same term."""
    first_index: int
    before: LogId
    """The id of the entry before this file's first entry."""
    times: tuple[int, int]
    """The wall-clock and elapsed time of the file's last entry. Until a frame is read or written,
    they are those of the entry before the file.
    """
    end: int = HEADER.size
    """The offset in the file after the last frame that was read or written."""
    next_index: int = 0
    places: list[tuple[int, int]] = attrs.field(factory=list)
    """The first log index and the offset of one frame in every 64 KiB, for seeking in the file."""
    is_checked: bool = True
    """Whether the file's frames were read and checked when the log was opened. Older files are
    skipped then, to save time. For a skipped file, `end` is the file's size, and `next_index` comes
    from the next file's header.
    """
    allows_envelopes: bool = False
    """Whether this process has already set the file's header to the format version that permits
    envelopes, which are commands with a session id.
    """

    def note_frame(self, offset: int, end: int, count: int) -> None:
        if not self.places or offset - self.places[-1][1] >= _PLACE_EVERY_BYTES:
            self.places.append((self.next_index, offset))
        self.end = end
        self.next_index += count

    def place_before(self, index: int) -> tuple[int, int]:
        """Return where to begin reading the file in order to find the entry at `index`.

        The result describes a frame at or before that entry: the log index of the frame's first
        entry, and the frame's offset.
        """
        slot = bisect_right(self.places, (index, self.end)) - 1
        return self.places[slot] if slot >= 0 else (self.first_index, HEADER.size)

    @property
    def last_id(self) -> LogId:
        if self.next_index == self.first_index:
            return self.before
        return LogId(self.term, self.next_index - 1)


def create_log(
    directory: Path, last: LogId, times: tuple[int, int], blocks: Iterable[EntryBlock] = ()
) -> None:
    """Replace the log in a directory by a new log that has only the entries in `blocks`.

    `last` and `times` are the id and the times of the entry just before the new log's first.
    Entries that are appended later get a higher term, so that their ids differ from those of any
    lost entries.
    """
    with storage_errors(directory, "create the log"):
        # An existing directory is filled in place, because it may be a link or a mount point, or
        # have other programs' files.
        exists = os.path.lexists(directory)
        temporary = directory.with_name(f"{directory.name}-{secrets.token_hex(4)}.new")
        target = directory if exists else temporary
        make_directory(target)
        for path in segment_paths(target):
            path.unlink()

        try:
            last, times = _write_segments(target, last, times, iter(blocks))
        except BaseException:
            for path in segment_paths(target):
                path.unlink()
            raise

        _create_file(target / "SYNCED", pack_synced(last.index + 1, HEADER.size))
        create_segment(target, last.term + 1, last, times)
        if not exists:
            os.replace(temporary, directory)
            sync_path(directory.parent)


def _write_segments(
    directory: Path, last: LogId, times: tuple[int, int], blocks: Iterator[EntryBlock]
) -> tuple[LogId, tuple[int, int]]:
    """Write entries into new files; return the id and the times of the last one."""
    block = next(blocks, None)
    most_bytes = SEGMENT_BYTES
    while block:
        version = _REVISION_VERSION if rise_in(block.payloads[0]) else _VERSION
        segment = create_segment(directory, block.term, last, times, version)
        with open(segment.path, "ab") as file:
            while block and block.term == segment.term and file.tell() < most_bytes:
                for times, run in groupby(
                    zip(block.times, block.payloads, strict=True), itemgetter(0)
                ):
                    commands = [command for _, command in run]
                    payload = encode((*times, commands))
                    if envelopes := envelopes_in(commands):
                        allow_envelopes(segment)
                        payload = encode((*times, commands, envelopes))
                    file.write(pack_frame(segment, file.tell(), len(commands), payload))

                last = block.last_id
                block = next(blocks, None)

            file.flush()
            sync(file.fileno())

    return last, times


def segment_paths(directory: Path) -> list[Path]:
    """Return the files of a log, oldest first."""
    return sorted(matching(directory, "[0-9]" * 20 + ".log"))


def first_id(directory: Path) -> LogId:
    """Return the id of the entry before a log's first."""
    return read_header(segment_paths(directory)[0]).before


def time_at(directory: Path, index: int) -> int:
    """Return the wall-clock time of the entry at `index`.

    If the log does not have that time, return the time of the next entry, or 0 without one.

    Raises:
        PurgedError: the log begins later than with the entry after `index`.
    """
    paths = segment_paths(directory)
    following = bisect_right(paths, directory / f"{index + 1:020}.log")
    if not following:
        raise PurgedError(f"the log begins after index {index}")
    segment = read_header(paths[following - 1])
    if segment.before.index == index and segment.times[0]:
        return segment.times[0]
    blocks = read_segment(segment, max(index, segment.first_index))
    return next((block.times[0][0] for block in blocks), 0)


def is_unfinished(path: Path) -> bool:
    """Tell whether `path` is the file SYNCED of a log that has never had an entry.

    A crash during the creation of a log may leave only that file, which must not count as data.
    """
    return path.name == "SYNCED" and path.read_bytes() == pack_synced(1, HEADER.size)


def create_segment(
    directory: Path, term: int, before: LogId, times: tuple[int, int], version: int = _VERSION
) -> Segment:
    first_index = before.index + 1
    path = directory / f"{first_index:020}.log"
    salt = secrets.randbits(32)
    header = HEADER.pack(b"DSLG", version, salt, term, first_index, before.term, *times, 0)[:-4]
    _create_file(path, header + crc32(header).to_bytes(4, "big"))
    segment = Segment(path, salt, term, first_index, before, times, next_index=first_index)
    segment.allows_envelopes = version >= _ENVELOPES_VERSION
    return segment


def allow_envelopes(segment: Segment) -> None:
    """Set a log file's header to the format version that permits envelopes, and sync it.

    A release that does not know envelopes then refuses the file, instead of misreading it.
    """
    if segment.allows_envelopes:
        return
    # The header lies within one sector, so a crash leaves the old one or the new one.
    with storage_errors(segment.path, "write"), open(segment.path, "rb+", buffering=0) as file:
        header = _with_version(file.read(HEADER.size), _ENVELOPES_VERSION)
        write_at(file.fileno(), header + crc32(header).to_bytes(4, "big"), 0)
        sync(file.fileno())
    segment.allows_envelopes = True


def _with_version(header: bytes, version: int) -> bytes:
    """Return a header with another version, and without its checksum."""
    return header[:4] + version.to_bytes(4, "big") + header[8:-4]


def _create_file(path: Path, content: bytes) -> None:
    temporary = path.with_suffix(".tmp")
    fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    try:
        write_at(fd, content, 0)
        sync(fd)
    finally:
        os.close(fd)
    os.replace(temporary, path)
    sync_path(path.parent)


def read_segment(segment: Segment, first_index: int) -> Iterator[EntryBlock]:
    """Yield the entries of a file from an index on, up to the first damaged frame."""
    index, offset = segment.place_before(first_index)
    with storage_errors(segment.path, "read"), open(segment.path, "rb") as file:
        file.seek(offset)
        frames = frames_in(file.read(), segment, offset, offset)
        yield from decode_frames(file.fileno(), segment, frames, index, first_index)


def decode_frames(
    fd: int, segment: Segment, frames: Iterable[Frame], index: int, first_index: int
) -> Iterator[EntryBlock]:
    """Yield the entries of consecutive frames, in blocks of a convenient size.

    Args:
        fd: the open file. The pieces of a large command may precede the frames.
        segment: describes that file.
        frames: the frames, whose checksums are valid.
        index: the index of the first entry in the frames.
        first_index: earlier entries are skipped.
    """
    times: list[tuple[int, int]] = []
    payloads: list[bytes] = []
    block_offset = 0
    for offset, count, payload in frames:
        skip_count = first_index - index if first_index > index else 0
        if skip_count >= count:
            index += count
            continue

        time_ms, elapsed_ms, commands, *envelopes = decode_prefix(payload)
        for position, part in enumerate(commands):
            if type(part) is not bytes:
                commands[position] = _join(fd, segment, part)
        if envelopes or skip_count:
            commands = with_envelopes(commands, *envelopes)[skip_count:]

        if payloads and (
            len(payloads) + count > MAX_BATCH_COMMANDS or offset - block_offset >= _BLOCK_BYTES
        ):
            yield EntryBlock(index - len(payloads), segment.term, times, payloads)
            times = []
            payloads = []

        if not payloads:
            block_offset = offset
        times += [(time_ms, elapsed_ms)] * len(commands)
        payloads += commands
        index += count

    if payloads:
        yield EntryBlock(index - len(payloads), segment.term, times, payloads)


def _join(fd: int, segment: Segment, offsets: list[int]) -> bytes:
    """Read and join the pieces of a large command, whose frames are at these file offsets."""
    pieces = []
    for offset in offsets:
        size = int.from_bytes(os.pread(fd, 4, offset), "big")
        data = os.pread(fd, FRAME.size + min(size, _BLOCK_BYTES), offset)
        if (frame := next(frames_in(data, segment, offset, offset), None)) is None:
            raise CorruptionError(f"{segment.path}: a large command is damaged", path=segment.path)
        pieces.append(frame[2])
    return b"".join(pieces)


def pack_frame(segment: Segment, offset: int, count: int, payload: bytes | memoryview) -> bytes:
    """Return the frame to write at an offset of a file."""
    crc = _checksum(payload, segment.salt, offset, count)
    return FRAME.pack(len(payload), count, crc) + payload


def frames_in(
    data: bytes | memoryview, segment: Segment, offset: int, base: int = 0
) -> Iterator[Frame]:
    """Yield each frame from an offset on, up to the first that is not valid.

    `base` is the offset in the file at which the data begins.
    """
    view = memoryview(data)
    while (start := offset - base + FRAME.size) < len(data):
        size, count, crc = FRAME.unpack_from(data, offset - base)
        payload = view[start : start + size]
        if not size or len(payload) < size:
            return
        if crc != _checksum(payload, segment.salt, offset, count):
            return
        yield offset, count, payload
        offset += FRAME.size + size


def _checksum(payload: bytes | memoryview, salt: int, offset: int, count: int) -> int:
    """Return a frame's checksum, which also covers the file's salt and the frame's offset.

    So a frame is valid only in the file and at the offset for which it was written.
    """
    return crc32(payload, crc32(b"%d %d %d" % (salt, offset, count)))


def check_version(path: Path) -> None:
    """Raise `StorageFormatError` if a log file has a format version that this release cannot read.

    The header of another version may have another size, so its checksum need not match. A file that
    seems merely damaged passes, and `read_header` reports it.
    """
    with open(path, "rb") as file:
        header = file.read(HEADER.size)

    version = int.from_bytes(header[4:8], "big")
    crc = int.from_bytes(header[-4:], "big")
    if header[:4] != b"DSLG" or version in _VERSIONS:
        return

    is_version_damaged = any(crc == crc32(_with_version(header, known)) for known in _VERSIONS)
    if crc == crc32(header[:-4]) or (0 < version < 256 and not is_version_damaged):
        raise StorageFormatError(
            f"{path}: has log format version {version}, expected version 3 to 5; use the "
            "release that wrote it; nothing was changed",
            path=path,
        )


def read_header(path: Path) -> Segment:
    with storage_errors(path, "read"), open(path, "rb") as file:
        header = file.read(HEADER.size)
    if len(header) < HEADER.size or crc32(header[:-4]) != int.from_bytes(header[-4:], "big"):
        raise data_loss(path, "the header is damaged")
    magic, version, salt, term, first, term_before, *times, _ = HEADER.unpack(header)
    if magic != b"DSLG" or version not in _VERSIONS or path.stem != f"{first:020}":
        raise data_loss(path, f"expected a log file of version 3 to 5 from index {path.stem}")
    last = LogId(term_before, first - 1)
    return Segment(path, salt, term, first, last, (times[0], times[1]), next_index=first)


def pack_synced(first_index: int, end: int) -> bytes:
    return SYNCED.pack(first_index, end, crc32(b"%d %d" % (first_index, end)))


def read_synced(path: Path) -> tuple[int, int]:
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        raise data_loss(path, "the file is missing") from None
    return unpack_synced(data, path)


def unpack_synced(data: bytes, path: Path) -> tuple[int, int]:
    if len(data) == SYNCED.size:
        first_index, end, _ = SYNCED.unpack(data)
        if data == pack_synced(first_index, end):
            return first_index, end
    raise data_loss(path, "damaged")


def data_loss(path: Path, problem: str) -> DataLossError:
    return DataLossError(
        f"{path}: {problem}; nothing was changed. 'dengine-sm recover' shows what is left and how "
        "to recover it",
        path=path,
    )

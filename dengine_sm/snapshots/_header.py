"""The header of a backup, which carries what a new log needs beside the snapshot's files.

It is one global PAX header with up to two comments, which `tar` skips:

    dengine-sm log HEX        [1, elapsed_ms, max_age_s, max_bytes]; 0.15.0 does not write it
    dengine-sm options HEX    `NotedOptions.as_stored`

HEX is the value's CBOR with its CRC-32, in hexadecimal. The comment with the options is always
present and comes last, because 0.15.0 takes any other header for damage.
"""

from __future__ import annotations

import re
import tarfile
import zlib
from contextlib import suppress

import attrs

from dengine_sm._base.codec import decode, encode
from dengine_sm._base.option_names import NotedOptions, options_from
from dengine_sm.config import HistorySection
from dengine_sm.errors import SnapshotCorruptionError, SnapshotError
from dengine_sm.snapshots._stream import ByteStream, read_exactly

_VERSION = 1
_COMMENTS = re.compile(
    rb"(?:\d+ comment=dengine-sm log (?P<log>[0-9a-f]+)\n)?"
    rb"\d+ comment=dengine-sm options (?P<options>[0-9a-f]+)\n"
)
_CRC_BYTES = 4
_MOST_BYTES = 1 << 20
_ELAPSED_LIMIT_MS = 1 << 63


@attrs.frozen(kw_only=True)
class BackupHeader:
    """What a snapshot takes along into a new directory or log. No snapshot's checksum covers it."""

    options: NotedOptions = attrs.field(factory=NotedOptions)
    """The options that the state was written with."""
    elapsed_ms: int = 0
    """The elapsed time of the snapshot's last entry, at which a new log goes on; 0 if unknown."""
    retention: HistorySection = attrs.field(factory=HistorySection)
    """How much history the data retains."""


def pack_header(header: BackupHeader) -> bytes:
    """Return the bytes with which a backup begins; none if the header has nothing to say."""
    if header == BackupHeader():
        return b""

    of_log = [_VERSION, header.elapsed_ms, *header.retention.limits]
    comments = _comment("log", of_log) + _comment("options", header.options.as_stored())

    # `tarfile` takes the records as a dict, so it cannot write two comments.
    member = tarfile.TarInfo("././@PaxHeader")
    member.type = tarfile.XGLTYPE
    member.size = len(comments)
    padding = bytes(-member.size % tarfile.BLOCKSIZE)
    return member.tobuf(tarfile.USTAR_FORMAT) + comments + padding


def _comment(name: str, value: object) -> bytes:
    """Return a PAX record, which begins with its own size, including the digits of that size."""
    content = encode(value)
    text = f" comment=dengine-sm {name} {(content + _crc_of(content)).hex()}\n"

    size = len(text)
    while len(f"{size}{text}") != size:
        size += 1
    return f"{size}{text}".encode()


def split_header(stream: ByteStream) -> tuple[BackupHeader, bytes]:
    """Read the beginning of a backup; return its header, and the bytes that were read after it.

    Raises:
        SnapshotError: the header is damaged, or of an unknown version.
    """
    head = read_exactly(stream, tarfile.BLOCKSIZE)
    size_bytes = _size_of_global_header(head)
    if not 0 < size_bytes <= _MOST_BYTES:
        return BackupHeader(), head

    padded = read_exactly(stream, size_bytes + -size_bytes % tarfile.BLOCKSIZE)
    comments = _COMMENTS.fullmatch(padded[:size_bytes])
    if comments is None:
        raise SnapshotCorruptionError("damaged: its header is not readable")

    stored_options = _value_of(comments["options"], "the names of its options")
    header = BackupHeader(options=options_from(stored_options) or NotedOptions())
    if comments["log"]:
        header = _with_log(header, _value_of(comments["log"], "its elapsed time and retention"))
    return header, read_exactly(stream, tarfile.BLOCKSIZE)


def _value_of(digits: bytes, what: str) -> object:
    with suppress(ValueError):
        data = bytes.fromhex(digits.decode())
        content, crc = data[:-_CRC_BYTES], data[-_CRC_BYTES:]
        if crc == _crc_of(content):
            return decode(content)

    raise SnapshotCorruptionError(f"damaged: {what} do not match their checksum")


def _with_log(header: BackupHeader, stored: object) -> BackupHeader:
    match stored:
        case [int(version), int(elapsed_ms), int() | float() as max_age_s, int(max_bytes)] if (
            version == _VERSION
            and 0 <= elapsed_ms < _ELAPSED_LIMIT_MS
            and max_age_s >= 0
            and max_bytes >= 0
        ):
            retention = HistorySection(max_age_s, max_bytes)
            return attrs.evolve(header, elapsed_ms=elapsed_ms, retention=retention)

    raise SnapshotError(
        f"its header has {stored!r:.80}, expected version {_VERSION} with an elapsed time and a "
        "retention; use the release that wrote it"
    )


def _size_of_global_header(block: bytes) -> int:
    """Return the size of the global PAX header that begins with `block`; 0 for any other block."""
    with suppress(tarfile.HeaderError):
        member = tarfile.TarInfo.frombuf(block, "utf-8", "surrogateescape")
        if member.type == tarfile.XGLTYPE:
            return member.size
    return 0


def _crc_of(content: bytes) -> bytes:
    return zlib.crc32(content).to_bytes(_CRC_BYTES, "big")

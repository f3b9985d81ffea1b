"""The header in which a backup file names the options that its state was written with.

It is a global PAX header with one comment, which `tar` and earlier releases skip. The comment has a
prefix, and then in hexadecimal the CBOR of `NotedOptions.as_stored` with its CRC-32.
"""

from __future__ import annotations

import tarfile
import zlib
from contextlib import suppress

from dengine_sm._base.codec import decode, encode
from dengine_sm._base.option_names import NotedOptions, options_from
from dengine_sm.errors import SnapshotCorruptionError
from dengine_sm.snapshots._stream import ByteStream, read_exactly

_PREFIX = "dengine-sm options "
_CRC_BYTES = 4
_MOST_BYTES = 1 << 20


def options_header(options: NotedOptions) -> bytes:
    """Return the bytes with which a backup file begins; none if there are no options."""
    if not options:
        return b""

    content = encode(options.as_stored())
    comment = _PREFIX + (content + _crc_of(content)).hex()
    return tarfile.TarInfo.create_pax_global_header({"comment": comment})


def split_options(stream: ByteStream) -> tuple[NotedOptions, bytes]:
    """Read the beginning of a backup; return its options, and the bytes read after their header.

    Raises:
        SnapshotCorruptionError: the header is damaged.
    """
    head = read_exactly(stream, tarfile.BLOCKSIZE)
    size_bytes = _size_of_global_header(head)
    if not 0 < size_bytes <= _MOST_BYTES:
        return NotedOptions(), head

    padded = read_exactly(stream, size_bytes + -size_bytes % tarfile.BLOCKSIZE)
    _, _, digits = padded[:size_bytes].partition(f" comment={_PREFIX}".encode())
    with suppress(ValueError):
        data = bytes.fromhex(digits.decode())
        content, crc = data[:-_CRC_BYTES], data[-_CRC_BYTES:]
        if crc == _crc_of(content):
            options = options_from(decode(content)) or NotedOptions()
            return options, read_exactly(stream, tarfile.BLOCKSIZE)

    raise SnapshotCorruptionError("damaged: the names of its options do not match their checksum")


def _size_of_global_header(block: bytes) -> int:
    """Return the size of the global PAX header that begins with `block`; 0 for any other block."""
    with suppress(tarfile.HeaderError):
        member = tarfile.TarInfo.frombuf(block, "utf-8", "surrogateescape")
        if member.type == tarfile.XGLTYPE:
            return member.size
    return 0


def _crc_of(content: bytes) -> bytes:
    return zlib.crc32(content).to_bytes(_CRC_BYTES, "big")

"""HTTP/2 frames and header blocks."""

from __future__ import annotations

import enum
import struct
from collections.abc import Callable, Iterable, Sequence
from typing import Generic, TypeVar

from hpack import Decoder, HPACKError, OversizedHeaderListError
from hpack.hpack import encode_integer

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
FRAME_HEAD = struct.Struct(">IBI")
"""A frame's head: its length (3 bytes) and kind (1 byte) as one number, flags, and stream id."""
MAX_FRAME = 16_384
"""The size of the largest frame that every peer accepts."""
LARGE_FRAME = 1 << 18
"""The size of the largest frame that this side accepts, and sends to a peer that accepts it too."""
WINDOW = 65_535
"""The bytes that each side may send on a stream until the other side grants more."""
MAX_WINDOW = (1 << 31) - 1

DATA = 0
HEADERS = 1
PRIORITY = 2
RST_STREAM = 3
SETTINGS = 4
PUSH_PROMISE = 5
PING = 6
GOAWAY = 7
WINDOW_UPDATE = 8
CONTINUATION = 9
END_STREAM = ACK = 0x1
END_HEADERS = 0x4
PADDED = 0x8
WITH_PRIORITY = 0x20

HEADER_TABLE_SIZE, ENABLE_PUSH, MAX_STREAMS, INITIAL_WINDOW, MAX_FRAME_SIZE, MAX_HEADERS = range(
    1, 7
)

T = TypeVar("T")


class ErrorCode(enum.IntEnum):
    """HTTP/2's error codes. Source: RFC 9113 §7."""

    NO_ERROR = 0
    PROTOCOL_ERROR = 1
    INTERNAL_ERROR = 2
    FLOW_CONTROL_ERROR = 3
    STREAM_CLOSED = 5
    FRAME_SIZE_ERROR = 6
    REFUSED_STREAM = 7
    CANCEL = 8
    COMPRESSION_ERROR = 9
    ENHANCE_YOUR_CALM = 11


class FrameError(Exception):
    """An HTTP/2 error that ends one stream, or the whole connection if `stream_id` is 0."""

    def __init__(self, code: int, reason: str, stream_id: int = 0) -> None:
        super().__init__(reason)
        self.code = code
        self.stream_id = stream_id


def frame(kind: int, flags: int, stream_id: int, payload: bytes = b"") -> bytes:
    """Return a frame as bytes."""
    return FRAME_HEAD.pack(len(payload) << 8 | kind, flags, stream_id) + payload


def settings(values: dict[int, int]) -> bytes:
    """Return a SETTINGS frame."""
    return frame(SETTINGS, 0, 0, b"".join(struct.pack(">HI", *item) for item in values.items()))


def header_block(headers: Iterable[tuple[bytes, bytes]]) -> bytes:
    """Encode headers without HPACK's dynamic table, so that the block can be sent again later."""
    return b"".join(
        b"\0" + bytes(encode_integer(len(name), 7)) + name + bytes(encode_integer(len(value), 7))
        + value
        for name, value in headers
    )  # fmt: skip


def header_frames(stream_id: int, block: bytes, flags: int) -> bytes:
    """Return a header block as HEADERS and as many CONTINUATION frames as it needs."""
    if len(block) <= MAX_FRAME:
        return frame(HEADERS, flags | END_HEADERS, stream_id, block)
    parts = [block[offset : offset + MAX_FRAME] for offset in range(0, len(block), MAX_FRAME)]
    return (
        frame(HEADERS, flags, stream_id, parts[0])
        + b"".join(frame(CONTINUATION, 0, stream_id, part) for part in parts[1:-1])
        + frame(CONTINUATION, END_HEADERS, stream_id, parts[-1])
    )


def unpadded(flags: int, payload: bytes) -> bytes:
    """Remove the padding of DATA or HEADERS."""
    if not flags & PADDED:
        return payload
    if not payload or payload[0] >= len(payload):
        raise FrameError(ErrorCode.PROTOCOL_ERROR, "more padding than payload")
    return payload[1 : len(payload) - payload[0]]


class HeaderReader(Generic[T]):
    """Decodes header blocks, and caches the results.

    Clients repeat the same few blocks. A block keeps its meaning as long as HPACK's dynamic table,
    to which it refers, does not change.

    Args:
        parse: turns the headers of a block into the value that is returned and cached.
        max_bytes: the size limit of a block's decoded headers.
    """

    def __init__(self, parse: Callable[[Sequence[tuple[bytes, bytes]]], T], max_bytes: int) -> None:
        self._parse = parse
        self._decoder = Decoder(max_bytes)
        self._known: dict[bytes, T] = {}

    def read(self, block: bytes) -> T:
        """Return what `parse` makes of a block's headers.

        Raises:
            FrameError: the block is malformed or too large; the connection cannot go on.
        """
        cached_result = self._known.get(block)
        if cached_result is not None:
            return cached_result

        entries = self._decoder.header_table.dynamic_entries
        before = len(entries), entries[0] if entries else None
        try:
            headers = list(self._decoder.decode(block, raw=True))
        except OversizedHeaderListError as exc:
            raise FrameError(ErrorCode.ENHANCE_YOUR_CALM, "too many headers") from exc
        except (HPACKError, IndexError) as exc:
            raise FrameError(ErrorCode.COMPRESSION_ERROR, "malformed header block") from exc

        after = len(entries), entries[0] if entries else None
        resized = 0x20 <= int.from_bytes(block[:1], "big") < 0x40
        repeatable = not resized and before[0] == after[0] and before[1] is after[1]
        if not repeatable or len(self._known) == 32:
            self._known.clear()

        parsed = self._parse(headers)
        if repeatable and len(block) <= 1024:
            self._known[block] = parsed
        return parsed

"""Reads the bytes of an archive from a source that cannot seek."""

from __future__ import annotations

from typing import Protocol


class ByteStream(Protocol):
    """A source of bytes from which a snapshot's archive is read, such as a file."""

    def read(self, size: int, /) -> bytes:
        """Return at most `size` bytes, or empty bytes at the end of the stream."""
        ...


class Resumed:
    """A stream that returns the bytes `head`, which were already read, and then the rest."""

    def __init__(self, head: bytes, rest: ByteStream) -> None:
        self._head = head
        self._rest = rest
        self.position = 0

    def read(self, size: int, /) -> bytes:
        """Return at most `size` bytes; the result is empty at the end of the stream."""
        head = self._head[:size]
        self._head = self._head[size:]
        data = head + self._rest.read(size - len(head))
        self.position += len(data)
        return data


def read_exactly(stream: ByteStream, size: int) -> bytes:
    """Read `size` bytes; fewer only at the end of the stream."""
    data = b""
    while len(data) < size and (more := stream.read(size - len(data))):
        data += more
    return data

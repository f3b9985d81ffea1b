"""What gRPC adds to HTTP/2: messages, statuses and timeouts."""

from __future__ import annotations

import enum
import struct
import zlib
from urllib.parse import quote

PREFIX = struct.Struct(">?I")  # whether a message is compressed, and its length
_UNITS = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}


class Status(enum.IntEnum):
    """How a call ended. Source: gRPC's status codes."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16

    @property
    def go_name(self) -> str:
        """The status's name in Go, such as `NotFound`, which etcd's messages and metrics use."""
        if self in (Status.OK, Status.CANCELLED):
            return "OK" if self is Status.OK else "Canceled"
        return self.name.title().replace("_", "")


NOTHING_DONE = {
    Status.FAILED_PRECONDITION,
    Status.INVALID_ARGUMENT,
    Status.NOT_FOUND,
    Status.OUT_OF_RANGE,
    Status.PERMISSION_DENIED,
    Status.RESOURCE_EXHAUSTED,
    Status.UNAUTHENTICATED,
    Status.UNIMPLEMENTED,
}
"""Statuses that say that no command was committed."""


class RpcError(Exception):
    """A call that ended with another status than OK; handlers raise it to refuse."""

    def __init__(self, status: Status, message: str = "", *, is_lasting: bool = False) -> None:
        super().__init__(f"{status.name}: {message}")
        self.status = status
        self.message = message
        self.is_lasting = is_lasting
        """Whether a later retry would fail too.

        The server sends this flag as a trailer, which other gRPC clients ignore.
        """


LASTING_TRAILER = b"dengine-sm-lasting"


def encode_message(message: str) -> bytes:
    """Percent-encode an error's text for the trailer `grpc-message`."""
    return quote(message, safe=" !\"#$&'()*+,/:;<=>?@[\\]^`{|}").encode()


def decode_timeout(value: str) -> float:
    """Return a `grpc-timeout` in seconds."""
    if not (value[:-1].isdecimal() and len(value) <= 9 and value[-1] in _UNITS):
        raise ValueError(f"grpc-timeout is {value!r}, expected up to 8 digits and a unit")
    return int(value[:-1]) * _UNITS[value[-1]]


def encode_timeout(seconds: float) -> str:
    """Format seconds for the header `grpc-timeout`, in milliseconds if those fit its 8 digits."""
    milliseconds = max(0, int(seconds * 1000))
    if milliseconds < 10**8:
        return f"{milliseconds}m"
    return f"{min(int(seconds), 10**8 - 1)}S"


def pack(message: bytes, gzip: bool = False) -> bytes:
    """Return a message with gRPC's 5-byte prefix before it, and compress it if `gzip` is set."""
    if gzip:
        message = zlib.compress(message, 1, wbits=31)
    return PREFIX.pack(gzip, len(message)) + message

"""The messages between clients and servers, made from the `.proto` files by `make proto`."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any, TypeVar

from google.protobuf.descriptor_pb2 import FileDescriptorSet
from google.protobuf.descriptor_pool import DescriptorPool

T = TypeVar("T")

LARGE_VALUE_BYTES = 64 << 10
"""A message with one larger value is encoded with `field_head`, to spare protobuf's copies."""

_PART = 1000


def read_descriptors(package: str, name: str) -> tuple[DescriptorPool, list[str]]:
    """Read a file of protobuf descriptors that `make proto` made, such as those of etcd's API.

    The descriptors get a pool of their own, because a program may also load another library that
    defines the same messages.

    Returns:
        The pool, and the names of the `.proto` files.
    """
    # Only a server reads descriptors, so a client's start is spared this import.
    from importlib.resources import files

    pool = DescriptorPool()
    proto_files = FileDescriptorSet.FromString(files(package).joinpath(name).read_bytes()).file
    for file in proto_files:
        pool.Add(file)
    return pool, [file.name for file in proto_files]


def encode_long(response: Any, entries: list[T], part_of: Callable[[list[T]], Any]) -> bytes:
    """Encode a protobuf message with many entries, and empty the list `entries` meanwhile.

    The entries are encoded and freed in parts, so that other threads can run in between. Protobuf
    holds the interpreter lock while it encodes, and so does freeing all entries at once.

    Args:
        response: the message without the entries.
        entries: the entries. The caller must keep no other reference to them, or they are not freed
            in parts.
        part_of: returns a message that has only the given entries.
    """
    parts = []
    while entries:
        parts.append(part_of(entries[:_PART]).SerializeToString())
        del entries[:_PART]
    return b"".join([*parts, response.SerializeToString()])


@lru_cache(4096)
def field_head(number: int, size: int) -> bytes:
    """Return the tag and the length that precede the `size` bytes of protobuf field `number`."""
    head = [number << 3 | 2]
    while size >= 1 << 7:
        head.append(size & 127 | 128)
        size >>= 7
    return bytes((*head, size))

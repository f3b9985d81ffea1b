"""Reads and writes the database files of bbolt, etcd's engine; etcd's snapshots are such files.

A file consists of pages, which have 4 KiB if this module writes them. Two meta pages name the root
page, and the other pages form B+ trees. A page that is too long continues on the next pages.
Numbers are little-endian. A snapshot ends with a checksum, and its values are protobuf messages.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from mmap import mmap
from struct import Struct
from typing import Any

MAGIC = (0xED0CDAED).to_bytes(4, "little")
MAGIC_AT = 16

_PAGE_BYTES = 4096
_PAGE = Struct("<QHHI")
"""A page's header: its number, its kind, its number of elements, and its overflow pages."""
_BRANCH = 1
_LEAF = 2
_META = 4
_LEAF_ELEMENT = Struct("<IIII")
"""An element of a leaf page: whether it is a bucket, the key's offset, and key and value sizes."""
_BRANCH_ELEMENT = Struct("<IIQ")
"""An element of a branch page: the offset and the size of its key, and the child page's number."""
_BUCKET = Struct("<QQ")
"""A bucket's header: the number of its root page, and its sequence counter."""
_ROOT = Struct("<4sIIIQQQQQ")
"""The body of a meta page.

Its fields are the magic number, the version, the page size, the flags, the root page, a sequence
counter, the free list's page, the number of pages, and the transaction id.
"""
_VERSION = 2
_NO_FREE_PAGES = (1 << 64) - 1
_SHA256_BYTES = 32

Pair = tuple[bytes, bytes]


class Database:
    """Reads the buckets, which are bbolt's named key-value maps, from a snapshot of etcd.

    Raises:
        ValueError: the checksum is missing or wrong, or the file has another version.
    """

    def __init__(self, data: mmap) -> None:
        with memoryview(data) as view, view[:-_SHA256_BYTES] as content:
            if hashlib.sha256(content).digest() != data[-_SHA256_BYTES:]:
                raise ValueError(
                    "it does not end with its checksum, so it is damaged, incomplete, or a "
                    "member's own file; expected a file of 'etcdctl snapshot save'"
                )

        self._data = data
        _, version, self._page_bytes, *_ = _ROOT.unpack_from(data, _PAGE.size)
        if version != _VERSION:
            raise ValueError(f"it has version {version} of bbolt's format, expected {_VERSION}")

        metas = [_ROOT.unpack_from(data, offset + _PAGE.size) for offset in (0, self._page_bytes)]
        root = max(metas, key=lambda meta: meta[-1])[4]
        self._buckets = dict(self._walk(data, root * self._page_bytes))

    def has(self, name: bytes) -> bool:
        """Tell whether the database has a bucket of this name."""
        return name in self._buckets

    def bucket(self, name: bytes) -> Iterator[Pair]:
        """Yield keys and values in key order; nothing if there is no such bucket."""
        if (header := self._buckets.get(name)) is None:
            return
        if root := _BUCKET.unpack_from(header)[0]:
            yield from self._walk(self._data, root * self._page_bytes)
        else:  # a small bucket has its only page inside its header's value
            yield from self._walk(header, _BUCKET.size)

    def _walk(self, data: mmap | bytes, start: int) -> Iterator[Pair]:
        _, kind, count, _ = _PAGE.unpack_from(data, start)
        if kind not in (_BRANCH, _LEAF):
            raise ValueError(f"the page at offset {start} is no part of a tree")

        for number in range(count):
            element_start = start + _PAGE.size + number * _LEAF_ELEMENT.size
            if kind == _BRANCH:
                page = _BRANCH_ELEMENT.unpack_from(data, element_start)[2]
                yield from self._walk(self._data, page * self._page_bytes)
            else:
                _, offset, key_bytes, value_bytes = _LEAF_ELEMENT.unpack_from(data, element_start)
                key_end = element_start + offset + key_bytes
                yield data[element_start + offset : key_end], data[key_end : key_end + value_bytes]


class Message:
    """Reads the integer and bytes fields of a protobuf message by number, without its schema.

    The messages that etcd stores are no part of its API, so `etcd/proto` has no schemas for them.
    """

    def __init__(self, data: bytes) -> None:
        # Each reader of a backup imports this module, but only a snapshot of etcd needs protobuf.
        from google.protobuf.empty_pb2 import Empty
        from google.protobuf.message import DecodeError
        from google.protobuf.unknown_fields import UnknownFieldSet

        self._fields: defaultdict[int, list[Any]] = defaultdict(list)
        try:
            message = Empty.FromString(data)
        except DecodeError as exc:
            raise ValueError(f"a value is no protobuf message: {exc}") from exc
        for field in UnknownFieldSet(message):  # type: ignore[attr-defined]  # by `__getitem__`
            self._fields[field.field_number].append(field.data)

    def number(self, field: int) -> int:
        """Return a field as an int64; 0 if the message does not have it."""
        value: int = (self._fields[field] or [0])[-1]
        return value - (1 << 64) if value >> 63 else value

    def data(self, field: int) -> bytes:
        """Return a field as a byte string; empty if the message does not have it."""
        return (self.repeated(field) or [b""])[-1]

    def repeated(self, field: int) -> list[bytes]:
        """Return all byte strings of a field."""
        return self._fields[field]


def database(buckets: Mapping[bytes, Iterable[Pair]]) -> bytes:
    """Return the bytes of a bbolt file with these buckets, which must be sorted by name.

    The key-value pairs of each bucket must be sorted by key.
    """
    pages = [b"", b""]
    roots = []
    for name, pairs in buckets.items():
        roots.append((name, _BUCKET.pack(_add_tree(pages, pairs, is_bucket=False), 0)))

    root = _add_tree(pages, roots, is_bucket=True)
    for number in (0, 1):  # bbolt uses the meta page with the higher transaction id
        body = _ROOT.pack(
            MAGIC, _VERSION, _PAGE_BYTES, 0, root, 0, _NO_FREE_PAGES, len(pages), number
        )
        checksum = _fnv1a(body).to_bytes(8, "little")
        pages[number] = _page(number, _META, 0, body + checksum)

    return b"".join(pages)


def _add_tree(pages: list[bytes], pairs: Iterable[Pair], *, is_bucket: bool) -> int:
    """Append a B+ tree of the sorted `pairs` to `pages`, and return its root page's number."""
    level = []
    for group in _groups(pairs, _LEAF_ELEMENT.size):
        elements = [(is_bucket, len(key), len(value)) for key, value in group]
        body = _body(_LEAF_ELEMENT, elements, [key + value for key, value in group])
        level.append((group[0][0] if group else b"", _add(pages, _LEAF, len(group), body)))

    while len(level) > 1:
        numbers = dict(level)
        parents = []
        for group in _groups([(key, b"") for key, _ in level], _BRANCH_ELEMENT.size):
            keys = [key for key, _ in group]
            body = _body(_BRANCH_ELEMENT, [(len(key), numbers[key]) for key in keys], keys)
            parents.append((keys[0], _add(pages, _BRANCH, len(keys), body)))
        level = parents

    return level[0][1]


def _groups(pairs: Iterable[Pair], element_bytes: int) -> Iterator[list[Pair]]:
    """Split key-value pairs into groups that each fill a page; no pairs give one empty group.

    Each group but the last has at least two pairs, even if they overflow the page.
    """
    group: list[Pair] = []
    size = _PAGE.size
    for key, value in pairs:
        pair_bytes = element_bytes + len(key) + len(value)
        if len(group) > 1 and size + pair_bytes > _PAGE_BYTES:
            yield group
            group = []
            size = _PAGE.size
        group.append((key, value))
        size += pair_bytes
    yield group


def _body(element: Struct, fields: Sequence[tuple[int, ...]], data: Sequence[bytes]) -> bytes:
    """Return a page's body: the packed elements, and then their keys and values.

    Each element has the offset of its data, counted from the element's own position.
    """
    packed = []
    offset = len(fields) * element.size
    for values, piece in zip(fields, data, strict=True):
        if element is _LEAF_ELEMENT:
            packed.append(element.pack(values[0], offset, *values[1:]))
        else:
            packed.append(element.pack(offset, *values))
        offset += len(piece) - element.size
    return b"".join(packed) + b"".join(data)


def _add(pages: list[bytes], kind: int, count: int, body: bytes) -> int:
    number = len(pages)
    page = _page(number, kind, count, body)
    pages.append(page)
    # Empty items stand for the overflow pages, whose bytes are already in `page`.
    pages.extend([b""] * (len(page) // _PAGE_BYTES - 1))
    return number


def _page(number: int, kind: int, count: int, body: bytes) -> bytes:
    overflow_pages = (_PAGE.size + len(body) - 1) // _PAGE_BYTES
    page = _PAGE.pack(number, kind, count, overflow_pages) + body
    return page.ljust((overflow_pages + 1) * _PAGE_BYTES, b"\0")


def _fnv1a(data: bytes) -> int:
    checksum = 0xCBF29CE484222325
    for byte in data:
        checksum = (checksum ^ byte) * 0x100000001B3 & 0xFFFFFFFFFFFFFFFF
    return checksum

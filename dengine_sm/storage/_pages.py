"""The pages of the catalog, which is a stored second list of all keys; see `_catalog.py`.

A page packs its keys into one `bytes`, so that looking up a key is a search for a substring.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import NamedTuple

from zlib_ng.zlib_ng import crc32

from dengine_sm.errors import CorruptionError
from dengine_sm.storage.engine import View

PAGES = b"\0\0\0"
LAST_PAGE = b"\0\0\2"
END = b"\xfe"
"""The byte that follows each packed key. Within a key, the bytes FD and FE (hex) are escaped as
FD 00 and FD 01.
"""

_PAGE_KEYS = 64
"""The target size of a page of the key catalog, as a number of keys.

A page that is rewritten with twice as many keys or bytes as its target is split, and one with fewer
than half as many is merged with the next page.
"""
_PAGE_BYTES = 2048
"""The target size of a page of the key catalog, as the total bytes of its keys."""
_CACHED_BYTES = 64 << 20
_OVERHEAD_BYTES = 256
"""The rough number of bytes that Python needs for each cached page, beside its body."""


def packed(key: bytes) -> bytes:
    """Return a key in the form in which pages list it: escaped, and followed by `END`."""
    return key.replace(b"\xfd", b"\xfd\0").replace(END, b"\xfd\1") + END


def pack_all(keys: list[bytes]) -> bytes:
    """Return the concatenation of the `packed` forms of several keys."""
    plain = b"".join(keys)
    if 0xFD in plain or 0xFE in plain:
        return b"".join(map(packed, keys))
    return END.join([*keys, b""])


def unpack_all(data: bytes) -> list[bytes]:
    """Return the keys that were packed."""
    keys = data.split(END)[:-1]
    if 0xFD in data:
        return [key.replace(b"\xfd\1", END).replace(b"\xfd\0", b"\xfd") for key in keys]
    return keys


def checksum(key: bytes, body: bytes) -> bytes:
    """Return the four bytes of checksum with which a row of the catalog ends."""
    return (crc32(body, crc32(key)) ^ 0xFFFFFFFF).to_bytes(4, "little")


class Page(NamedTuple):
    """A page of the catalog, which lists the keys with `low <= key < high`.

    The last page has no `high`.
    """

    low: bytes
    high: bytes | None
    name: bytes
    """The key of the row that stores this page."""
    body: bytes
    """The page's packed content: `low`, and then the keys in order."""

    @classmethod
    def of(cls, low: bytes, high: bytes | None, keys: list[bytes]) -> Page:
        return cls(low, high, LAST_PAGE if high is None else PAGES + high, pack_all([low, *keys]))

    def covers(self, key: bytes) -> bool:
        return self.low <= key and (self.high is None or key < self.high)

    def lists(self, key: bytes, added: bytes) -> bool:
        """Tell whether this page or `added` has a key.

        `added` has the page's new keys, packed, which still wait in the journal.
        """
        wanted = END + packed(key)
        return wanted in self.body or wanted in END + added

    def keys(self, added: bytes) -> list[bytes]:
        """Return the page's keys in order, together with the journal's packed keys `added`."""
        keys = unpack_all(self.body + added)[1:]
        if added:
            keys.sort()
        return keys

    def row(self) -> tuple[bytes, bytes]:
        return self.name, self.body + checksum(self.name, self.body)


def read_page(view: View, longest_bound: int | None, key: bytes) -> Page:
    """Return the page that covers a key."""
    for name, row in view.scan(PAGES + key[:longest_bound] + b"\0", LAST_PAGE + b"\0"):
        body = row[:-4]
        if row[-4:] == checksum(name, body):
            (low,) = unpack_all(body[: body.index(END) + 1])
            page = Page(low, None if name == LAST_PAGE else name[len(PAGES) :], name, body)
            if page.covers(key):
                return page
        break
    raise CorruptionError(f"the list of the keys around {key!r:.80} is damaged or lost")


def _separator(before: bytes, key: bytes) -> bytes:
    """Return the shortest prefix of `key` that sorts after `before`."""
    differences = (offset for offset, byte in enumerate(before) if byte != key[offset])
    return key[: next(differences, len(before)) + 1]


def is_sparse(keys: list[bytes]) -> bool:
    """Tell whether a page with these keys is so small that it should be merged with the next.

    Small pages make scans slow, because a scan has to read every page in its range.
    """
    return 2 * len(keys) < _PAGE_KEYS and 2 * sum(map(len, keys)) < _PAGE_BYTES


def pages_of(
    low: bytes, high: bytes | None, keys: list[bytes], longest_bound: int | None
) -> list[Page]:
    """Split the sorted `keys` of the range from `low` to `high` into pages of the key catalog.

    The boundary between two pages becomes part of a row's key. So no split is made where the
    boundary would be longer than `longest_bound` bytes.
    """
    parts = min(max(len(keys) // _PAGE_KEYS, len(b"".join(keys)) // _PAGE_BYTES), len(keys))
    pages = []
    first = 0
    for part in range(1, parts):
        cut = len(keys) * part // parts
        bound = _separator(keys[cut - 1], keys[cut])
        if bound[:longest_bound] == bound:
            pages.append(Page.of(low, bound, keys[first:cut]))
            low = bound
            first = cut
    return [*pages, Page.of(low, high, keys[first:])]


class PageCache:
    """Caches the catalog's stored pages. Any thread reads; only the writing thread changes it."""

    def __init__(self) -> None:
        self._lows: list[bytes] = []
        self._pages: list[Page] = []
        self._bytes = self._evict_at = 0

    def get(self, key: bytes) -> Page | None:
        """Return the page that covers a key, if it is cached."""
        try:
            page = self._pages[bisect_right(self._lows, key) - 1]
        except IndexError:  # empty, or shortened by another thread
            return None
        low, high, _, _ = page  # as `covers` does, without the cost of a call
        return page if low <= key and (high is None or key < high) else None

    def put(self, pages: list[Page]) -> None:
        """Cache neighbouring pages, and drop the cached pages that covered the same range."""
        lows = self._lows
        high = pages[-1].high
        end = len(lows) if high is None else bisect_left(lows, high)
        self._replace(slice(bisect_left(lows, pages[0].low), end), pages)
        while self._bytes > _CACHED_BYTES:
            first = self._evict_at % len(lows)
            self._replace(slice(first, first + 16), [])
            self._evict_at = first + 16

    def _replace(self, where: slice, pages: list[Page]) -> None:
        for page in self._pages[where]:
            self._bytes -= len(page.body) + _OVERHEAD_BYTES
        for page in pages:
            self._bytes += len(page.body) + _OVERHEAD_BYTES
        self._pages[where] = pages
        self._lows[where] = [page.low for page in pages]

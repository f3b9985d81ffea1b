"""The journal of the key catalog, which holds new keys until they are written into their pages.

The catalog is a second list of all keys, stored in rows that are called pages; see `_catalog.py`.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Collection, Iterable, Iterator
from typing import Any, TypeAlias

from dengine_sm._base.codec import decode_prefix, encode
from dengine_sm.errors import CorruptionError
from dengine_sm.storage._pages import checksum
from dengine_sm.storage.engine import Reader, View

HEAD = b"\0\0\3"

_JOURNAL_BYTES = 4 << 20
"""The journal's limit in bytes. A start reads all of the journal, and it stays in memory."""
_JOURNAL_ROWS = 4096
"""The journal's limit in rows."""
_SHARDS = 256
_FOLLOWED_VERSIONS = 8

Added: TypeAlias = list[dict[bytes, bytes]]
"""The new keys that are not yet written into their pages of the key catalog.

It maps the name of a page to that page's new keys, packed into one `bytes`. The mapping is split
into several dicts by the hash of the name, so that a write copies only the few that it changes.
"""


def added_to(name: bytes, added: Added) -> bytes:
    """Return the packed keys that the journal holds for the page with this name."""
    return added[hash(name) % _SHARDS].get(name, b"")


def _add(changes: Iterable[tuple[bytes, bytes]], added: Added) -> None:
    """Add each page's new keys to `added`; if they are `b""`, remove that page from `added`."""
    for name, keys in changes:
        shard = added[hash(name) % _SHARDS]
        if keys:
            shard[name] = shard.get(name, b"") + keys
        else:
            shard.pop(name, None)


def _copied(added: Added, names: Collection[bytes]) -> Added:
    """Copy `added`, so that the entries for the pages `names` can be changed in the copy alone.

    Only the dicts that hold those entries are copied. The others are shared with the original.
    """
    added = [*added]
    is_few = len(names) < _SHARDS
    for shard in {hash(name) % _SHARDS for name in names} if is_few else range(_SHARDS):
        added[shard] = added[shard].copy()
    return added


def _name(number: int) -> bytes:
    return HEAD + number.to_bytes(6, "big")


def _row(name: bytes, value: object) -> bytes:
    body = encode(value)
    return body + checksum(name, body)


def _read(reader: Reader, name: bytes) -> tuple[Any, int]:
    """Verify and decode the journal's row with the key `name`; return its value and its size."""
    row = reader.get(name)
    if row is None or row[-4:] != checksum(name, row[:-4]):
        raise CorruptionError(f"the row {name!r} of the list of new keys is damaged or lost")
    return decode_prefix(row), len(row)


class Version:
    """The content of the key catalog's journal between two writes.

    The journal is a series of numbered rows, and `end` is the number that its next row gets.
    `added` has the journal's keys. It never changes, so readers in any thread may use it.
    """

    def __init__(self, end: int, added: Added) -> None:
        self.end = end
        self.added = added
        self.next: Version | None = None
        """The version of the journal after the next write; None for the newest version.

        The writer sets this link before it writes to the engine. So a reader whose view already
        shows that write can always follow the links to the matching version.
        """

    def added_in(self, view: View) -> Added:
        """Return the keys that the journal had at the moment when `view` was opened.

        This follows `next` from this version to the version of that moment. So the view must have
        been opened after the engine had stored this version.
        """
        version: Version | None = self
        end = self.end if self.next is None else _read(view, HEAD)[0][1]
        while version is not None:
            if version.end == end:
                return version.added
            version = version.next
        raise CorruptionError("the list of new keys is out of date")


class Journal:
    """Records the new keys that are not yet written into the pages of the key catalog.

    Appending one row to this journal is cheaper than rewriting a page for each new key. Only the
    thread that writes to the engine uses this object.
    """

    def __init__(self, reader: Reader) -> None:
        (first, end), _ = _read(reader, HEAD)
        self._sizes: deque[int] = deque()
        self._bytes = 0
        self._since: OrderedDict[bytes, int] = OrderedDict()
        """Maps each catalog page that has new keys in the journal to the number of the oldest
        journal row with one of those keys.

        The page that has waited longest comes first, and is the first to be rewritten.
        """
        added: Added = [{} for _ in range(_SHARDS)]
        for number in range(first, end):
            (names, keys), size = _read(reader, _name(number))
            self._apply(number, [*zip(names, keys, strict=True)], size, added)
        self.latest = Version(end, added)

    @staticmethod
    def empty() -> dict[bytes, bytes | None]:
        """Return the rows of a journal without keys."""
        return {HEAD: _row(HEAD, [0, 0])}

    def overdue(self) -> Iterator[bytes]:
        """Yield the names of the catalog pages that must be rewritten because the journal is full.

        These pages have keys in the journal's oldest rows, which can be deleted afterwards.
        """
        end = self.latest.end
        size = self._bytes
        first = end - len(self._sizes)
        for row_size in self._sizes:
            if size <= _JOURNAL_BYTES and end - first < _JOURNAL_ROWS:
                break
            first = first + 1
            size = size - row_size

        for name, since in self._since.items():
            if since >= first:
                break
            yield name

    def append(self, changes: dict[bytes, bytes]) -> dict[bytes, bytes | None]:
        """Add one write's new keys to the journal; return the rows for the caller to store.

        Args:
            changes: maps the name of a catalog page to its new keys, packed. Empty bytes mean that
                the page is being rewritten, so the journal drops the keys that it has for that
                page.
        """
        number = self.latest.end
        added = _copied(self.latest.added, changes)
        row = _row(_name(number), [[*changes], [*changes.values()]])
        self._apply(number, changes.items(), len(row), added)

        end = number + 1
        first = next(iter(self._since.values()), end)
        rows: dict[bytes, bytes | None] = {_name(number): row, HEAD: _row(HEAD, [first, end])}
        for obsolete in range(end - len(self._sizes), first):
            rows[_name(obsolete)] = None
            self._bytes -= self._sizes.popleft()

        self.latest.next = self.latest = Version(end, added)  # assigns from left to right
        return rows

    def _apply(
        self, number: int, changes: Collection[tuple[bytes, bytes]], size: int, added: Added
    ) -> None:
        self._sizes.append(size)
        self._bytes += size
        _add(changes, added)
        for name, keys in changes:
            if keys:
                self._since.setdefault(name, number)
            else:
                self._since.pop(name, None)


class FollowedJournal:
    """The journal of an engine that another process writes; any thread may use it."""

    def __init__(self) -> None:
        self._versions: list[Version] = []
        """Recent versions of the journal, newest first. Several are kept, because threads may hold
        views of different ages.
        """

    def added_in(self, view: View) -> Added:
        """Return the journal's keys as a view shows them.

        If an earlier version is known, only the journal's rows after that version are read.
        """
        (first, end), _ = _read(view, HEAD)
        versions = self._versions
        for known in versions:
            if first <= known.end <= end:
                break
        else:
            known = Version(first, [{}] * _SHARDS)

        if known.end == end:
            return known.added

        changes: list[tuple[bytes, bytes]] = []
        for number in range(known.end, end):
            changes += zip(*_read(view, _name(number))[0], strict=True)

        added = _copied(known.added, dict(changes))
        _add(changes, added)
        # The list is replaced in one assignment, so that neither another thread nor an interruption
        # sees half a version.
        versions = sorted([Version(end, added), *versions], key=lambda version: -version.end)
        self._versions = versions[:_FOLLOWED_VERSIONS]
        return added

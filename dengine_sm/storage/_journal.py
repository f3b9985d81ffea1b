"""The keys that were added to the catalog, and are not in their pages yet."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Collection, Iterable, Iterator
from typing import Any, TypeAlias

from dengine_sm._base.codec import decode_prefix, encode
from dengine_sm.errors import CorruptionError
from dengine_sm.storage._pages import checksum
from dengine_sm.storage.engine import Reader, View

HEAD = b"\0\0\3"

_JOURNAL_BYTES, _JOURNAL_ROWS = 4 << 20, 4096
"""The journal's limits in bytes and rows. A start reads all of it, and it stays in memory."""
_SHARDS = 256
_FOLLOWED_VERSIONS = 8

Added: TypeAlias = list[dict[bytes, bytes]]
"""The journal's packed keys, by the name of their page.

The dict is split into shards, so that a write has to copy only the few shards that it changes.
"""


def added_to(name: bytes, added: Added) -> bytes:
    """Return the packed keys that the journal holds for the page with this name."""
    return added[hash(name) % _SHARDS].get(name, b"")


def _add(changes: Iterable[tuple[bytes, bytes]], added: Added) -> None:
    for name, keys in changes:
        shard = added[hash(name) % _SHARDS]
        if keys:
            shard[name] = shard.get(name, b"") + keys
        else:
            shard.pop(name, None)


def _copied(added: Added, names: Collection[bytes]) -> Added:
    """Return a copy of the journal's keys, in which the caller may change the pages `names`."""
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
    """Return the value of a row, and its size."""
    row = reader.get(name)
    if row is None or row[-4:] != checksum(name, row[:-4]):
        raise CorruptionError(f"the row {name!r} of the list of new keys is damaged or lost")
    return decode_prefix(row), len(row)


class Version:
    """One version of the journal: the keys that its rows before the number `end` have added.

    `added` never changes, so readers in any thread may use it.
    """

    def __init__(self, end: int, added: Added) -> None:
        self.end, self.added = end, added
        self.next: Version | None = None
        """The following version of the journal.

        It is set before the engine stores it, so that a reader finds every version that a view
        shows.
        """

    def added_in(self, view: View) -> Added:
        """Return the journal's keys as a view shows them, from this version or a later one.

        The view must have been opened after the engine had stored this version.
        """
        version: Version | None = self
        end = self.end if self.next is None else _read(view, HEAD)[0][1]
        while version is not None:
            if version.end == end:
                return version.added
            version = version.next
        raise CorruptionError("the list of new keys is out of date")


class Journal:
    """The journal of an engine, for the thread that writes."""

    def __init__(self, reader: Reader) -> None:
        (first, end), _ = _read(reader, HEAD)
        self._sizes: deque[int] = deque()
        self._bytes = 0
        self._since: OrderedDict[bytes, int] = OrderedDict()
        """For each page with keys in the journal, the number of the first row that has such keys.

        The numbers are in ascending order.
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
        """Yield the names of the pages to write now, so that the journal keeps its limits."""
        end, size = self.latest.end, self._bytes
        first = end - len(self._sizes)
        for oldest in self._sizes:
            if size <= _JOURNAL_BYTES and end - first < _JOURNAL_ROWS:
                break
            first, size = first + 1, size - oldest
        for name, since in self._since.items():
            if since >= first:
                break
            yield name

    def append(self, changes: dict[bytes, bytes]) -> dict[bytes, bytes | None]:
        """Make the next version, and return the rows that store it.

        Args:
            changes: the new packed keys by the name of their page. Empty bytes mean that the page
                is rewritten with its keys, which leave the journal.
        """
        number, added = self.latest.end, _copied(self.latest.added, changes)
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
        """Recent versions of the journal, newest first; threads hold views of different ages."""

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
        versions = sorted([Version(end, added), *versions], key=lambda one: -one.end)
        self._versions = versions[:_FOLLOWED_VERSIONS]
        return added

"""Proves that a key is absent, on an engine that does not notice damage itself.

A row's checksum cannot tell that the row was lost. So all keys are stored a second time, in *pages*
that cover the key space without a gap. A read that finds no row, and every scan, is compared with
the pages. Rewriting a page for each new key would be slow, so new keys go to a *journal*, which is
also kept in memory. A page is written when it has many new keys, when its new keys are the
journal's oldest, or when it loses a key, so that scans never step over deleted keys.

The pages and the journal together are the *catalog*. Format 2 stores it in these rows, which
machines do not see:

    Key (hex)           Value
    00 00 00 high       the page of the keys before `high`: its lower bound and its keys, packed
    00 00 02            the last page
    00 00 03            [first, end]: the journal has the rows with `first <= number < end`. This
                        row is written last when a catalog is built
    00 00 03 number     a row of the journal: [names of pages, the packed new keys of each page].
                        A page without keys was rewritten, and its earlier keys leave the journal

Each of these rows ends with a checksum that is computed differently from those of other rows. So a
release without a catalog takes the state for damaged, and rebuilds it. Format 1 is marked by the
row 00 00 01. A release that does not find the row which marks its own format checks all rows,
deletes any other catalog in one write, and builds its own.

The journal takes about 4 MiB of memory at most, and up to 64 MiB of pages are cached. Random
inserts slow down when the keys outgrow that cache, at about three million keys of 16 bytes.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import partial
from itertools import chain, filterfalse, islice, zip_longest
from typing import TypeAlias

from dengine_sm.errors import CorruptionError
from dengine_sm.storage._journal import HEAD, Added, FollowedJournal, Journal, added_to
from dengine_sm.storage._pages import (
    LAST_PAGE,
    PAGES,
    Page,
    PageCache,
    is_sparse,
    pack_all,
    pages_of,
    read_page,
    unpack_all,
)
from dengine_sm.storage._rows import Block, blocks_of
from dengine_sm.storage.engine import Engine, Reader, View

OTHER_ROWS = b"\0\1"
"""The first key after the catalog's rows. All rows of a state machine have this key or a later one.
"""

_ADDED_BYTES = 1024
"""The most bytes of new keys that may wait in the journal for one page of the key catalog.

New keys go to the journal first, because rewriting a page for each key would be slow. Beyond this
limit, the page is rewritten with them.
"""
_JOURNALED_PAGES = 2048
"""The most pages of the key catalog for which one write may put its new keys into the journal.

The journal only postpones the rewriting of pages. A larger write rewrites its pages at once,
because a later, small write would otherwise have to do all that work.
"""
_BUILT_ROWS = 1 << 16
_APPENDED_ROWS = 64
"""The fewest rows of a write for which it pays to test whether they all follow the last key."""

_Find: TypeAlias = Callable[[bytes], Page]


def _lost(key: bytes) -> CorruptionError:
    return CorruptionError(f"the row {key!r:.80} is damaged or lost")


def _longest_bound(engine: Engine) -> int | None:
    """Return the most bytes that a boundary between pages may have; None if there is no limit.

    The boundary becomes part of a row's key, whose length the engine may limit.
    """
    limit = engine.max_key_bytes
    return None if limit is None else limit - len(PAGES) - 1


def _follow_all_keys(rows: Mapping[bytes, bytes | None], find: _Find, added: Added) -> bool:
    """Tell whether a write deletes nothing, and all its keys sort after the catalog's last key.

    That is the usual case while a snapshot is installed.
    """
    first = min(rows)
    page = find(first)
    if page.high is not None or None in rows.values():
        return False
    return first > max(page.keys(added_to(page.name, added)), default=b"")


def has_catalog(rows: Reader) -> bool:
    """Tell whether the rows include a complete catalog in this release's format."""
    return rows.get(HEAD) is not None


def build_catalog(engine: Engine) -> None:
    """Store a second list of all keys, the catalog, by which later reads notice a lost row.

    The caller must have checked that no row is missing now. The call may be interrupted and
    repeated.
    """
    with closing(engine.view()) as view:
        if old_catalog := [key for key, _ in view.scan(PAGES, OTHER_ROWS)]:
            engine.write(dict.fromkeys(old_catalog))

    last = Page.of(b"", None, [])
    start = OTHER_ROWS
    while True:
        with closing(engine.view()) as view:
            keys = [key for key, _ in islice(view.scan(start, None), _BUILT_ROWS)]
        if not keys:
            break
        *pages, last = pages_of(last.low, None, last.keys(b"") + keys, _longest_bound(engine))
        if pages:
            engine.write(dict(map(Page.row, pages)))
        start = keys[-1] + b"\0"

    engine.write(dict([last.row()]) | Journal.empty())


class CatalogView:
    """Wraps an engine's view, and raises `CorruptionError` if its rows and its catalog disagree."""

    _page = Page(b"", b"", b"", b"")
    _listed: tuple[Page | None, list[bytes]] = (None, [])

    def __init__(
        self, longest_bound: int | None, journal: Added | FollowedJournal, view: View
    ) -> None:
        self._longest_bound = longest_bound
        self._journal = journal
        self._view = view
        self.close = view.close

    def _added_to(self, page: Page) -> bytes:
        if isinstance(self._journal, FollowedJournal):
            self._journal = self._journal.added_in(self._view)
        return added_to(page.name, self._journal)

    def page(self, key: bytes) -> Page:
        if not self._page.covers(key):
            self._page = read_page(self._view, self._longest_bound, key)
        return self._page

    def get(self, key: bytes) -> bytes | None:
        value = self._view.get(key)
        if value is None:
            page = self.page(key)
            if page.lists(key, self._added_to(page)):
                raise _lost(key)
        return value

    def scan(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        for key, row in zip_longest(self._keys(start, stop), self._view.scan(start, stop)):
            if row is None or row[0] != key:
                raise _lost(row[0] if key is None else key)
            yield row

    def blocks(self, start: bytes, stop: bytes | None) -> Iterator[Block]:
        """Yield the rows of `scan` in blocks."""
        listed = self._keys(start, stop)
        for keys, values in blocks_of(self._view.scan(start, stop)):
            expected = [*islice(listed, len(keys))]
            if expected != keys:
                pairs = zip_longest(expected, keys)
                raise _lost(
                    next(
                        listed_key or observed
                        for listed_key, observed in pairs
                        if listed_key != observed
                    )
                )
            yield keys, values

        if (key := next(listed, None)) is not None:
            raise _lost(key)

    def _keys(self, start: bytes, stop: bytes | None) -> Iterator[bytes]:
        return chain.from_iterable(self._keys_by_page(start, stop))

    def _keys_by_page(self, start: bytes | None, stop: bytes | None) -> Iterator[list[bytes]]:
        while start is not None and (stop is None or start < stop):
            page = self.page(start)
            if self._listed[0] is not page:
                self._listed = page, page.keys(self._added_to(page))
            keys = self._listed[1]
            end = None if stop is None else bisect_left(keys, stop)
            yield keys[bisect_left(keys, start) : end]
            start = page.high


def catalog_follower(engine: Engine) -> Callable[[View], View]:
    """Return a function that adds the check for lost rows to a view of another process's engine.

    A wrapped view compares its reads with the catalog, which is a stored second list of all keys.
    It reads the catalog's newest keys from the engine, since only the writer has them in memory.
    """
    return partial(CatalogView, _longest_bound(engine), FollowedJournal())


class Cataloged:
    """Wraps an open engine, and notices when the engine has lost a row.

    For that, it stores a second list of all keys, the catalog, and updates it with each write. A
    read raises `CorruptionError` if it finds no row for a key that the catalog lists.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._longest_bound = _longest_bound(engine)
        self._journal = Journal(engine)
        self._version = self._journal.latest
        """The newest version of the journal that the engine is known to have stored."""
        self._is_in_doubt = False
        """Whether it is unknown if the engine has stored the last write, which is running or has
        failed. The journal in memory may then be wrong, and is reloaded before its next use.
        """
        self._cache = PageCache()
        self._absent: dict[bytes, bytes] = {}
        """The page name of each key that `get_many` has not found since the latest write.

        The next write usually adds these keys, and then need not look up their pages again.
        """

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None when the catalog agrees that it is absent."""
        value = self._engine.get(key)
        if value is None:
            # The journal is read before the cache. The writing thread caches a rewritten page
            # before it drops that page's keys from the journal, so this order misses no key.
            added = self._version.added
            page = self._cache.get(key)
            if page is None or page.lists(key, added_to(page.name, added)):
                # Read again from a view, whose rows and catalog are of the same moment. The key may
                # be listed only because a write has added it since the `get` above.
                with closing(self.view()) as view:
                    return view.get(key)
        return value

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the values of several keys; called by the thread that writes."""
        values = self._engine.get_many(keys)
        if None in values:
            with self._pages() as (find, added):
                absent_keys = self._absent
                for key in [key for key, row in zip(keys, values, strict=True) if row is None]:
                    page = find(key)
                    if page.lists(key, added_to(page.name, added)):
                        raise _lost(key)
                    absent_keys[key] = page.name
        return values

    def view(self) -> CatalogView:
        """Return a view of the present rows, whose reads are checked against the catalog."""
        # The version is read before the view is opened, because `added_in` can only search forward
        # from it to the version that the view shows.
        version = self._version
        view = self._engine.view()
        try:
            return CatalogView(self._longest_bound, version.added_in(view), view)
        except BaseException:
            view.close()
            raise

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Set and delete rows, and change the catalog in the same write."""
        with self._pages() as (find, added):
            new, deleted = self._changes(rows, find, added)
            journaled = dict(zip(new, map(pack_all, new.values()), strict=True))
            max_added_bytes = _ADDED_BYTES if len(new) <= _JOURNALED_PAGES else 0
            # This list gets one key of each page that has to be rewritten now.
            due_keys = [keys[0] for keys in deleted.values()]
            due_keys += [unpack_all(added_to(name, added))[0] for name in self._journal.overdue()]
            for name, packed in journaled.items():
                if len(packed) + len(added_to(name, added)) > max_added_bytes:
                    due_keys.append(new[name][0])

            def take_keys(page: Page) -> list[bytes]:
                """Return the new list of a page's keys, and take its keys out of the journal."""
                name = page.name
                earlier = added_to(page.name, added)
                keys = page.keys(earlier + journaled.pop(name, b""))
                if earlier:
                    journaled[name] = b""
                # This deletes the old page's row, unless a new page gets the same name.
                stored[name] = None
                if name in deleted:
                    return [*filterfalse({*deleted[name]}.__contains__, keys)]
                return keys

            stored = {**rows}
            rewritten = [*self._rewrite(sorted(due_keys), find, take_keys)]

        for pages in rewritten:
            stored.update(map(Page.row, pages))

        self._is_in_doubt = True
        try:
            if journaled:
                stored.update(self._journal.append(journaled))
            self._engine.write(stored)
            for pages in rewritten:
                self._cache.put(pages)
        except BaseException:
            self._cache = PageCache()
            raise

        self._version = self._journal.latest
        self._is_in_doubt = False

    def _changes(
        self, rows: Mapping[bytes, bytes | None], find: _Find, added: Added
    ) -> tuple[dict[bytes, list[bytes]], dict[bytes, list[bytes]]]:
        """Return the keys that a write creates, and the existing keys that it deletes.

        Each dict groups its keys by the name of the catalog page that covers them.
        """
        absent_keys, self._absent = self._absent, {}
        if not absent_keys and len(rows) >= _APPENDED_ROWS and _follow_all_keys(rows, find, added):
            return {LAST_PAGE: [*rows]}, {}

        new: dict[bytes, list[bytes]] = {}
        deleted: dict[bytes, list[bytes]] = {}
        for key, value in rows.items():
            name = absent_keys.get(key)
            if name is None:
                page = find(key)
                name = page.name
                if page.lists(key, added_to(name, added)):
                    if value is None:
                        deleted.setdefault(name, []).append(key)
                    continue
            if value is not None:
                new.setdefault(name, []).append(key)
        return new, deleted

    def _rewrite(
        self, due: list[bytes], find: _Find, take_keys: Callable[[Page], list[bytes]]
    ) -> Iterator[list[Page]]:
        """Rebuild each catalog page that covers a key of `due`, and yield its replacements.

        `due` is sorted. `take_keys` returns the keys that a page has to list from now on. A page
        with too many keys is split, and one with too few is merged with the next page.
        """
        rewritten_to: bytes | None = b""
        for key in due:
            if rewritten_to is not None and key >= rewritten_to:
                first = page = find(key)
                keys = take_keys(page)
                while is_sparse(keys) and page.high is not None:
                    page = find(page.high)
                    keys += take_keys(page)
                rewritten_to = page.high
                yield pages_of(first.low, rewritten_to, keys, self._longest_bound)

    @contextmanager
    def _pages(self) -> Iterator[tuple[_Find, Added]]:
        """Give access to the catalog of keys during a `with` block, as the pair `(find, added)`.

        `find(key)` returns the stored page that covers a key. `added` has the journal's new keys,
        which are in no page yet. Only the writing thread calls this. After a failed write, it first
        reloads the journal.
        """
        if self._is_in_doubt:
            self._journal = Journal(self._engine)
            self._version.next = self._version = self._journal.latest
            self._is_in_doubt = False

        views: list[CatalogView] = []
        cached = self._cache.get

        def find(key: bytes) -> Page:
            page = cached(key)
            if page is None:
                if not views:
                    views.append(self.view())
                page = views[0].page(key)
                self._cache.put([page])
            return page

        try:
            yield find, self._version.added
        finally:
            for view in views:
                view.close()

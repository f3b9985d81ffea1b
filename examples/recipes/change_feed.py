"""A custom state machine with a bounded, numbered feed of its changes, and a follower of that feed.

Run a node and a follower, and change something:

    dengine-sm run --machine change_feed:Catalog --target data/
    python change_feed.py http://127.0.0.1:9081
    dengine-sm call 'put tea 4.50'

A follower's *cursor* is the number and the tag of the last change that it has read. A restore gives
the same numbers to other changes, so a number alone would not do. The tag is a hash of the change,
its log entry and the previous tag. So it is the same on every host and after every restart, and
differs once the histories do.

If the feed does not have the cursor, the follower gets a *resync*: all items, in place of changes.
That happens to a new follower, to one that is too late, and to one that has read a change which a
restore has undone. A resync is one answer, for which commands wait. Over a server's address, it may
not exceed `[server] max_answer_bytes`, so raise that limit if your items take more than 20 MiB.

- Store the cursor with your copy, in one transaction, and pass it to `follow` at the next start.
- Do not connect with `max_staleness_s`, because a host that lags would answer with a resync.
- The limits decide what the state holds, so raise the version when you change one.
"""

import hashlib
import json
import re
import sys
from collections.abc import AsyncGenerator, Generator
from contextlib import aclosing, closing
from pathlib import Path
from typing import NamedTuple

from dengine_sm import (
    AsyncCustomConnection,
    CustomConnection,
    QueryError,
    Rejected,
    SimpleStateMachine,
    connect,
)


class Cursor(NamedTuple):
    """A place in the feed: the number and the tag of the change before it."""

    number: int
    tag: str


NO_CURSOR = Cursor(0, "none")
"""The cursor of a follower that has no copy yet. No feed has it."""


class Change(NamedTuple):
    """The new value of one item, which is None if the item was deleted."""

    number: int
    tag: str
    key: str
    value: str | None

    def size_bytes(self) -> int:
        """Return what this change counts towards a limit."""
        return len(self.key) + len((self.value or "").encode())


class Page(NamedTuple):
    """What a follower has to do to its copy, and its cursor afterwards."""

    cursor: Cursor
    changes: list[Change]
    resync: dict[str, str] | None = None
    """All items, which replace the copy; None if the changes continue it."""


class Catalog(SimpleStateMachine):
    """Takes the commands `put KEY TEXT` and `delete KEY`, and the query `after NUMBER TAG`."""

    snapshot_format = "catalog/1"
    has_reproducible_snapshots = True

    MAX_FEED_CHANGES = 10_000
    MAX_FEED_BYTES = 16 << 20
    MAX_PAGE_CHANGES = 500
    MAX_COMMAND_BYTES = MAX_PAGE_BYTES = 1 << 20

    def __init__(self) -> None:
        self.items: dict[str, str] = {}
        self.feed: dict[int, Change] = {}
        """The changes after `oldest` and up to `newest`, by their numbers."""
        self.feed_bytes = 0
        self.oldest = Cursor(0, "empty")
        self.newest = self.oldest

    def apply(self, command: bytes) -> bytes:
        """Change an item, and return the number of that change."""
        if len(command) > self.MAX_COMMAND_BYTES:
            raise Rejected(f"expected a command of at most {self.MAX_COMMAND_BYTES} bytes")
        try:
            text = command.decode()
        except UnicodeDecodeError as exc:
            raise Rejected("expected a command in UTF-8") from exc

        if put := re.fullmatch("put ([!-~]{1,200}) (.*)", text, re.DOTALL):
            self.items[put[1]] = put[2]
            self.record(put[1], put[2])
        elif delete := re.fullmatch("delete ([!-~]{1,200})", text):
            if delete[1] not in self.items:
                raise Rejected(f"there is no item {delete[1]!r}")
            del self.items[delete[1]]
            self.record(delete[1], None)
        else:
            raise Rejected("expected 'put KEY TEXT' or 'delete KEY', with a key in ASCII")
        return b"%d" % self.newest.number

    def record(self, key: str, value: str | None) -> None:
        """Add a change to the feed, and drop the oldest changes that pass a limit."""
        facts = [self.newest.tag, self.entry.term, self.entry.index, self.entry.time_ms, key, value]
        tag = hashlib.blake2b(json.dumps(facts).encode(), digest_size=16).hexdigest()
        self.newest = Cursor(self.newest.number + 1, tag)

        change = Change(self.newest.number, tag, key, value)
        self.feed[change.number] = change
        self.feed_bytes += change.size_bytes()

        while len(self.feed) > self.MAX_FEED_CHANGES or self.feed_bytes > self.MAX_FEED_BYTES:
            dropped = self.feed.pop(self.oldest.number + 1)
            self.feed_bytes -= dropped.size_bytes()
            self.oldest = Cursor(dropped.number, dropped.tag)

    def query(self, query: bytes) -> bytes:
        """Answer `after NUMBER TAG` with a `Page` in JSON."""
        asked = re.fullmatch(rb"after (\d{1,20}) (\w{1,32})", query)
        if asked is None:
            raise QueryError("expected 'after NUMBER TAG', or 'after 0 none' for all items")

        cursor = Cursor(int(asked[1]), asked[2].decode())
        if self._has(cursor):
            page = self._page_after(cursor)
        else:
            page = Page(self.newest, changes=[], resync=self.items)
        return json.dumps(page._asdict(), ensure_ascii=False).encode()

    def _has(self, cursor: Cursor) -> bool:
        change = self.feed.get(cursor.number)
        return cursor == self.oldest or (change is not None and change.tag == cursor.tag)

    def _page_after(self, cursor: Cursor) -> Page:
        changes: list[Change] = []
        size_bytes = 0
        while cursor != self.newest and len(changes) < self.MAX_PAGE_CHANGES:
            change = self.feed[cursor.number + 1]
            size_bytes += change.size_bytes()
            if changes and size_bytes > self.MAX_PAGE_BYTES:
                break
            changes.append(change)
            cursor = Cursor(change.number, change.tag)
        return Page(cursor, changes)

    def save(self, path: Path) -> None:
        """Write the items and the feed, so that a follower continues after a snapshot."""
        path.write_text(
            json.dumps([self.items, list(self.feed.values()), self.oldest, self.newest])
        )

    def load(self, path: Path) -> None:
        """Read what `save` wrote."""
        self.items, rows, oldest, newest = json.loads(path.read_text())
        changes = [Change(*row) for row in rows]
        self.feed = {change.number: change for change in changes}
        self.feed_bytes = sum(change.size_bytes() for change in changes)
        self.oldest = Cursor(*oldest)
        self.newest = Cursor(*newest)


def query_after(cursor: Cursor) -> bytes:
    """Return the query for the page after a cursor."""
    return f"after {cursor.number} {cursor.tag}".encode()


def parse_page(answer: bytes) -> Page:
    """Parse the answer to that query."""
    fields = json.loads(answer)
    changes = [Change(*row) for row in fields["changes"]]
    return Page(Cursor(*fields["cursor"]), changes, fields["resync"])


def follow(catalog: CustomConnection, cursor: Cursor = NO_CURSOR) -> Generator[Page, None, None]:
    """Yield the pages after a cursor, and wait whenever there is none."""
    # Each page gets a watch of its own. One watch on the newest change would miss a restore to the
    # very change that it has reported last, although the follower may have read further since.
    while True:
        with closing(catalog.watch(query_after(cursor))) as answers:
            page = parse_page(next(answers))
            while page.cursor == cursor:
                page = parse_page(next(answers))
        yield page
        cursor = page.cursor


async def follow_async(
    catalog: AsyncCustomConnection, cursor: Cursor = NO_CURSOR
) -> AsyncGenerator[Page]:
    """Do what `follow` does, on a connection of `connect_async`."""
    while True:
        async with aclosing(catalog.watch(query_after(cursor))) as answers:
            page = parse_page(await anext(answers))
            while page.cursor == cursor:
                page = parse_page(await anext(answers))
        yield page
        cursor = page.cursor


def main(location: str) -> None:
    """Print each resync and each change."""
    with connect(Catalog, location) as catalog:
        for page in follow(catalog):
            if page.resync is not None:
                print(page.cursor.number, "resync", page.resync, flush=True)
            for change in page.changes:
                print(change.number, change.key, change.value, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])

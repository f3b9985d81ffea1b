"""Follow every change of a `Machine` into a SQL table, once and in order.

Run a worker that changes a price, and a follower:

    python follow_changes.py data/
    python follow_changes.py data/ copy.sqlite

If the two sides disagree after a restore, `pull` raises `Rejected` with the number and the tag of
the last confirmed change, and the follower stops:

- If the machine was restored, delete the table's rows after that change. The follower copies those
  again that the restore has kept.
- If the database was restored, the outbox no longer has the missing changes. To accept the gap,
  insert a row with that number and tag.
"""

import random
import sqlite3
import sys
import time
from contextlib import closing
from uuid import uuid4

from dengine_sm import Connection, Machine, Rejected, Table, command, connect, query

CHANGES_TABLE = (
    "CREATE TABLE IF NOT EXISTS changes (number INTEGER PRIMARY KEY, tag TEXT, text TEXT)"
)


class Shop(Machine):
    """Prices, and an outbox with their changes that the follower has not confirmed."""

    prices: dict[str, int]
    outbox: Table[int, tuple[str, str]]
    """The tag and the text of each change. A restore reuses numbers, but no tag."""
    newest_tag: str = ""
    copied: tuple[int, str] = (0, "")
    """The number and the tag of the last change that the follower has confirmed."""

    @command
    def set_price(self, item: str, cents: int) -> None:
        """Change a price, and record the change in the same transaction."""
        self.prices[item] = cents
        self.newest_tag = uuid4().hex
        self.outbox.add((self.newest_tag, f"{item} costs {cents}"))

    @query
    def newest(self) -> str:
        """Return a value that differs after each change, to wake the follower."""
        return self.newest_tag

    @command
    def pull(self, number: int, tag: str) -> list[tuple[int, str, str]]:
        """Confirm the last change that the copy has committed, and return the next ones."""
        is_pending = number in self.outbox and self.outbox[number][0] == tag
        if not is_pending and (number, tag) != self.copied:
            raise Rejected(f"one side was restored; the copy must end with change {self.copied}")
        self.copied = number, tag
        # After a restore, one call can confirm a long backlog, which must not be deleted at once.
        for old, _ in self.outbox.range(None, number + 1).page(1000).items:
            del self.outbox[old]
        return [(n, *change) for n, change in self.outbox.range(number + 1, None).page(500).items]


def copy_batch(shop: Connection[Shop], db: sqlite3.Connection) -> bool:
    """Copy the changes after the table's last row, and tell whether there were any."""
    with db:
        db.execute("BEGIN IMMEDIATE")  # a second follower waits here
        last = db.execute("SELECT number, tag FROM changes ORDER BY number DESC LIMIT 1").fetchone()
        number, tag = last or (0, "")
        rows = shop.execute(Shop.pull, number, tag)
        db.executemany("INSERT INTO changes VALUES (?, ?, ?)", rows)
    return bool(rows)


def follow(shop: Connection[Shop], db: sqlite3.Connection) -> None:
    """Copy changes until an error occurs. `watch` skips values, so it is only the signal."""
    for _ in shop.watch(Shop.newest):
        while copy_batch(shop, db):
            pass


def main(location: str, database: str | None = None) -> None:
    """Serve, and either follow into a database or change a price and print each change."""
    with connect(Shop, location) as shop, shop.serve():
        if database:
            with closing(sqlite3.connect(database, timeout=60)) as db:
                db.execute(CHANGES_TABLE)
                follow(shop, db)
        else:
            while True:
                shop.execute(Shop.set_price, "tea", cents := random.randrange(10**12))
                print(cents, flush=True)
                time.sleep(0.002)


if __name__ == "__main__":
    main(*sys.argv[1:])

"""Work on exactly one host: a lease chooses the worker, and a fencing token guards its writes.

Start this several times, and kill the worker that prints. Another continues within 10 s:

    python one_host.py data/ report.sqlite

A third argument sets the lease's seconds. On several hosts, pass the URL of a shared log, and
replace SQLite with a database that all of them reach.
"""

import os
import sqlite3
import sys
import time
from collections.abc import Callable
from contextlib import closing
from datetime import timedelta

from dengine_sm import Connection, Machine, Timer, command, connect

REPORT_TABLE = "CREATE TABLE IF NOT EXISTS report AS SELECT 0 AS token, '' AS text"


class Lease(Machine):
    """The right to work, which one caller holds at a time."""

    token: int = 0
    expiry: Timer | None = None

    @command
    def acquire(self, held: int | None, ttl_s: float) -> int | None:
        """Take a free lease or renew the held one, and return its token; otherwise return None."""
        if self.expiry is None:
            # A restore sets the counter back, but not the clock.
            self.token = max(self.token + 1, int(self.now.timestamp() * 1000))
        elif held == self.token:
            self.cancel(self.expiry)
        else:
            return None
        self.expiry = self.call_later(timedelta(seconds=ttl_s), Lease.expire)
        return self.token

    @command
    def expire(self) -> None:
        """Free the lease."""
        self.expiry = None


def lead(lease: Connection[Lease], step: Callable[[int], bool], ttl_s: float = 10) -> None:
    """Call `step` with the token while this process holds the lease.

    A step must take less than half of `ttl_s`, and return False if its token was refused.
    """
    token = None
    while True:
        renew_at = time.monotonic() + ttl_s / 2  # before the call, whose answer may be late
        token = lease.execute(Lease.acquire, token, ttl_s)
        while token and time.monotonic() < renew_at:
            if not step(token):
                token = None  # renewing a refused token would block the other workers
        if not token:
            time.sleep(ttl_s / 10)


def publish(db: sqlite3.Connection, token: int, text: str) -> bool:
    """Write the report, unless the database has seen a later holder of the lease."""
    with db:
        update = "UPDATE report SET token = ?, text = ? WHERE token <= ?"
        return db.execute(update, (token, text, token)).rowcount == 1


def main(location: str, database: str, ttl_s: str = "10") -> None:
    """Serve, and publish reports whenever this process holds the lease."""
    with closing(sqlite3.connect(database)) as db, connect(Lease, location) as lease, lease.serve():
        db.execute(REPORT_TABLE)

        def step(token: int) -> bool:
            time.sleep(float(ttl_s) / 10)  # stands for the work
            if is_accepted := publish(db, token, f"by process {os.getpid()}"):
                print(token, flush=True)
            return is_accepted

        lead(lease, step, float(ttl_s))


if __name__ == "__main__":
    main(*sys.argv[1:])

"""Prints what a case of release 0.10.0 in the working directory holds.

    python -P read_d7f0e3a.py CASE all [URL OF THE LOG]

The machines are in the folder `d7f0e3a`, which has to be first in `PYTHONPATH`.
`expected.json` is what `read` returned for a twin that got the same commands, and was never
stopped.

| A word in the case's name | Meaning |
|---|---|
| `migrated` | five migrations have run |
| `awaiting` | they have not run yet; on PostgreSQL, a new host was waiting for an old one |
| `readded` | later code has added a migrated field again, which a rollback must leave alone |
| `mirror` | a stopped mirror lacks the last commit of its source |
| `purged` | the source was purged after that commit |
| `killed` | the process was killed |
| `backup` | only a backup file is kept |

The archive has a shared log in the same forms as that of 0.4.0.
"""

import asyncio
import contextlib
import json
import os
import sys
import time
from datetime import UTC, datetime
from pathlib import Path

import copies
import shop
from copies import sql
from ledger import Books, Ledger2, Ledger3
from releases.programs.common import cli
from shop import HUSH, First, Jobs, Second, Third
from support.cli import cli_async
from support.polling import until_async

from dengine_sm import ManualClock, NodeBuilder, NodeConfig, connect_async
from dengine_sm.application import SchemaError
from dengine_sm.config import HistorySection, LogSection, NodeSection
from dengine_sm.server import NodeServer

NOTES = Path("notes.json")
ELSEWHERE = "/srv/ledger"
"""This stands for the directory of a case in the archive, as a mirror stores its source's path."""


class Clock(ManualClock):
    """A clock with a manual date and real elapsed time, so that a shared log's leases expire."""

    def boot_ms(self):
        return time.monotonic_ns() // 10**6

    def set_date(self, month, day):
        self.set_wall(int(datetime(2030, month, day, tzinfo=UTC).timestamp() * 1000))


class Site:
    """The data of a case, and the node that serves it."""

    def __init__(self, where):
        self.where = where
        self.clock = Clock()
        self.running = contextlib.AsyncExitStack()

    async def serve(self, machine):
        await self.running.aclose()

        sections = {"node": NodeSection(data_dir=Path("data"), require_data=True)}
        if "://" in self.where:
            sections["node"] = NodeSection("one", Path("cache/one").resolve())
            sections["log"] = LogSection(url=self.where, create=False)
        config = NodeConfig(history=HistorySection(max_bytes=1 << 24), **sections)

        node = NodeBuilder(config).state_machine(machine).clock(self.clock).build()
        self.node = await self.running.enter_async_context(node)
        self.server = await self.running.enter_async_context(NodeServer(node))

    async def operate(self, *arguments):
        options = "--target", self.server.address, "--timeout", "40", "--json"
        done = await cli_async(*arguments, *options)
        return [*map(json.loads, done.stdout.splitlines())]

    async def timers(self):
        listed = await self.operate("timers", "list")
        assert HUSH not in json.dumps(listed), "the list of timers shows a dropped secret"
        return sorted(f"{one['name']} {one['state']}" for one in listed)

    async def jobs(self, count):
        """Return the events and the tasks, once there are so many and no task waits."""

        async def have_run():
            await self.node.tick()
            found = await self.node.query(Jobs.jobs)
            return len(found) == count and "pending" not in str(found)

        await until_async(have_run)
        return await self.node.query(Jobs.jobs)


async def read_shop(case, site):
    await site.serve(Second)
    repeated = await site.node.once("sale", timeout_s=30).execute(Second.sell)
    seen = {"keys": [repeated, await site.node.execute(Second.sell)]}
    seen["moved"] = await site.node.query(Second.moved)
    seen["migrated now"] = sorted(shop.MIGRATED)
    seen["timers"] = await site.timers()
    seen["jobs"] = await site.jobs(3)

    site.clock.set_date(4, 20)
    await site.node.execute(Jobs.repair)
    await site.operate("timers", "retry", "--failed")
    seen["later jobs"] = await site.jobs(8)

    if "backup" not in case:
        at = json.loads(NOTES.read_text())["before"]
        async with connect_async(First, site.where, readonly=True, at=at) as past:
            seen["past"] = await past.query(First.streets)
        commits = await site.operate("history", "--limit", "0")
        assert HUSH not in json.dumps(commits), "the history shows a dropped secret"
        calls = [call for commit in commits for call in commit["calls"] if call["kind"] == "timer"]
        seen["history"] = sorted(f"{call['name']} {call['outcome']}" for call in calls)

    if "readded" in case:
        await site.serve(Third)
        return seen | {"added again": await site.node.query(Third.streets)}

    with contextlib.suppress(SchemaError):
        await site.serve(First)
        raise AssertionError("the code from before the migration has started")
    return seen


def database_of(site):
    return site.where.removesuffix("?schema=club")


async def mirror(copy, site):
    schema = ["--schema", "reports"] if "://" in copy else []
    await asyncio.to_thread(cli, "mirror", copy, "--target", site.where, "--once", *schema)


async def read_mirror(case, site):
    is_postgres = "postgres" in case
    copy = database_of(site) if is_postgres else "copy.sqlite"

    await site.serve(Ledger2)
    await site.node.execute(Books.add, 6)
    (status,) = await site.operate("status")
    await mirror(copy, site)

    tables = ["accounts", "entries", "pairs", "tokens", "totals", "queue", "tags", "last", "owner"]
    tables.append("sqlite_odd" if is_postgres else "_sqlite_odd")
    seen = {table: copies.content(copy, table) for table in tables}
    if "purged" in case:
        assert not any(b"tag 3" in one.read_bytes() for one in Path().glob("copy.*")), "not erased"

    queries = [
        "SELECT format, machine, version, status, time FROM _mirror"
        f" WHERE position >= {status['last_applied']['index']}",
        "SELECT name, balance FROM balances",
        "SELECT name FROM own",
    ]
    if is_postgres:
        queries += [
            "SELECT heartbeat < now() - interval '1 minute' FROM _mirror",
            "SELECT key::bigint, point->>'x' FROM entries WHERE placed > '2030-01-05 11:00Z'",
            "SELECT tablename FROM pg_indexes WHERE indexname = 'by_memo'",
            "SELECT has_table_privilege('pg_monitor', 'accounts', 'SELECT')",
        ]
    else:
        queries += [
            "SELECT datetime(heartbeat) < datetime('now', '-1 minute') FROM _mirror",
            "SELECT key, json_extract(point, '$.x') FROM entries"
            " WHERE datetime(placed) > '2030-01-05 11:00'",
            "SELECT tbl_name FROM sqlite_master WHERE name = 'by_memo'",
        ]
    seen["queries"] = [", ".join(copies.lines(copy, one)) for one in queries]

    await site.serve(Ledger3)
    await site.node.execute(Books.add, 7)
    await mirror(copy, site)
    seen["later queries"] = [", ".join(copies.lines(copy, one)) for one in queries]
    return seen | {f"later {t}": copies.content(copy, t) for t in ("accounts", "memos", "owner")}


async def read(case, _extent, where="./data"):
    os.environ["DENGINE_SM_CACHE_DIR"] = os.path.abspath("cache")
    site = Site(where)
    site.clock.set_date(2, 3)

    if "backup" in case:
        await cli_async("restore", "backup.tar", "--target", where)
    if Path("copy.sqlite").exists():
        details = f"replace(details, '{ELSEWHERE}', '{Path.cwd()}')"
        sql("copy.sqlite", f"UPDATE _mirror SET details = {details}")
    if case == "awaiting-postgres":  # By a clock behind the writer's, its hosts would live on.
        sql(database_of(site), "UPDATE club.members SET seen = least(seen, now())")

    async with site.running:
        return await (read_mirror if "mirror" in case else read_shop)(case, site)


if __name__ == "__main__":
    print(json.dumps(asyncio.run(read(*sys.argv[1:]))))

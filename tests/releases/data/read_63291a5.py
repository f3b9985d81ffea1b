"""Prints what a case of release 0.11.0 in the working directory holds.

    python -P read_63291a5.py CASE all [URL OF THE LOG]

The machines are in the folder `63291a5`, which has to be first in `PYTHONPATH`.
`expected.json` is what `read` returned for a twin that got the same commands, and was never
stopped.

| A word in the case's name | Meaning |
|---|---|
| `filled`, `unfilled` | the migrations with `fills` have run, or not yet |
| `mirror` | a stopped mirror warns of an emptied column and a refused row |
| `backup` | only a backup file is kept; `peers salvage` wrote the `salvaged` one |
| `peers` | the directories of three members on etcd 3.4.23, with two logs |
| `peers-stopped` | the third member was replaced |
| `founding` | the third founder has no WAL yet, and must derive the cluster's token |
| `damaged` | the third directory was found to be an old copy |
| `survivor` | only the second directory is left |
| `init` | only `peers init` has run |
"""

import asyncio
import contextlib
import json
import os
import subprocess
import sys
import time
from asyncio import to_thread
from datetime import UTC, datetime
from pathlib import Path

import shop
from d7f0e3a import copies
from d7f0e3a.copies import sql
from hosts import LINES, Hosts
from releases.programs.common import DENGINE_SM, cli
from shop import First, Office, Second, Third, Unpaid
from support.cli import cli_async
from support.polling import until_async

from dengine_sm import ManualClock, NodeBuilder, NodeConfig, connect_async, kv
from dengine_sm.application import UnreadableResult
from dengine_sm.config import HistorySection, LogSection, NodeSection
from dengine_sm.server import NodeServer

NETS = {"init": 1, "stopped": 2, "killed": 3, "survivor": 4, "founding": 5, "damaged": 6}
"""The third number of the addresses that the members of each case have stored."""
WAL_BYTES = 64_000_000
EVERY_KEY = kv.Range(b"", b"\0")


class Clock(ManualClock):
    """Its date is set by hand, but time passes, which the leases of a shared log need."""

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

    def builder(self, where, name):
        sections = {"node": NodeSection(data_dir=Path("data"), require_data=True)}
        if "://" in where:
            sections["node"] = NodeSection(name, Path("cache", name).resolve())
            sections["log"] = LogSection(url=where, create=False)
        config = NodeConfig(history=HistorySection(max_bytes=1 << 24), **sections)
        return NodeBuilder(config).clock(self.clock)

    async def serve(self, machine):
        node = self.builder(self.where, "one").state_machine(machine).build()
        self.node = await self.running.enter_async_context(node)
        self.server = await self.running.enter_async_context(NodeServer(node))

    async def once(self, key, machine, name, *arguments):
        """Return the result as text. The caller is remote, so it may have other code."""
        async with connect_async(machine, self.server.address, timeout_s=40) as caller:
            try:
                return repr(await caller.once(key).execute(getattr(machine, name), *arguments))
            except Unpaid as rejection:
                return f"Unpaid {rejection.invoice}"
            except UnreadableResult:
                return "UnreadableResult"


async def calls_after_the_migration(site):
    calls = ["issue", "cem"], ["annotate"], ["close"]
    return [await site.once(f"new {call[0]}", Second, *call) for call in calls]


async def read_shop(site):
    await site.serve(Second)
    seen = {"retries": await calls_after_the_migration(site), "migrated now": sorted(shop.MIGRATED)}
    seen["across the migration"] = [
        await site.once("old issue", Second, "issue", "ada"),
        await site.once("old annotate", Second, "annotate"),
        await site.once("new issue", First, "issue", "cem"),
        await site.once("new annotate", First, "annotate"),
    ]
    seen["without the migration"] = [
        await site.once("new issue", Third, "issue", "cem"),
        await site.once("new annotate", Third, "annotate"),
    ]
    seen["invoices"] = [*map(repr, await site.node.query(Second.listed))]
    seen["index"] = await site.node.query(Second.costing, 2950)
    seen["keys"] = [*await site.node.execute(Second.annotate)]

    async def have_run():
        await site.node.tick()
        return not await site.node.query(Office.waiting)

    site.clock.set_date(4, 20)
    shop.MAILED.append("")
    await until_async(have_run, interval_s=0.2)
    return seen | {"events": await site.node.query(Office.noted), "mailed": sorted({*shop.MAILED})}


def complete_directories():
    """The archive leaves out the zeros at the end of each WAL, and the modes of the folders."""
    for file in Path().glob("log*/*/member/wal/*"):
        if file.suffix in (".wal", ".tmp"):
            os.truncate(file, WAL_BYTES)
    for folder in Path().glob("log*/**/"):
        folder.chmod(0o700)


async def read_backup(site):
    await cli_async("restore", "backup.tar", "--target", site.where)
    return await read_shop(site)


async def read_peers(kind, site):
    complete_directories()
    # The reader is at the next step of a change of the secret, and signs with the new line.
    peers = site.running.enter_context(Hosts(NETS[kind], LINES[::-1]))
    if kind == "survivor":
        salvage = [*DENGINE_SM, "peers", "salvage", peers.url(2), "backup.tar"]
        await to_thread(subprocess.check_output, salvage)
        return await read_backup(site)

    peers.start(1, 2, 3)
    if kind == "damaged":
        status = await to_thread(peers.until, "votes", "votes", "waiting", problem="peers remove")
    else:
        status = await to_thread(peers.until, "votes", "votes", "votes")
    seen = {"hosts": [f"{one['host'].split('.')[3]} {sorted(one['trusts'])}" for one in status]}
    if kind == "init":
        return seen

    async with site.builder(peers.url(log=""), "keys").build() as node:
        seen["values"] = [one.value.decode() for one in (await node.range(EVERY_KEY)).entries]

    site.where = peers.url()
    return seen | await read_shop(site)


def copy_of(case, site):
    return site.where.removesuffix("?schema=club") if "postgres" in case else "copy.sqlite"


async def mirror(case, site, code=0):
    """Bring the copy up to date, in a process, because the command handles signals."""
    options = "--target", site.where, "--once", *["--schema", "reports"] * ("postgres" in case)
    await to_thread(cli, "mirror", copy_of(case, site), *options, code=code)


def topics(copy):
    [(warning,)] = sql(copy, "SELECT warning FROM _mirror")
    return warning and sorted(line.partition(": ")[0] for line in warning.splitlines())


async def read_mirror(case, site):
    await site.serve(Second)
    copy = copy_of(case, site)

    await mirror(case, site, code=3)
    seen = {"warnings": [topics(copy)], "view": copies.lines(copy, "SELECT * FROM amounts")}

    await site.node.execute(Office.weigh, "refused", 5)
    await mirror(case, site)
    seen["warnings"].append(topics(copy))

    sql(copy, "DROP VIEW amounts")
    await mirror(case, site)
    seen["warnings"].append(topics(copy))

    seen["weights"] = copies.lines(copy, "SELECT key, CAST(value AS text) FROM weights")
    seen["about"] = copies.lines(copy, "SELECT format, status FROM _mirror")
    return seen | {table: copies.content(copy, table) for table in ("invoices", "memos")}


async def read(case, _extent, where="./data"):
    os.environ["DENGINE_SM_CACHE_DIR"] = os.path.abspath("cache")
    site = Site(where)
    site.clock.set_date(1, 15)

    async with site.running:
        match case.split("-"):
            case "peers", kind:
                return await read_peers(kind, site)
            case "mirror", _:
                return await read_mirror(case, site)
            case _, "backup":
                return await read_backup(site)
        return await read_shop(site)


if __name__ == "__main__":
    print(json.dumps(asyncio.run(read(*sys.argv[1:]))))

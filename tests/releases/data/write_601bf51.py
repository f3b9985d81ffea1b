"""Writes a case into the working directory. It needs release 0.3.0, and no test runs it.

    python write_601bf51.py CASE data|twin [ENDPOINT OF ETCD]

The twin gets the same commands and is read without a stop. It prints `expected.json`, which
therefore does not depend on the code that opens files.
"""

import asyncio
import contextlib
import json
import multiprocessing
import os
import shutil
import signal
import sys
from datetime import UTC, datetime
from pathlib import Path
from unittest import mock

import blog
from blog import EDITIONS, First
from read_601bf51 import HISTORY, NOTES, cli, key_of, keys, node_of, operate, read, set_up, snapshot

from dengine_sm import kv

WRITTEN_MS = 1_700_000_000_000


async def now(clock):
    if clock:
        return datetime.fromtimestamp(clock.wall_ms() / 1000, UTC).isoformat()
    await asyncio.sleep(0.05)
    found = datetime.now(UTC).isoformat()
    await asyncio.sleep(0.05)
    return found


def park(case, clock):
    """Let a timer and a task kill one process after another. No node has run in this one yet."""

    async def until_parked():
        blog.DEADLY.set()
        async with node_of(case, clock, First, HISTORY) as node:
            await blog.play_deadly(node)

    for _ in range(10):
        child = multiprocessing.get_context("fork").Process(
            target=lambda: asyncio.run(until_parked())
        )
        child.start()
        child.join()
        if child.exitcode != -signal.SIGKILL:
            break
    assert child.exitcode == 0, child.exitcode


@contextlib.asynccontextmanager
async def written(case, etcd_endpoint):
    mock.patch("socket.gethostname", lambda: "host").start()
    mock.patch("dengine_sm.node.directory._boot_id", lambda: "boot").start()
    is_machine, notes = "machine" in case, []
    clock = set_up(case, case.split("-")[1], WRITTEN_MS, etcd_endpoint)
    if is_machine:
        park(case, clock)
    for part, machine in enumerate(EDITIONS):
        if clock:  # a deploy comes after the point in time that was noted last
            clock.advance(1)
        async with node_of(case, clock, machine) as node:
            if is_machine:
                cursors = await blog.play(node, clock, part)
                answer = await node.query(machine.everything)
            else:
                cursors, answer = await fill(node, clock, part), await keys(node)
            notes.append({"at": await now(clock), "cursors": cursors, "answer": answer})
            if part < 3:  # the rollback, and the deploy after it, are only in the log
                await snapshot(case, node)
            if part == 3 and "purged" in case:
                await operate(case, node, "purge", "--yes")
            if part == 4:
                NOTES.write_text(json.dumps(notes))
                if "backup" in case:
                    chunks = [one async for one in node.backup()]
                    Path("backup.tar").write_bytes(b"".join(chunks))
                yield node, clock
    if "rewound" in case:  # a directory in which no node has replayed the entries yet
        await cli("restore", "data", "--until", notes[-1]["at"], "--data-dir", "rewound")
    if any(one in case for one in ("backup", "rewound", "newnode")):
        shutil.rmtree("data")
    if "rewound" in case:
        Path("rewound").rename("data")


async def fill(node, clock, part):
    """Add keys in random order: some reach the pages of the catalog, and some only its journal."""
    await blog.advance(node, clock, 60)
    first, count = part * 1000, 20 if part else 900
    puts = [kv.Put(key_of(n), b"%d" % n) for n in range(first, first + count)]
    assert all(one.succeeded for one in await node.propose_many([*map(kv.encode_command, puts)]))
    for command in (
        kv.Put(b"stock", b"%d" % part),
        *([kv.Delete(b"many/0%d" % part, b"many/0%d5" % part)] if part < 4 else []),
        kv.CompareAndSwap(b"stock", b"%d" % part, b"swapped %d" % part),
    ):
        assert (await node.propose(kv.encode_command(command))).succeeded


async def write(case, what, etcd_endpoint=None):
    async with written(case, etcd_endpoint) as (node, clock):
        if what == "twin":
            print(json.dumps(await read(case, node, clock)))
        elif case.endswith("killed"):
            os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    asyncio.run(write(*sys.argv[1:]))

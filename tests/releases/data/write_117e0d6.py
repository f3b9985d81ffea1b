"""Writes a case into the working directory. It needs release 0.4.0, and no test runs it.

    PYTHONPATH=CLONE/tests python write_117e0d6.py CASE data|twin [URL OF THE LOG]

The twin gets the same commands and is read without a stop. It prints `expected.json`, which
therefore does not depend on the code that opens files. The archive has a shared log as the output
of `pg_dump`, the files of a NATS server, or a list of etcd's keys.
"""

import asyncio
import contextlib
import json
import os
import shutil
import signal
import sys
from pathlib import Path
from unittest import mock

import club
import tally
from club import Club
from read_117e0d6 import HERE, NOTES, cli, node_of, note_of, operate, read, set_up, take_over

from dengine_sm import ManualClock

WRITTEN_MS = 1_700_000_000_000


async def abandon_branch(case, clock, notes):
    """Make a mistake, and go back over it, so that the backup gets a second branch."""
    async with node_of(case, clock, is_written=True) as node:
        await (node.propose(b"mistake") if "sessions" in case else node.execute(Club.fill, 7, 20))
        notes["abandoned"] = await note_of(case, node)
    await take_over("--until", notes["parts"][-1]["at"])


@contextlib.asynccontextmanager
async def written(case, url):
    mock.patch("socket.gethostname", lambda: "host").start()
    mock.patch("dengine_sm.node._directory._boot_id", lambda: "boot").start()
    notes = {"parts": [], "sessions": {}, "cursors": []}
    if "backup" in case:
        Path("backup").mkdir()
    with set_up(case, url, is_written=True):
        clock = None if url else ManualClock(WRITTEN_MS)
        for part in range(3):
            if part == 2 and "backup" in case:
                await abandon_branch(case, clock, notes)
            async with node_of(case, clock, is_written=True) as node:
                if "sessions" in case:
                    await tally.play(node, clock, part, notes["sessions"])
                else:
                    notes["cursors"].append(await club.play(node, clock, part))
                notes["parts"].append(await note_of(case, node))
                if part < 2:  # the last part is only in the log
                    await operate(case, node, "snapshot")
                if part == 1 and "purged" in case:
                    await operate(case, node, "purge", "--yes")
                if part == 2:
                    NOTES.write_text(json.dumps(notes | {"ms": clock and clock.wall_ms()}))
                    if "archive" in case:
                        chunks = [one async for one in node.backup()]
                        Path("archive.tar").write_bytes(b"".join(chunks))
                    yield node, clock
        if "moved" in case:
            await cli("move", HERE["where"], HERE["url"] if "movedin" in case else "./data")
    if "takeover" in case:  # a directory that has only its note to show that it may ship
        await take_over()
    elif case.endswith(("backup", "archive")):
        shutil.rmtree("data")


async def main(case, role, url=None):
    async with written(case, url) as (node, clock):
        if role == "twin":
            print(json.dumps(await read(case, node, clock)))
        elif case.endswith("killed"):
            os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))

"""Writes a case into the working directory. It needs release 0.7.0, and no test runs it.

    PYTHONPATH=CLONE/tests python write_5b34d7f.py CASE first|second|twin [URL OF THE LOG]

A case runs `first`, with version 1 of `meter.py`, and then `second`, with version 2. Each part
opens a session; the upgrade to a strict class closes that of the first. `notes.json` has the
sessions, and the log index and the readings at the end of each part. `twin` is `second` without the
stop or the kill, in another directory, and prints `expected.json`.

| A word in the case's name | Meaning |
|---|---|
| `plain`, `strict` | the kind of class; both store `strict/1` and the sixth field of a session |
| `earlier` | release 0.6.0 has run the first part |
| `killed` | the process was killed after its last command |
| `upgrading-killed` | it was killed in the snapshot of the upgrade, before any command |
| `backup` | only the continuous backup is kept; a running instance has handed it over |
| `killed-backup` | the kill came after `closed/BRANCH/INDEX-saving`, and before that snapshot |
| `archive` | only a backup file is kept |

The archive has a shared log in the same forms as that of 0.4.0.
"""

import asyncio
import contextlib
import json
import os
import shutil
import signal
import sys
import tempfile
from pathlib import Path
from unittest import mock

from dengine_sm._backup.writer import BranchWriter
from http_sessions import open_session, send
from meter import BEFORE_SAVE
from read_5b34d7f import LAST, NOTES, node_of, note_of, read

from dengine_sm import UpgradeRequiredError
from dengine_sm.server import NodeServer


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def die_after_closing_the_backup():
    def close_and_die(writer, **options):
        close(writer, **options)
        die()

    close = BranchWriter.close
    mock.patch.object(BranchWriter, "close", close_and_die).start()


async def play(case, where, node, version):
    notes = json.loads(NOTES.read_text()) if version == 2 else {"parts": [], "sessions": []}
    await node.propose_many([b"1", b"no amount", b"2"])
    async with NodeServer(node) as server:
        notes["sessions"].append(session := await open_session(server.address))
        await send(server.address, session, 1, b"3")
        if version == 2:  # from here on, only the snapshot tells the two sessions apart
            await node.take_snapshot()
            await repeat_version_entry(node)
        await send(server.address, session, 2, b"4")
    if version == 2 and "://" in where:
        async with node_of(case, where, host="other") as other:
            await other.propose(b"5")
        await node.propose(b"6")
    await node.propose(LAST)
    notes["parts"].append(await note_of(node))
    NOTES.write_text(json.dumps(notes))


async def repeat_version_entry(node):
    """Two hosts that start together both log the change of the version."""
    from dengine_sm.log._version_entries import Change  # release 0.6.0 has no `is_strict`

    await node._core.proposer.propose(Change("meter/1", "meter/2", is_strict=True).pack())


async def first(case, where):
    if "backup" in case:
        Path("backup").mkdir()
    async with node_of(case, where, 1, create=True) as node:
        await play(case, where, node, 1)


async def second(case, where, is_twin):
    if "upgrading" in case and not is_twin:
        BEFORE_SAVE.append(die)
    async with contextlib.AsyncExitStack() as old:
        if "backup" in case:
            shutil.rmtree("data")
        if "backup" in case or "://" in where:
            await (await old.enter_async_context(node_of(case, where, 1, host="old"))).propose(b"5")
        async with node_of(case, where) as node:
            with contextlib.suppress(UpgradeRequiredError):
                await old.aclose()
            if "upgrading" not in case:
                await play(case, where, node, 2)
            if is_twin:
                print(json.dumps(await read(node)))
            elif "archive" in case:
                Path("archive.tar").write_bytes(b"".join([one async for one in node.backup()]))
            elif "killed-backup" in case:
                die_after_closing_the_backup()
            elif "killed" in case:
                die()


def main(case, part, where="./data"):
    mock.patch("socket.gethostname", lambda: "host").start()
    mock.patch("dengine_sm.node._directory._boot_id", lambda: "boot").start()
    with tempfile.TemporaryDirectory() as os.environ["DENGINE_SM_CACHE_DIR"]:
        asyncio.run(first(case, where) if part == "first" else second(case, where, part == "twin"))


if __name__ == "__main__":
    main(*sys.argv[1:])

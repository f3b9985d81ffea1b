"""Prints what a case of release 0.7.0 in the working directory holds.

    python read_5b34d7f.py CASE all|contents [URL OF THE LOG]

`write_5b34d7f.py` describes the cases. With `contents`, a backup is restored by the command and not
by `auto_restore`, which waits 20 s for the snapshot that a killed writer has announced.
"""

import asyncio
import json
import os
import sys
import tempfile
from pathlib import Path

from http_sessions import send
from meter import APPLIED, meter
from read_117e0d6 import HISTORY, NOTES, cli

from dengine_sm import NodeBuilder, NodeConfig, connect_async
from dengine_sm.config import BackupSection, LogSection, NodeSection
from dengine_sm.server import NodeServer

LAST = b"9"
"""The last command of each part."""


def node_of(case, where, version=2, *, host="data", create=False, has_backup=True):
    sections = {"node": NodeSection(data_dir=Path(host), require_data=not create)}
    if "://" in where:
        sections["node"] = NodeSection(host, Path(os.environ["DENGINE_SM_CACHE_DIR"], host))
        sections["log"] = LogSection(url=where, create=create)
    if "backup" in case and has_backup:
        sections["backup"] = BackupSection("./backup", auto_restore=True, interval_s=0.05)
    builder = NodeBuilder(NodeConfig(history=HISTORY, **sections))
    return builder.state_machine(meter(case, version)).build()


async def note_of(node):
    return {"at": node.last_applied.index, "readings": json.loads(await node.query_bytes(b"*"))}


async def read(node):
    """Retry the last command of each session, and then send a new one."""
    sessions = json.loads(NOTES.read_text())["sessions"]
    seen = {"readings": (await note_of(node))["readings"]}
    async with NodeServer(node) as server:
        seen["retries"] = [await send(server.address, one, 2, b"7") for one in sessions]
        seen["new commands"] = [await send(server.address, one, 3, b"8") for one in sessions]
    return seen | {"is reported": bool(node.status().replay_difference)}


async def require_past(case, source):
    """Each version opens the state at the end of its own part."""
    for version, note in enumerate(json.loads(NOTES.read_text())["parts"], 1):
        folder = Path(tempfile.mkdtemp(dir="."), "data").resolve()
        await cli("restore", source, "--until", note["at"], "--target", folder)
        async with connect_async(meter(case, version), folder).serve() as past:
            assert json.loads(await past.query(b"*")) == note["readings"], note


async def show(case, extent, where="./data"):
    os.environ["DENGINE_SM_CACHE_DIR"] = os.path.abspath("cache")
    source = "archive.tar" if "archive" in case else "./backup" if "backup" in case else where
    if "stopped" in case or "backup" in case:
        await cli("verify", "--target", source)
    if "archive" in case or extent == "contents":
        await cli("restore", source, "--target", "./data")
    else:
        await require_past(case, source)
    APPLIED.clear()
    async with node_of(case, where, has_backup=extent == "all") as node:
        assert "killed" in case or LAST not in APPLIED, "the snapshot of the stop was not used"
        print(json.dumps(await read(node)))


if __name__ == "__main__":
    asyncio.run(show(*sys.argv[1:]))

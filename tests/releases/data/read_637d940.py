"""Prints what a case of release 0.6.0 in the working directory holds.

    python read_637d940.py CASE all [URL OF THE LOG]

A case that begins with `billing` has `billing.py`, and the others have `named_words.py`. The
release wrote each in three parts, and `expected.json` is from a twin that got the same commands.
`notes.json` has the position after each part, and what the writer answered there.

- The word counter has version 2 in the third part. Release 0.5.0 wrote the first part of the cases
  `earlier`, so their format is stored both without and with the prefix `custom machine: `.
- `Billing` has its newer edition only in the second part. The third puts a deleted row back.
- A live instance handed each backup over. Three hosts wrote each shared log, and left their duties.
"""

import asyncio
import contextlib
import itertools
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import billing
from billing import Billing
from named_words import words
from read_117e0d6 import HISTORY, NOTES, cli

from dengine_sm import NodeBuilder, NodeConfig, UpgradeRequiredError, connect_async
from dengine_sm.config import BackupSection, LogSection, NodeSection


def node_of(case, where):
    """Return a context manager for a node, or for the service of `Billing`."""
    name, backend = case.split("-")[:2]
    options = {"history": HISTORY}
    if "backup" in case:
        options["backup"] = BackupSection("./backup", auto_restore=True, interval_s=0.05)
    if name == "billing":
        return connect_async(Billing, where, create=False, backend=backend, **options).serve()
    if "://" in where:
        options["node"] = NodeSection("data", Path("cache/data"))
        options["log"] = LogSection(url=where, create=False)
    else:
        options["node"] = NodeSection(data_dir=Path(where), require_data=True)
    return NodeBuilder(NodeConfig(**options)).state_machine(words(name, 2)).build()


async def answer_of(case, node):
    if "billing" in case:
        return [one.name for one in (await node.query(Billing.everyone)).values()]
    return json.loads(await node.query_bytes(b"*"))


async def note_of(case, node):
    answer = await answer_of(case, node)
    if "billing" in case:
        return {"at": (await node.status())["last_applied"]["index"], "answer": answer}
    return {"at": node.last_applied.index, "answer": answer}


async def leave_old_snapshot(name, folder):
    """Start version 1 once, unless the restored position is after the upgrade."""
    with contextlib.suppress(UpgradeRequiredError):
        async with connect_async(words(name, 1), folder).serve():
            pass


async def require_past(case, source, notes):
    """Of the word counter, version 1 opens the first position, and version 2 the later ones."""
    for number, note in enumerate(notes):
        if "billing" in case:
            async with connect_async(Billing, source, readonly=True, at=note["at"]) as past:
                seen = await answer_of(case, past)
        else:
            folder = Path(tempfile.mkdtemp(dir="."), "data").resolve()
            await cli("restore", source, "--until", note["at"], "--target", folder)
            name = case.split("-")[0]
            if number:
                await leave_old_snapshot(name, folder)
            machine = words(name, 1 + bool(number))
            async with connect_async(machine, folder).serve() as past:
                seen = json.loads(await past.query(b"*"))
        assert seen == note["answer"], f"another state at position {note['at']} of {source}"


@contextlib.asynccontextmanager
async def reopened(case, where):
    notes = json.loads(NOTES.read_text())["parts"]
    source = "./backup" if "backup" in case else where
    if "archive" in case:
        await cli("restore", "archive.tar", "--target", "./data")
    else:
        if case.endswith(("stopped", "backup")):
            await cli("verify", "--target", source)
        await require_past(case, source, notes)
    async with node_of(case, where) as node:
        yield node
        last = await note_of(case, node)
    if "backup" in case:  # the new branch continues the stored ones
        await require_past(case, source, [notes[0], last])


async def read(case, node, where):
    notes, seen = json.loads(NOTES.read_text()), {"state": await answer_of(case, node)}
    if not case.endswith(("archive", "backup")):  # the others have their history in the log
        last = notes["parts"][-1]["at"]
        history = "history", "--until", last, "--limit", 0, "--json", "--target", where
        commits = [*map(json.loads, (await cli(*history)).splitlines())]
        calls = [call for one in commits for call in one.get("calls") or ()]
        names = [one["name"] for one in calls if one["kind"] == "call"]
        names += [one["command"][:12] for one in commits if one.get("command")]
        seen["calls"] = ", ".join(name for name, _ in itertools.groupby(names))
    if "billing" not in case:
        seen["next answer"] = (await node.propose(b"tea")).value.decode()
        return seen | {"is reported": bool(node.status().replay_difference)}
    seen["same task ids"] = {*await node.query(Billing.tasks)} == {*notes["tasks"]}
    billing.MENDED.set()
    await cli("tasks", "retry", "--failed", "--target", "./data", "--timeout", 40)
    await billing.until(node, lambda states: len(states) < 2)  # the newer edition's task waits
    newer = ["env", "NEWER_EDITION=", sys.executable, __file__]
    seen["newer edition"] = json.loads(await asyncio.to_thread(subprocess.check_output, newer))
    return seen | {"sent": sorted({*billing.SENT})}


async def read_with_newer_edition():
    billing.MENDED.set()
    async with connect_async(Billing, "./data", create=False).serve() as service:
        await billing.until(service, lambda states: not states)
        print(json.dumps([*{*billing.SENT}, repr(await service.query(Billing.everyone))]))


async def show(case, _extent, where="./data"):
    os.environ["DENGINE_SM_CACHE_DIR"] = os.path.abspath("cache")
    async with reopened(case, where) as node:
        print(json.dumps(await read(case, node, where)))


if __name__ == "__main__":
    asyncio.run(read_with_newer_edition() if "NEWER_EDITION" in os.environ else show(*sys.argv[1:]))

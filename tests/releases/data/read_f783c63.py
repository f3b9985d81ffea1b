"""Prints what a case of release 0.5.0 in the working directory holds.

    python read_f783c63.py CASE all|contents [URL OF THE LOG]

A case that begins with `simple` or `disk` has a custom machine of `words.py`, and one that begins
with `strict` has `library.py`. `notes.json` has the ids and positions that the writers got, and
what they answered at each. What a twin cannot show is compared with these notes.
"""

import asyncio
import contextlib
import itertools
import json
import os
import sys
import tempfile
from pathlib import Path

import library
import tally
import words
from library import HUSH, Library
from read_117e0d6 import HISTORY, NOTES, cli, facts_of

from dengine_sm import ConfigError, NodeBuilder, NodeConfig, UpgradeRequiredError, connect_async
from dengine_sm.config import BackupSection, LogSection, NodeSection
from dengine_sm.server import NodeServer

HERE = {"where": "./data"}
"""The URL or directory that has the data of this process's case."""
NOT_UPGRADED = "simple-unupgraded-killed", "disk-upgrading"
"""The logs of these cases end with commands of version 1, whose rules version 2 lacks."""


@contextlib.contextmanager
def set_up(case, url=None):
    """Note where the data is. The caches of a URL are not kept."""
    if url:
        HERE["where"] = url + "&options=-csearch_path%3Dlive" * ("postgres" in case)
    with tempfile.TemporaryDirectory() as caches:
        os.environ["DENGINE_SM_CACHE_DIR"] = caches
        yield


def is_url():
    return "://" in HERE["where"]


def class_of(case, version):
    if "strict" in case:
        return Library
    if "simple" in case:
        return words.Words if version == 1 else words.Words2
    return tally.DiskTally if version == 1 else words.disk_tally_2()


def node_of(case, version=2, *, is_written=False, cls=None):
    sections = {}
    if "backup" in case:
        sections["backup"] = BackupSection("./backup", auto_restore=True, interval_s=0.01)
    may_create = is_written or "backup" in case
    if "strict" in case:
        if is_written:
            sections |= {"backend": case.split("-")[1], "history": HISTORY}
        return connect_async(Library, HERE["where"], create=may_create, **sections).serve()
    if is_url():
        sections["log"] = LogSection(url=HERE["where"], create=may_create)
    else:
        sections["node"] = NodeSection(data_dir=Path("data"), require_data=not may_create)
    builder = NodeBuilder(NodeConfig(history=HISTORY, **sections))
    return builder.state_machine(cls or class_of(case, version)).build()


async def lines(target, *arguments):
    return [*map(json.loads, (await cli(*arguments, "--target", target, "--json")).splitlines())]


async def operate(case, node, *arguments):
    """Run a command of `dengine-sm` on a node; return the lines that it prints."""
    if "strict" in case:
        return await lines(HERE["where"], *arguments, "--timeout", 40)
    async with NodeServer(node) as server:
        return await lines(server.address, *arguments, "--timeout", 40)


async def answer_of(case, node):
    if "strict" in case:
        return await node.query(Library.everything)
    return json.loads(await node.query_bytes(b"*"))


async def note_of(case, node):
    answer = await answer_of(case, node)
    if "strict" in case:
        return {"at": (await node.status())["last_applied"]["index"], "answer": answer}
    return {"at": node.last_applied.index, "answer": answer}


async def jobs_in(target):
    """List the timers and tasks without the application's code."""
    jobs = [*await lines(target, "timers", "list"), *await lines(target, "tasks", "list")]
    assert HUSH not in json.dumps(jobs), "a list of jobs shows a secret"
    return sorted(facts_of(one, "name", "state", "failures") for one in jobs)


async def require_refused(error, node, why):
    with contextlib.suppress(error):
        async with node:
            pass
        raise AssertionError(why)


async def require_header(case):
    where = HERE["where"]
    other = connect_async(words.Other, where, create=False).serve()
    await require_refused(ConfigError, other, "the log accepts another application")
    if "postgres" in case:
        where = where.replace("%3Dlive", "%3Dstaging")
        staging = connect_async(class_of(case, 2), where, create=False).serve()
        await require_refused(ConfigError, staging, "the log accepts another search_path")


async def leave_old_snapshot(case, folder):
    """Start version 1 once, unless the restored position is after the upgrade."""
    with contextlib.suppress(UpgradeRequiredError):
        async with connect_async(class_of(case, 1), folder).serve():
            pass


async def require_past(case, source, notes):
    """Of a custom machine, version 1 opens the first position, and version 2 the later ones."""
    for number, note in enumerate(notes):
        if "strict" in case:
            async with connect_async(Library, source, readonly=True, at=note["at"]) as past:
                seen = await answer_of(case, past)
        else:
            folder = Path(tempfile.mkdtemp(dir="."), "data").resolve()
            await cli("restore", source, "--until", note["at"], "--target", folder)
            if number:
                await leave_old_snapshot(case, folder)
            async with connect_async(class_of(case, 2 if number else 1), folder).serve() as past:
                seen = json.loads(await past.query(b"*"))
        assert seen == note["answer"], f"another state at position {note['at']} of {source}"


@contextlib.asynccontextmanager
async def reopened(case, goes_on):
    notes = json.loads(NOTES.read_text())
    source = "./backup" if "backup" in case else HERE["where"]
    if "archive" in case:
        await cli("verify", "--target", "archive.tar", "--machine", "words:Words2")
        await cli("restore", "archive.tar", "--target", "./data")
    elif "stopped" in case or "backup" in case:
        await cli("verify", "--target", source)
    if goes_on and "archive" not in case:
        await require_past(case, source, notes["parts"])
    if "strict" in case:
        assert await jobs_in(source) == notes["jobs"], "other jobs, while no node runs"
    if is_url():
        await require_header(case)
    if case in ("simple-stopped", "simple-killed", "disk-stopped"):
        await require_refused(UpgradeRequiredError, node_of(case, 1), "version 1 starts")
    if case in NOT_UPGRADED:
        async with node_of(case, 1):
            pass
    async with node_of(case) as node:
        yield node
        last = await note_of(case, node)
    if goes_on and "backup" in case:  # the new branch continues the stored ones
        await cli("verify", "--target", source)
        await require_past(case, source, [notes["parts"][0], last])


async def read(case, node, goes_on=True):
    notes = json.loads(NOTES.read_text())
    if "strict" in case:
        seen = await answer_of(case, node) | {"jobs": await jobs_in(HERE["where"])}
        if goes_on:
            seen |= await read_jobs(case, node)
    else:
        seen = await tally.read(node, notes["sessions"])
    if goes_on and "archive" not in case:  # it has no history
        seen["calls"] = await read_calls(case, node, notes["parts"][-1]["at"])
    return seen


async def read_jobs(case, node):
    failed = [one for one in await operate(case, node, "timers", "list") if one.get("failures")]
    seen = {
        "crashed": [facts_of(one, "arguments", "failures") for one in failed],
        "errors": ["KeyError" in one["error"] for one in failed],
        "idempotency keys": [
            await node.once(f"lend {part}").execute(Library.lend, part) for part in range(3)
        ],
        "cancelled": await node.execute(Library.forget, 119),
    }
    library.MENDED.set()
    for kind in ("timers", "tasks"):
        await operate(case, node, kind, "retry", "--failed")
    await library.until(node, [])
    seen["generated key"] = await node.execute(Library.lend, 5)
    await library.until(node, [])
    await node.execute(Library.scan, 98)  # waits for the due timers
    seen["mended"] = [*sorted({*library.SENT}), *(await answer_of(case, node)).values()]
    return seen | {"jobs left": await jobs_in(HERE["where"])}


def counted(texts):
    return [f"{len([*equal])} x {text}" for text, equal in itertools.groupby(texts)]


async def read_calls(case, node, last):
    history = "history", "--until", last, "--limit", 0
    if "backup" in case:  # `auto_restore` leaves the history there
        while (await operate(case, node, "status"))[0]["backup"]["shipped_index"] < last:
            await asyncio.sleep(0.1)
        commits = await lines("./backup", *history)
    else:
        commits = await operate(case, node, *history)
    if "strict" not in case:
        commands = [one | (one.get("session") or {}) for one in commits if one.get("command")]
        return counted(facts_of(one, "command", "sequence", "entry") for one in commands)
    calls = [call for one in commits for call in one["calls"] if call["kind"] in ("call", "timer")]
    return counted(facts_of(one, "kind", "name", "outcome") for one in calls)


async def show(case, extent, url=None):
    with set_up(case, url):
        async with reopened(case, extent == "all") as node:
            print(json.dumps(await read(case, node, extent == "all")))


if __name__ == "__main__":
    asyncio.run(show(*sys.argv[1:]))

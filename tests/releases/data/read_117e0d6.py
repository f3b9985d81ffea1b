"""Prints what a case of release 0.4.0 in the working directory holds.

    python read_117e0d6.py CASE all|contents [URL OF THE LOG]

`notes.json` has the ids and positions that the writer got, and what it answered at each. What a
twin cannot show, such as an abandoned branch or a closed place, is compared with these notes.
"""

import asyncio
import contextlib
import json
import os
import shutil
import sys
import tempfile
from pathlib import Path

import club
import tally
from click.testing import CliRunner
from club import HUSH, ClockedClub, Club, Members

from dengine_sm import DEngineError, ManualClock, NodeBuilder, NodeConfig, connect_async
from dengine_sm.cli import main
from dengine_sm.config import (
    BackupSection,
    HistorySection,
    LogSection,
    NodeSection,
    StateMachineSection,
)
from dengine_sm.server import NodeServer

HISTORY = HistorySection(max_bytes=1 << 30)
NOTES = Path("notes.json")
HERE = {}
"""For this process's case: `url`, the log's; `where`, the URL or directory that has the data."""


@contextlib.contextmanager
def set_up(case, url, is_written=False):
    """Note where the data is. The caches of a URL are not kept."""
    is_directory = not url or ("movedin" if is_written else "movedout") in case
    HERE.update(url=url, where="./data" if is_directory else url)
    with tempfile.TemporaryDirectory() as caches:
        os.environ["DENGINE_SM_CACHE_DIR"] = caches
        yield


def class_of(case):
    if "sessions" in case:
        return tally.DiskTally if "disk" in case else tally.Tally
    return Club if "connect" in case else ClockedClub


def node_of(case, clock, is_written=False):
    if "connect" in case:  # a log has to remember its retention; a move does not take it along
        history = HISTORY if is_written or "moved" in case else None
        return connect_async(Club, HERE["where"], history=history, create=is_written).serve()
    sections = {"history": HISTORY}
    if HERE["url"]:
        sections["log"] = LogSection(url=HERE["url"], create=is_written)
    else:
        sections["node"] = NodeSection(data_dir=Path("data"), require_data=not is_written)
    if "machine" in case:
        sections["state_machine"] = StateMachineSection(backend=case.split("-")[1])
    if "backup" in case and (is_written or "killed" not in case):  # a copy may not ship
        sections["backup"] = BackupSection(target="./backup")
    builder = NodeBuilder(NodeConfig(**sections)).state_machine(class_of(case))
    return (builder.clock(clock) if clock else builder).build()


async def cli(*arguments):
    """Return what a command of `dengine-sm` prints; in a thread, as a process would take longer."""
    arguments = [*map(str, arguments)]
    done = await asyncio.to_thread(CliRunner().invoke, main, arguments, catch_exceptions=False)
    assert not done.exit_code, f"{arguments[0]}: {done.exit_code}, {done.output}"
    return done.stdout


async def operate(case, node, *arguments):
    """Run a command of `dengine-sm` on a node; return the lines that it prints."""
    async with contextlib.AsyncExitStack() as stack:
        if "connect" in case:
            target = HERE["where"]
        else:
            target = (await stack.enter_async_context(NodeServer(node))).address
        options = "--target", target, "--timeout", "40", "--json"
        return [*map(json.loads, (await cli(*arguments, *options)).splitlines())]


async def note_of(case, node):
    is_custom = "sessions" in case
    answer = None if is_custom else await node.query(Members.everything)
    (status,) = await operate(case, node, "status")
    return {"at": status["last_applied"]["index"], "answer": answer}


def take_over(*arguments):
    shutil.rmtree("data", ignore_errors=True)
    return cli("restore", "./backup", "--target", "data", "--take-over", *arguments)


async def answer_of(case, where, **options):
    connection = connect_async(class_of(case), where, **options)
    async with connection if options.get("readonly") else connection.serve():
        return await connection.query(Members.everything)


async def require_past(case, where, *notes):
    for note in notes:
        answer = await answer_of(case, where, readonly=True, at=note["at"])
        assert answer == note["answer"], f"another state at position {note['at']}"


async def require_closed(case, notes):
    """The place that a move has left runs no node, and still has its history."""
    left = "./data" if "movedin" in case else HERE["url"]
    with contextlib.suppress(DEngineError):
        async with connect_async(Club, left, timeout_s=15).serve() as forgotten:
            await forgotten.execute(Club.fill, 8, 4)
        raise AssertionError("the place that the data has left accepts a command")
    await require_past(case, left, *notes["parts"])
    if "movedin" in case:
        Path("data/MOVED").unlink()
        assert await answer_of(case, left) == notes["parts"][-1]["answer"], "the old copy differs"


async def require_branches(case, notes):
    await cli("verify", "--target", "./backup")
    await cli("verify", "--target", "./backup", "--branch", 1)
    if "machine" in case:  # a killed writer may not have shipped its last part
        await require_past(case, "./backup", *notes["parts"][: 2 if "killed" in case else 3])
        await cli("restore", "./backup", "--branch", 1, "--target", "abandoned")
        await require_past(case, "./abandoned", notes["abandoned"])


async def require_masked(source):
    """Without the application's code, and before any node could store the marks again."""
    await cli("export", "export.sqlite", "--target", source)
    history = "history", "--target", source, "--limit", 0, "--json"
    texts = {"dump": await cli("dump", "--target", source)}
    texts["export"] = Path("export.sqlite").read_text("latin-1")
    texts["history"] = await cli(*history) + await cli(*history, "--field", "phrases")
    for name, text in texts.items():
        assert "m2" in text and HUSH not in text, f"{name} shows a secret, or nothing"


@contextlib.asynccontextmanager
async def reopened(case, url, goes_on):
    notes = json.loads(NOTES.read_text())
    with set_up(case, url):
        if "archive" in case:
            await cli("verify", "--target", "archive.tar")
            await cli("restore", "archive.tar", "--target", "data")
        if "stopped" in case or "movedout" in case:
            await cli("verify", "--target", "data")
        if "backup" in case and (goes_on or "killed" in case):
            await require_branches(case, notes)
        if case.endswith("backup"):
            await take_over()
        if "moved" in case:
            await require_closed(case, notes)
        if goes_on and "machine" in case:
            await require_masked(HERE["where"])
        clock = notes["ms"] and ManualClock(notes["ms"])
        async with node_of(case, clock) as node:
            yield node, clock
            last = await note_of(case, node)
        if "backup" in case and "killed" not in case:  # the new branch continues the stored ones
            await cli("verify", "--target", "./backup", "--branch", 3)
            if "machine" in case:
                await require_past(case, "./backup", notes["parts"][0], last)


async def read(case, node, clock, goes_on=True):
    notes = json.loads(NOTES.read_text())
    if "sessions" in case:
        seen = await tally.read(node, notes["sessions"])
    else:
        seen = await club.read(node, notes["cursors"])
        if goes_on:
            seen |= await read_jobs(case, node, clock)
    seen["has a backup"] = bool((await operate(case, node, "status"))[0].get("backup"))
    has_history = not any(one in case for one in ("archive", "movedin", "purged"))
    if goes_on and has_history:
        seen["calls"] = await read_past(case, node, notes)
    return seen


def facts_of(line, *names):
    return " | ".join(json.dumps(line.get(name), sort_keys=True).strip('"') for name in names)


async def read_jobs(case, node, clock):
    timers, tasks = [await operate(case, node, one, "list") for one in ("timers", "tasks")]
    failed = {one["name"]: one for one in timers if one["state"] == "failed"}
    seen = {
        "jobs": sorted(facts_of(one, "name", "state", "failures") for one in timers + tasks),
        "errors": ["KeyError" in one["error"] for one in failed.values()],
        "jobs show a secret": HUSH in json.dumps(timers + tasks),
    }
    club.MENDED.set()
    await operate(case, node, "timers", "cancel", failed["renew"]["id"])
    if clock:
        await operate(case, node, "timers", "retry", failed["close_day"]["id"])
        await node.tick()
    await operate(case, node, "tasks", "retry", *(one["id"] for one in tasks))
    await club.until(node, [])
    seen["mended"] = [*sorted({*club.SENT}), (await node.query(Members.everything))["runs"]]
    timers = await operate(case, node, "timers", "list")
    return seen | {"timers left": sorted(facts_of(one, "name", "state") for one in timers)}


async def read_past(case, node, notes):
    if "machine" in case:
        for part in (8, 9):  # without the retention, these would delete the history
            await node.execute(Members.fill, part, 4)
            await operate(case, node, "snapshot")
        await require_past(case, HERE["where"], *notes["parts"])
    history = "history", "--until", notes["parts"][-1]["at"], "--limit", 0
    commits = await operate(case, node, *history)
    if "sessions" in case:
        commands = [one | (one.get("session") or {}) for one in commits if one.get("command")]
        return [facts_of(one, "command", "sequence", "entry") for one in commands]
    calls = [call for one in commits for call in one["calls"] if call["kind"] in ("call", "timer")]
    return [facts_of(one, "kind", "name", "outcome") for one in calls]


async def show(case, extent, url=None):
    goes_on = extent == "all"
    async with reopened(case, url, goes_on) as (node, clock):
        print(json.dumps(await read(case, node, clock, goes_on)))


if __name__ == "__main__":
    asyncio.run(show(*sys.argv[1:]))

"""Prints as JSON what is in the data that `write_601bf51.py` stored in the working directory.

    python read_601bf51.py CASE all|contents [ENDPOINT OF ETCD]

It is a program of its own, because the data names the module `blog`, which has global state.

The output depends on no log index, task id or text of a cursor: a later release may choose others.
The past is compared with `notes.json`, which has what the node answered at the time.
"""

import asyncio
import contextlib
import json
import sys
from datetime import UTC, datetime
from pathlib import Path

import blog
from blog import EDITIONS, First, Second, Third
from click.testing import CliRunner

from dengine_sm import DEngineError, ManualClock, NodeBuilder, NodeConfig, connect_async, kv
from dengine_sm.application import SchemaError
from dengine_sm.cli import main
from dengine_sm.config import HistorySection, LogSection, NodeSection, StateMachineSection
from dengine_sm.server import NodeServer

READ_MS = 1_700_500_000_000
HISTORY = HistorySection(max_bytes=1 << 30)
NOTES = Path("notes.json")
CALL_FACTS = "kind", "name", "arguments", "outcome", "error", "rows"
SECTIONS = {}
"""The configuration of this process's case."""
parsed = datetime.fromisoformat


def set_up(case, backend, wall_ms, etcd_endpoint):
    """Configure a case; return a clock if the case takes one."""
    SECTIONS.update(node=NodeSection(data_dir=Path("data")), history=HISTORY)
    SECTIONS["state_machine"] = StateMachineSection(backend=backend)
    if "etcd" in case:
        SECTIONS["log"] = LogSection("etcd", {"endpoints": [etcd_endpoint], "prefix": "/blog/"})
        return None
    SECTIONS["log"] = LogSection(options={"segment_bytes": 4096})
    return None if "connect" in case else ManualClock(wall_ms)


def node_of(case, clock, machine=Third, history=None):
    if "connect" in case:  # the directory has to remember its retention
        return connect_async(machine, "data/", history=history).serve()
    builder = NodeBuilder(NodeConfig(**SECTIONS))
    if "machine" in case:
        builder.state_machine(machine)
    if clock:
        builder.clock(clock)
    return builder.build()


async def cli(*arguments):
    """Return what a command of `dengine-sm` prints; in a thread, as a process would take longer."""
    done = await asyncio.to_thread(CliRunner().invoke, main, arguments, catch_exceptions=False)
    assert not done.exit_code, f"{arguments[0]}: {done.exit_code}, {done.stderr}"
    return done.stdout


async def operate(case, node, *arguments):
    """Run a command of `dengine-sm` on a node; return the lines that it prints."""
    async with contextlib.AsyncExitStack() as stack:
        if "connect" in case:
            target = "./data"
        else:
            target = (await stack.enter_async_context(NodeServer(node))).address
        options = "--target", target, "--timeout", "40", "--json"
        return [*map(json.loads, (await cli(*arguments, *options)).splitlines())]


async def snapshot(case, node):
    await (operate(case, node, "snapshot") if "connect" in case else node.take_snapshot())


def key_of(n):
    return b"many/%05d" % (n * 7919 % 10007)


async def read(case, node, clock):
    notes = json.loads(NOTES.read_text())
    if clock:  # the twin catches up with the time of the later start
        clock.set_wall(READ_MS)
        await node.tick()
    else:  # positions, since a clock that is behind the writer's would refuse these times
        commits = await operate(case, node, "history", "--limit", "0")
        for note in notes:
            earlier = [one for one in commits if parsed(one["time"]) <= parsed(note["at"])]
            note["at"] = str(earlier[-1]["position"]) if earlier else note["at"]
    if "machine" not in case:
        return await read_keys(case, node, notes)
    seen = await blog.read(node, [one["cursors"] for one in notes])
    seen |= await read_jobs(case, node, clock)
    if "backup" in case:
        async with connect_async(Third, "backup.tar", readonly=True) as copy:
            seen["read only"] = await copy.query(Third.everything) == notes[-1]["answer"]
    elif "rewound" not in case:
        for _ in range(2):  # without the retention, these would delete the history
            await node.execute(Third.extra, 5)
            await snapshot(case, node)
        seen |= await read_past(case, node, clock, notes)
    return seen | await roll_back(case, node, clock)


async def read_jobs(case, node, clock):
    ids, errors = await node.query(Third.task_facts)
    seen = {"tasks": await node.query(Third.tasks)}
    seen["errors"] = [sum(text in one for one in errors) for text in ("is down", "no such address")]
    timers = await operate(case, node, "timers", "list")
    facts = ("name", "state", "schedule", "due") if clock else ("name", "state", "schedule")
    periodic = [one for one in timers if one["name"] != "explode"]
    seen["timers"] = sorted(" | ".join(text_of(one, fact) for fact in facts) for one in periodic)
    (parked,) = (one for one in timers if one not in periodic)
    seen["parked timer"] = parked["state"]
    blog.MENDED.set()
    await operate(case, node, "timers", "retry", str(parked["id"]))
    await operate(case, node, "tasks", "retry", ids["deadly"], ids["down"])
    await blog.advance(node, clock, 10)
    await blog.until(node, ["refused failed 1", *["hopeless failed 2"] * bool(clock)])
    seen["tasks that ran"] = [blog.DONE.get(ids[to]) for to in ("deadly", "down", "slow")]
    if clock:
        for seconds in (21_200, 86_400, 3 * 86_400):  # only the first is in time for `punctual`
            await blog.advance(node, clock, seconds)
        seen["periodic runs"] = await node.query(Third.chores)
    else:
        seen["explosions"] = sum("explode" in one for one in await node.query(Third.chores))
    return seen


def text_of(facts, name):
    """Return a fact; a time in UTC, whatever the local zone is."""
    if name in ("due", "time"):
        return parsed(facts[name]).astimezone(UTC).isoformat()
    return json.dumps(facts.get(name), sort_keys=True).strip('"')


async def read_past(case, node, clock, notes):
    seen = {"past": []}
    where = NodeConfig(**SECTIONS) if "etcd" in case else "data/"
    for machine, note in zip(EDITIONS, notes, strict=True):
        try:
            async with connect_async(machine, where, readonly=True, at=note["at"]) as past:
                is_same = await past.query(machine.everything) == note["answer"]
            seen["past"].append("as it was" if is_same else "differs")
        except DEngineError:
            seen["past"].append("refused")
    history = "history", "--until", notes[-1]["at"], "--limit", "0"
    seen["calls"] = [
        " ".join(
            [text_of(commit, "time")] * bool(clock) + [text_of(call, one) for one in CALL_FACTS]
        )
        for commit in await operate(case, node, *history)
        for call in commit["calls"]
        if call["kind"] == "call" or (clock and call["kind"] == "timer")
        if call["outcome"] != "repeated"  # how often depends on when each process has died
    ]
    seen["changes"] = [
        " ".join(text_of(change, one) for one in ("field", "key", "before", "after"))
        for commit in await operate(case, node, *history, "--field", "authors")
        for change in commit["changes"]
    ]
    return seen


async def roll_back(case, node, clock):
    """The data remembers which earlier classes may run on it."""
    await (node.close() if "connect" in case else node.stop())
    seen = {}
    for name, machine in (("before the drop", First), ("rolled back", Second), ("forward", Third)):
        try:
            async with node_of(case, clock, machine) as again:
                if machine is not Third:
                    for change in machine.rewrite, machine.overwrite, machine.make_urgent:
                        await again.execute(change)
                found = await again.query(machine.everything)
            seen[name] = [*found["posts"][:6], found["authors"][0], *found.get("additions", ())]
        except SchemaError:
            seen[name] = "refused"
    return seen


async def keys(node):
    entries = (await node.range(kv.Range(b"", b"\0"))).entries
    return [len(entries), blog.digest((one.key.decode(), one.value.decode()) for one in entries)]


async def read_keys(case, node, notes):
    seen = {"keys": await keys(node), "revisions": [*await node.revisions()]}
    present = [await node.read(key_of(n)) is not None for n in range(4100)]
    seen["present and absent"] = [sum(present), blog.digest(present)]
    await node.propose_many([kv.encode_command(kv.Put(key_of(n), b"")) for n in range(5000, 5600)])
    seen["after inserts"] = await keys(node)
    history = "history", "--until", notes[-1]["at"], "--key", "stock"
    seen["calls"] = [
        " ".join([text_of(commit, "time"), text_of(call, "name"), text_of(call, "arguments")])
        for commit in await operate(case, node, *history)
        for call in commit["calls"]
    ]
    note = notes[3 if "purged" in case else 0]
    lines = await cli("dump", "--target", "data", "--at", note["at"])
    pairs = [(one["key"], one["value"]) for one in map(json.loads, lines.splitlines())]
    seen["past"] = "as it was" if [len(pairs), blog.digest(pairs)] == note["answer"] else "differs"
    return seen


async def contents(case, node):
    """Read only the rows, which is the part that depends on the backend."""
    return await node.query(Third.everything) if "machine" in case else {"keys": await keys(node)}


async def report(case, extent, etcd_endpoint=None):
    backend = case.split("-")[1]
    if "backup" in case:
        backend = "lmdb"  # a backup is compatible with every backend
        await cli("verify", "--target", "backup.tar")
        await cli("restore", "backup.tar", "--target", "data", "--bump-revision", "0")
    elif "stopped" in case and "etcd" not in case:
        await cli("verify", "--target", "data")
    clock = set_up(case, backend, READ_MS, etcd_endpoint)
    async with node_of(case, clock) as node:
        try:
            seen = await (read(case, node, clock) if extent == "all" else contents(case, node))
        finally:
            blog.MENDED.set()  # a node that stops waits for its tasks
    print(json.dumps(seen))


if __name__ == "__main__":
    asyncio.run(report(*sys.argv[1:]))

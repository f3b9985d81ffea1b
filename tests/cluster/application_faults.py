"""Breaks the nodes of an application while clients write at all of them, and checks the answers.

    python plugins/dengine-sm-nats/tests/application_faults.py --seconds 600

The three nodes have different backends and different code for the same commands. They are killed,
also in their turn, frozen and wiped. At the end: what clients saw is linearizable, every
acknowledged write is there, each timer has committed once, the snapshots are equal, no node has
starved or ended by itself, and a node that died in its turn has paused the others only briefly.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from contextlib import AsyncExitStack, suppress
from itertools import count
from pathlib import Path
from typing import Any

import attrs
from cluster_faults import Nodes
from linearizability import Operation, first_contradiction
from nats_machinery import Servers
from registers import Plain as Registers

from dengine_sm.client import Client
from dengine_sm.errors import ClientError

KEYS = [f"r/{number}" for number in range(6)]
_CLASSES = "Plain", "Unique", "Local"
_PATIENCE_S = 120
_CALM_WRITES = 60


class ApplicationNodes(Nodes):
    def command(self, number: int) -> list[str | Path]:
        path = os.pathsep.join([str(Path(__file__).parent), *sys.path])
        run = [*super().command(number), "--machine", f"registers:{_CLASSES[number]}"]
        return ["env", f"PYTHONPATH={path}", f"NODE_NUMBER={number}", *run]


@attrs.define
class Seen:
    """What clients were told."""

    history: list[Operation] = attrs.field(factory=list)
    armed: set[str] = attrs.field(factory=set)
    writes: Counter[int] = attrs.field(factory=Counter)
    """How many were acknowledged, by node."""
    pauses_s: list[float] = attrs.field(factory=list)

    async def until_written(self, nodes: set[int], writes: int = 1) -> None:
        """Wait until each of some nodes has acknowledged more writes."""
        before = self.writes.copy()
        async with asyncio.timeout(_PATIENCE_S):
            while any(self.writes[node] < before[node] + writes for node in nodes):
                await asyncio.sleep(0.01)


async def use_registers(node: int, target: str, seen: Seen, rng: random.Random) -> None:
    """Read, write, and compare and swap a few keys that others use, too; and set alarms."""
    known: dict[str, str | None] = {}
    name = f"{rng.getrandbits(32):x}"
    async with Client(target, timeout_s=20) as client:
        for number in count():
            key, kind = rng.choice(KEYS), rng.choice(["read", "write", "cas"] * 3 + ["arm"])
            new, expected, matched = f"{name}-{number}", known.get(key), True
            operation = Operation(kind, key.encode(), time.monotonic(), expected=expected)
            may_have_happened = kind in ("write", "cas")
            try:
                if kind == "read":
                    new = known[key] = await client.query(Registers.value, key)
                elif kind == "write":
                    await client.execute(Registers.write, key, new)
                elif kind == "cas":
                    matched = await client.execute(Registers.swap, key, expected, new)
                else:
                    await client.execute(Registers.arm, new, rng.randrange(1000))
                    seen.armed.add(new)
                operation = attrs.evolve(operation, returned=time.monotonic(), matched=matched)
                seen.writes[node] += kind != "read"
                may_have_happened = kind != "arm"
            except ClientError as exc:
                may_have_happened &= not exc.outcome_known
                await asyncio.sleep(0.05)
            finally:  # also at the end: others may have read what this has written
                if may_have_happened:
                    seen.history.append(attrs.evolve(operation, value=new))


async def kill_in_its_turn(nodes: Nodes, seen: Seen) -> None:
    """Kill a node that the others wait for, and note how long they go on waiting."""
    note = nodes.directory / f"stalled-{len(seen.pauses_s)}"
    await seen.until_written({0, 1, 2})
    async with Client(*nodes.targets, timeout_s=_PATIENCE_S) as client:
        stalling = asyncio.create_task(client.execute(Registers.stall_soon, str(note)))
        async with asyncio.timeout(_PATIENCE_S):
            while not (note.exists() and note.read_text()):
                await asyncio.sleep(0.01)
        await asyncio.sleep(0.3)  # for the answers that are on their way
        nodes.kill(number := int(note.read_text()))
        killed_s = time.monotonic()
        await seen.until_written({0, 1, 2} - {number})
        seen.pauses_s.append(round(time.monotonic() - killed_s, 2))
        await stalling
    nodes.start(number)


async def break_nodes(nodes: Nodes, seen: Seen, rng: random.Random, seconds: float) -> Counter[str]:
    """Break one node after the other, and mend it."""
    counts: Counter[str] = Counter()
    until_s, kinds = time.monotonic() + seconds, ["kill in its turn", "freeze", "kill", "wipe"]
    while counts.total() < len(kinds) or time.monotonic() < until_s:
        kind = kinds[counts.total()] if counts.total() < len(kinds) else rng.choice(kinds)
        number = rng.randrange(3)
        counts[kind] += 1
        if kind == "kill in its turn":
            await kill_in_its_turn(nodes, seen)
        elif kind == "freeze":
            nodes.signal(number, signal.SIGSTOP)
            await asyncio.sleep(rng.uniform(0.5, 3))
            nodes.signal(number, signal.SIGCONT)
        elif kind == "kill":
            nodes.kill(number)
            nodes.start(number)
        else:
            nodes.wipe(number)
        await asyncio.sleep(rng.uniform(0, 2))
    return counts


async def judge(nodes: Nodes, seen: Seen) -> dict[str, Any]:
    """Compare the nodes with each other and with what clients were told."""
    async with AsyncExitStack() as stack, asyncio.timeout(_PATIENCE_S):
        clients = [
            await stack.enter_async_context(Client(one, timeout_s=60)) for one in nodes.targets
        ]
        while (alarms := await clients[0].query(Registers.alarms))[0]:
            await asyncio.sleep(0.1)
        stamped = {*await clients[1].query(Registers.stamped)}
        snapshots = [await client.take_snapshot() for client in clients]
        while len({one.last_included for one in snapshots}) > 1:  # a late entry came between
            snapshots = [await client.take_snapshot() for client in clients]
    _, armed, rung = alarms
    answered = [one for one in seen.history if one.returned < float("inf")]
    written = {one.value for one in answered if one.kind != "read" and one.matched}
    contradiction = await asyncio.to_thread(first_contradiction, seen.history)
    return {
        "lost": len(written - stamped) + len(seen.armed - {*armed}),
        "timers_not_once": sorted(rung) != sorted(armed),
        "snapshots_differ": len({one.checksum for one in snapshots}) > 1,
        "contradiction": str(contradiction) if contradiction else None,
        "nodes_ended": nodes.ended,
    }


async def run(directory: Path, seconds: float, seed: int, backends: list[str]) -> dict[str, Any]:
    """Return what was found, and how much was tried."""
    rng, seen = random.Random(seed), Seen()
    with Servers(directory / "servers") as servers:
        nodes = ApplicationNodes(directory, servers, backends)
        for number in range(3):
            nodes.start(number)
        restarting = asyncio.create_task(nodes.watch())
        tasks = [
            asyncio.create_task(use_registers(number, target, seen, random.Random(rng.random())))
            for number, target in [*enumerate(nodes.targets)] * 2
        ]
        try:
            faults = await break_nodes(nodes, seen, rng, seconds)
            await seen.until_written({0, 1, 2}, 10)
            before = seen.writes.copy()
            await seen.until_written({0, 1, 2}, _CALM_WRITES)
            calm = [seen.writes[node] - before[node] for node in range(3)]
            for task in tasks:
                assert task.cancel(), task
            await asyncio.wait(tasks)
            wrong = await judge(nodes, seen)
        finally:
            for task in (restarting, *tasks):
                task.cancel()
            for number in range(3):
                with suppress(KeyError):  # it is down
                    nodes.kill(number)
    return {
        "wrong": wrong | {"starved": max(calm) > 10 * min(calm)},
        "pauses_s": seen.pauses_s,
        "calm_writes": calm,
        "operations": len(seen.history),
        "unknown": sum(one.returned == float("inf") for one in seen.history),
        "timers": len(seen.armed),
        "faults": dict(faults),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=600)
    parser.add_argument("--seed", type=int, default=random.randrange(1000))
    parser.add_argument("--backends", nargs=3, default=["file", "sqlite", "rocksdb"])
    parser.add_argument("--longest-pause", type=float, default=2.0, help="after a kill, in seconds")
    given = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="application-faults-"))
    print(f"seed {given.seed}, in {directory}", flush=True)
    report = asyncio.run(run(directory, given.seconds, given.seed, given.backends))
    print(json.dumps(report, indent=1))
    if any(report["wrong"].values()) or max(report["pauses_s"]) > given.longest_pause:
        sys.exit(f"failed; what is left is in {directory}")
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()

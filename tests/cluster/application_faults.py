"""Breaks the cluster of an application while clients write at all nodes, and checks the answers.

    python tests/cluster/application_faults.py --log postgres --seconds 900

The nodes have different backends and different code for the same commands, and are also killed in
their turn. At the end: what clients saw is linearizable, every acknowledged write is there once,
an idempotency key has one result, no seat is sold twice, each timer has committed once, the
committed tasks have run and no others, the snapshots are equal, and no node has starved.
"""

from __future__ import annotations

import asyncio
import math
import os
import sys
import time
from contextlib import AsyncExitStack, suppress
from functools import partial
from importlib.util import find_spec
from itertools import count

import attrs
from faults import NODES, PATIENCE_S, main, until_answered
from linearizability import Operation
from registers import Plain as Registers
from support.polling import until_async, until_result

from dengine_sm import UniqueViolation
from dengine_sm.client import Client
from dengine_sm.errors import ClientError, ProposalOutcomeUnknown

KEYS = [f"r/{number}" for number in range(6)]
_CLASSES = "Plain", "Unique", "Local"
_CALM_WRITES = 60


@attrs.define
class Told:
    """What clients were told, apart from the registers."""

    armed: set = attrs.field(factory=set)
    sold: dict = attrs.field(factory=dict)
    """Number and stamp of the ticket, by buyer."""
    refused: dict = attrs.field(factory=dict)
    """The seat that was taken, by buyer."""
    changed: list = attrs.field(factory=list)
    """Idempotency keys whose repetition had another result."""
    pauses_s: list = attrs.field(factory=list)
    """Of the others, after a node died in its turn."""


async def use_registers(node, target, seen, rng, told, kinds):
    """Read, write, and compare and swap a few keys that others use, too; and set alarms."""
    known, name = {}, f"{rng.getrandbits(32):x}"
    async with Client(target, timeout_s=20) as client:
        for number in count():
            key, kind = rng.choice(KEYS), rng.choice(kinds)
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
                    told.armed.add(new)
                returned = seen.acknowledged(node, is_write=kind != "read")
                operation = attrs.evolve(operation, returned=returned, matched=matched)
                may_have_happened = kind != "arm"
            except ClientError as exc:
                may_have_happened &= not exc.outcome_known
                seen.unknown += kind != "read" and not exc.outcome_known
            except ProposalOutcomeUnknown:  # no session was opened, so the command was not sent
                may_have_happened = False
            finally:  # also at the end: others may have read what this has written
                if may_have_happened:
                    seen.history.append(attrs.evolve(operation, value=new))
            await seen.pace(rng)


async def book_seats(targets, seen, rng, told):
    """Compete for seats; repeat each call under its key, at any node, until it has two answers."""
    name = f"{rng.getrandbits(32):x}"

    async def book(buyer, seat):
        while True:
            node, ticket = rng.choice(NODES), None
            try:
                with suppress(UniqueViolation):
                    ticket = await clients[node].once(buyer).execute(Registers.book, buyer, seat)
            except (ClientError, ProposalOutcomeUnknown) as exc:
                seen.unknown += not getattr(exc, "outcome_known", False)
                await asyncio.sleep(0.1)
            else:
                seen.acknowledged(node)
                return ticket

    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(Client(one, timeout_s=3)) for one in targets]
        for number in count():
            buyer, seat = f"{name}-{number}", len(told.sold) + rng.randrange(3)
            if ticket := await book(buyer, seat):
                told.sold[buyer] = ticket
            else:
                told.refused[buyer] = seat
            await seen.pace(rng, 2)
            if await book(buyer, seat) != ticket:
                told.changed.append(buyer)
            await seen.pace(rng, 2)


async def kill_in_its_turn(cluster, told, _hold):
    """Kill a node that the others wait for, and note how long they go on waiting."""
    nodes, seen = cluster.nodes, cluster.seen
    note = cluster.directory / f"stalled-{len(told.pauses_s)}"
    async with cluster.server_fault, Client(*nodes.targets, timeout_s=20) as client:
        await seen.until_written()
        stall = partial(client.once(note.name).execute, Registers.stall_soon, str(note))
        stalling = asyncio.create_task(until_answered(stall))
        await until_async(lambda: note.exists() and note.read_text(), "the timer that stalls")
        await asyncio.sleep(0.3)  # for the answers that are on their way
        nodes.kill(number := int(note.read_text()))
        killed_s = time.monotonic()
        await seen.until_written({*NODES} - {number})
        told.pauses_s.append(time.monotonic() - killed_s)
        nodes.start(number)
        await stalling


async def is_any_starved(seen):
    """Let the clients write as fast as they can, and compare the nodes' shares."""
    seen.pause_s, before = 0, seen.writes.copy()
    await seen.until_written(writes=_CALM_WRITES)
    shares = [seen.writes[node] - before[node] for node in NODES]
    return max(shares) > 10 * min(shares)


async def judge(cluster, client, told):
    """Compare the state with what clients were told, and with the tasks that ran."""
    summary = partial(until_answered, client.query, Registers.summary)
    end = await until_result(summary, lambda one: one.is_idle, timeout_s=PATIENCE_S, interval_s=0.2)
    answered = [one for one in cluster.seen.history if one.returned < math.inf]
    written = {one.value for one in answered if one.kind != "read" and one.matched}
    tickets = {one.buyer: (number, one.stamp) for number, one in end.tickets}
    seats = {one.seat for _, one in end.tickets}
    committed = {f"{one.buyer} {one.stamp}" for _, one in end.tickets}
    receipts = cluster.directory / "receipts"
    ran = {*receipts.read_text().splitlines()} if receipts.exists() else set()
    return {
        "lost": len(written - {*end.stamped}) + len(told.armed - {*end.armed}),
        "doubled": [*end.doubled],
        "timers_not_once": sorted(end.rung) != sorted(end.armed),
        "tickets_lost": [one for one, ticket in told.sold.items() if tickets.get(one) != ticket],
        "sold_twice": len(end.tickets) - min(len(tickets), len(seats)),
        "wrongly_refused": [
            buyer for buyer, seat in told.refused.items() if buyer in tickets or seat not in seats
        ],
        "index_differs": [*end.indexed_seats] != sorted(seats),
        "results_changed": told.changed,
        "tasks_not_run": sorted(committed - ran),
        "tasks_not_committed": sorted(ran - committed),
    }


async def run(cluster, wrong, figures):
    seen, nodes, told = cluster.seen, cluster.nodes, Told()
    cluster.node_faults["kill-node-in-turn"] = partial(kill_in_its_turn, cluster, told)
    for node in NODES:
        nodes.arguments[node] = ["--machine", f"registers:{_CLASSES[node]}"]
        nodes.environments[node] = os.environ | {
            "PYTHONPATH": os.pathsep.join(sys.path),
            "NODE_NUMBER": str(node),
            "RECEIPTS": str(cluster.directory / "receipts"),
        }
    async with cluster.running():
        for node, target in enumerate(nodes.targets):
            # A client that only reads is never stuck in a write, so it would see a stale state.
            for kinds in (["read"], ["read", "write", "cas"] * 3 + ["arm"]):
                rng = cluster.new_rng()
                cluster.add_client(use_registers(node, target, seen, rng, told, kinds))
            cluster.add_client(book_seats(nodes.targets, seen, cluster.new_rng(), told))
        await cluster.break_things()
        wrong["starved"] = await is_any_starved(seen)
        async with cluster.at_rest() as clients:
            await cluster.compare(clients)  # commands that were under way have arrived after this
            wrong |= await judge(cluster, clients[0], told)
            wrong |= await cluster.compare(clients)
    figures |= {
        "timers": len(told.armed),
        "tickets_and_tasks": len(told.sold),
        "unique_violations": len(told.refused),
        "longest_pause_after_kill_in_turn_s": round(max(told.pauses_s, default=0), 1),
    }


if __name__ == "__main__":
    backends = ["file", "sqlite", "rocksdb" if find_spec("dengine_sm_rocksdb") else "file"]
    main(__doc__, run, backends, keepers="nodes")

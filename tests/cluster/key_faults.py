"""Breaks a cluster while clients use its keys, and checks that nothing they were told is wrong.

    python tests/cluster/key_faults.py --log postgres --seconds 900

At the end: every acknowledged write is there, nothing is in the log twice, the snapshots are equal,
what clients saw is linearizable, transactions and leases included, and a watch at each node had
every change once, in order.
"""

from __future__ import annotations

import asyncio
import time
from itertools import count

import attrs
from faults import main, until_answered
from linearizability import Operation
from revisions import Record, end_watches, first_mismatch, use_transactions, watch_node

from dengine_sm.client import Client
from dengine_sm.contract import ReadConsistency
from dengine_sm.errors import ClientError
from dengine_sm.kv import Put, encode_command

KEYS = [b"r/%d" % number for number in range(6)]


async def use_registers(node, target, seen, rng, kinds):
    """Read, write, and compare and swap a few keys that others use, too."""
    known, name = {}, f"{rng.getrandbits(32):x}"
    async with Client(target, timeout_s=20) as client:
        for number in count():
            key, kind = rng.choice(KEYS), rng.choice(kinds)
            new, expected, matched = f"{name}-{number}".encode(), known.get(key), True
            operation = Operation(kind, key, time.monotonic(), expected=expected)
            may_have_happened = kind != "read"
            try:
                if kind == "read":
                    new = known[key] = await client.get(key)
                elif kind == "write":
                    await client.put(key, new)
                else:
                    matched = await client.compare_and_swap(key, expected, new)
                returned = seen.acknowledged(node, is_write=kind != "read")
                operation = attrs.evolve(operation, returned=returned, matched=matched)
                may_have_happened = True
            except ClientError as exc:
                may_have_happened &= not exc.outcome_known
                seen.unknown += may_have_happened
            finally:  # also at the end: others may have read what this has written
                if may_have_happened:
                    seen.history.append(attrs.evolve(operation, value=new))
            await seen.pace(rng)


async def write_keys(node, target, seen, rng, written):
    """Write keys that nobody else writes, five at a time."""
    async with Client(target, timeout_s=20) as client:
        for number in count():
            keys = [f"w/{node}/{number}/{part}".encode() for part in range(5)]
            try:
                await client.apply([encode_command(Put(key, key)) for key in keys])
                written.update(keys)
                seen.acknowledged(node)
            except ClientError as exc:
                seen.unknown += not exc.outcome_known
            await seen.pace(rng, 2)


async def read_all(client):
    """Return the state of a node."""
    await client.get(b"")  # linearizable: everything is applied here then
    state = {}
    async for page in client.scan_pages(consistency=ReadConsistency.EVENTUAL):
        state.update(page.entries)
    return state


async def run(cluster, wrong, figures):
    seen, targets, record, written = cluster.seen, cluster.nodes.targets, Record(), set()
    async with cluster.running():
        watches = []
        for node, target in enumerate(targets):
            watches.append(cluster.add_helper(watch_node(node, target, record)))
            # A client that only reads is never stuck in a write, so it would see a stale state.
            for kinds in (["read"], ["read", "write", "cas"]):
                cluster.add_client(use_registers(node, target, seen, cluster.new_rng(), kinds))
            cluster.add_client(use_transactions(node, target, seen, cluster.new_rng(), record))
            cluster.add_client(write_keys(node, target, seen, cluster.new_rng(), written))
        await cluster.break_things()
        async with cluster.at_rest() as clients:
            await end_watches(clients[0], watches)
            wrong |= await cluster.compare(clients)
            states = await asyncio.gather(*(until_answered(read_all, one) for one in clients))
    wrong["lost"] = sum(any(state.get(key) != key for state in states) for key in written)
    wrong["transactions_or_watches"] = first_mismatch(record)
    figures |= {"leases": len(record.leases), "changes_watched": len(record.watched[0])}


if __name__ == "__main__":
    main(__doc__, run, ["file"] * 3, keepers="member")

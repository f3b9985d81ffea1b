"""Reads a case of 6286cdb.tar.xz, as that release did for its `expected.json`."""

import contextlib
import hashlib
from pathlib import Path

from releases.data.raffle import NewRaffle

from dengine_sm import ClientError, Session, kv
from dengine_sm.client import Client
from dengine_sm.config import ServerSection
from dengine_sm.server import Access, NodeServer

SWAP = kv.CompareAndSwap(b"stock", b"7", b"6")
TOKEN, PASSWORD = "a-token-for-this-fixture-only", "a-password-for-this-fixture-only"


def short(data):
    return repr(data) if len(data) < 30 else f"{len(data)}:{hashlib.sha256(data).hexdigest()[:16]}"


def row(entry):
    if entry is None:
        return "none"
    numbers = entry.create_revision, entry.mod_revision, entry.version, max(entry.lease, -1)
    return f"{short(entry.key)} = {short(entry.value)} {numbers}"


async def rows(node, key=b"", end=b"\0", revision=0):
    return [*map(row, (await node.range(kv.Range(key, end, revision=revision))).entries)]


async def logins(node, allowed, forbidden):
    seen = []
    access = Access(ServerSection(root_token="another-" + TOKEN), node)
    async with NodeServer(node, access=access) as server:
        for login in ({"token": TOKEN}, {"user": ("shop", PASSWORD)}, {"token": "wrong"}):
            async with Client(server.address, timeout_s=30, **login) as client:
                for call in (allowed, forbidden):
                    try:
                        await call(client)
                        seen.append("allowed")
                    except ClientError as error:
                        seen.append(str(error.code))
    return seen


async def read(case, node, clock):
    # These begin at sequence 1 again, and so get the results that the state remembers.
    sessions = [Session(int(Path(f"session-{n}").read_text()), node.propose) for n in range(3)]
    if "machine" in case:
        return await read_machine(node, clock, sessions)
    latest, oldest = await node.revisions()
    seen = {"keys": await rows(node), "revisions": [latest, oldest], "events": []}
    seen["earlier keys"] = await rows(node, revision=oldest + 10)
    async with contextlib.aclosing(node.events(oldest + 1)) as changes:
        async for revision, events in changes:
            seen["events"] += [f"{e.revision}: {row(e.previous)} > {row(e.entry)}" for e in events]
            if revision >= latest:
                break
    leases = [await node.lease(one) for one in sorted(await node.leases()) if one > 0]
    seen["leases"] = [f"{one.lease} {one.ttl_ms} {[*one.keys]}" for one in leases]
    again = [await session.propose(SWAP) for session in sessions]
    seen["sessions"] = [f"{one.succeeded} {kv.revision_of(one.value)}" for one in again]
    puts = [await node.propose(kv.encode_command(kv.Put(b"k" * n, b""))) for n in (490, 491)]
    seen["limits"] = [one.succeeded for one in puts]
    seen["users"] = await logins(node, lambda c: c.get(b"key/1/01"), lambda c: c.get(b"stock"))
    # After a write: until its first entry, a restarted node of 6286cdb reports too little.
    seen["time left"] = [(await node.lease(one.lease)).remaining_ms for one in leases]
    for seconds in (585, 590, 100):
        clock.advance(seconds)
        await node.tick()
        seen[f"after {seconds} s more"] = await rows(node, b"ttl/", b"ttl0")
    return seen


async def read_machine(node, clock, sessions):
    seen = {"state": await node.query(NewRaffle.everything)}
    seen["sessions"] = [await session.execute(NewRaffle.rotate) for session in sessions]
    seen["users"] = await logins(
        node, lambda c: c.query(NewRaffle.everything), lambda c: c.execute(NewRaffle.drop)
    )
    await node.execute(NewRaffle.forget, "a8")
    await node.execute(NewRaffle.join, "last", 1000)
    await node.execute(NewRaffle.rotate)
    clock.advance(1175)
    await node.tick()
    seen["after commands and timers"] = await node.query(NewRaffle.everything)
    return seen

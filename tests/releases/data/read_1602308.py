"""Opens and reads what `write_1602308.py` stored. A case is named KIND-BACKEND-...-END.

`read` depends on no log index, task id or text of a cursor: a later release may choose others.
"""

import contextlib
import hashlib
import json
import tarfile
from pathlib import Path

from releases.data import theatre
from releases.data.theatre import NewTheatre

from dengine_sm import ClientError, NodeBuilder, NodeConfig, Session, connect_async, kv
from dengine_sm.client import Client
from dengine_sm.config import LogSection, NodeSection, ServerSection, StateMachineSection
from dengine_sm.server import Access, NodeServer

CASES = [
    *(
        f"{kind}-{backend}-{end}"
        for kind in ("kv", "machine")
        for backend in ("file", "sqlite", "lmdb", "rocksdb")
        for end in ("stopped", "killed")
    ),
    *("kv-sqlite-backup", "machine-sqlite-backup", "machine-file-nosnapshot-killed"),
    *("machine-connect-stopped", "machine-connect-killed"),
]
SHARED_CASES = ["kv-file-stopped", "machine-sqlite-stopped"]
"""On each shared log."""
SMALL_SEGMENTS = LogSection(options={"segment_bytes": 4096})
"""So that the log is purged, and the snapshots are needed."""
SWAP = kv.CompareAndSwap(b"stock", b"7", b"6")
TOKEN, PASSWORD = "a-token-for-this-fixture-only", "a-password-for-this-fixture-only"


def unpack(archive, case):
    """Put the files of a case into the working directory."""
    with tarfile.open(archive) as tar:
        for member in tar:
            folder, _, name = member.name.partition("/")
            if folder == case and name:
                tar.extract(member.replace(name=name, deep=False), filter="data")


def node_of(case, log, clock, machine=NewTheatre, **options):
    kind, backend = case.split("-")[:2]
    if backend == "connect":
        return connect_async(machine, "data/").serve()
    section = StateMachineSection(backend=backend, options=options)
    config = NodeConfig(node=NodeSection(data_dir=Path("data")), state_machine=section, log=log)
    builder = NodeBuilder(config)
    if kind == "machine":
        builder.state_machine(machine)
    if clock:
        builder.clock(clock)
    return builder.build()


async def assert_whole(case, log, clock=None, *, goes_on):
    """Open the case in the working directory, and compare it with what the release read.

    With `goes_on`, also use its sessions, logins, cursors, idempotency keys, tasks and timers. That
    takes three times as long, and does not depend on the backend.
    """
    expected = json.loads(Path("expected.json").read_text())
    async with contextlib.AsyncExitStack() as stack:
        with theatre.held_back():  # ends first, since a node that stops waits for its tasks
            theatre.READING.set()
            node = await stack.enter_async_context(node_of(case, log, clock))
            observed = await (read(case, node, clock) if goes_on else contents(case, node))
    for part, seen in json.loads(json.dumps(observed)).items():
        assert expected[part] == seen, f"{part}: expected {expected[part]}, observed {seen}"


def short(data):
    return repr(data) if len(data) < 30 else f"{len(data)}:{hashlib.sha256(data).hexdigest()[:16]}"


def row(entry):
    if entry is None:
        return "none"
    numbers = entry.create_revision, entry.mod_revision, entry.version, max(entry.lease, -1)
    return f"{short(entry.key)} = {short(entry.value)} {numbers}"


def brief(lines):
    """Put a count and a digest in place of the many."""
    many = [line for line in lines if "many/" in line]
    return [line for line in lines if line not in many] + [f"{len(many)} {theatre.digest(many)}"]


async def rows(node, key=b"", end=b"\0", revision=0):
    return brief([*map(row, (await node.range(kv.Range(key, end, revision=revision))).entries)])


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


async def contents(case, node):
    if "machine" not in case:
        return await history(node)
    return await node.query(NewTheatre.everything) | {"tasks": await node.query(NewTheatre.tasks)}


async def read(case, node, clock):
    if "machine" not in case:
        return await read_keys(node, clock)
    seen = {}
    if "connect" not in case:
        # It begins at sequence 1 again, and so gets the result that the state remembers.
        session = Session(int(Path("session").read_text()), node.propose)
        again = session.execute(NewTheatre.place, "s@example.org", theatre.SHOW, 3000)
        seen["session"] = await theatre.outcome(again)
        seen["users"] = await logins(
            node, lambda c: c.query(NewTheatre.tasks), lambda c: c.execute(NewTheatre.mark)
        )
    return seen | await theatre.read(node, clock)


async def history(node):
    latest, oldest = await node.revisions()
    seen = {"keys": await rows(node), "revisions": [latest, oldest]}
    seen["earlier keys"] = await rows(node, revision=oldest + 140)
    present = [await node.read(b"many/%03d" % n) is not None for n in range(370)]
    seen["present and absent"] = "".join("-x"[one] for one in present)
    lines = []
    async with contextlib.aclosing(node.events(oldest + 1)) as changes:
        async for revision, events in changes:
            lines += [f"{e.revision}: {row(e.previous)} > {row(e.entry)}" for e in events]
            if revision >= latest:
                break
    return seen | {"events": brief(lines)}


async def read_keys(node, clock):
    seen = await history(node)
    leases = [await node.lease(one) for one in sorted(await node.leases()) if one > 0]
    seen["leases"] = [f"{one.lease} {one.ttl_ms} {[*one.keys]}" for one in leases]
    sessions = [Session(int(Path(f"session-{n}").read_text()), node.propose) for n in range(3)]
    again = [await session.propose(SWAP) for session in sessions]
    seen["sessions"] = [f"{one.succeeded} {kv.revision_of(one.value)}" for one in again]
    puts = [await node.propose(kv.encode_command(kv.Put(b"k" * n, b""))) for n in (2000, 2001)]
    seen["limits"] = [one.succeeded for one in puts]
    seen["users"] = await logins(node, lambda c: c.get(b"key/1/01"), lambda c: c.get(b"stock"))
    await node.propose_many([kv.encode_command(kv.Put(b"many/%d+" % n, b"")) for n in range(360)])
    seen["after inserts"] = await rows(node, b"many/", b"many0")
    if clock:
        seen["time left"] = [(await node.lease(one.lease)).remaining_ms for one in leases]
        for seconds in (585, 590, 100):
            clock.advance(seconds)
            await node.tick()
            seen[f"after {seconds} s more"] = await rows(node, b"ttl/", b"ttl0")
    return seen

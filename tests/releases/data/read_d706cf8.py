"""Reads a case of d706cf8.tar.xz, as that release did for its `expected.json`."""

import hashlib
import json

from dengine_sm.kv import CompareAndSwap, InSession, Put, encode_command

CENTURY_S = 100 * 365 * 86400
SWAP = CompareAndSwap(b"stock", b"7", b"6")


def short(data):
    return repr(data) if len(data) < 30 else f"{len(data)}:{hashlib.sha256(data).hexdigest()[:16]}"


async def read(case, node, clock):
    if "ledger" in case:
        audit = json.loads(await node.query_bytes(b'{"op": "audit"}'))
        return {name: [*map(str, table.items())] for name, table in audit.items()}
    entries = dict((await node.scan(b"")).entries)
    sessions = [int(entries.pop(b"session/%d" % part, b"1")) for part in range(3)]
    seen = {"keys": [f"{short(key)} = {short(value)}" for key, value in entries.items()]}
    # Executed again, the swap would not match; remembered, it has succeeded.
    again = [await node.propose(encode_command(InSession(one, 1, SWAP))) for one in sessions]
    seen["sessions"] = [result.succeeded for result in again]
    clock.advance(2 * CENTURY_S)
    await node.propose(encode_command(Put(b"ttl/none", b"x")))
    seen["after the deadlines"] = [short(key) for key, _ in (await node.scan(b"ttl/")).entries]
    return seen

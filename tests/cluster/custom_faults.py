"""Breaks the cluster of a deterministic custom state machine, which must raise no false alarm.

    python tests/cluster/custom_faults.py --log postgres --seconds 300

Each answer depends on all earlier commands, and each process words its rejections differently. At
the end: no host was refused or has stopped, none has logged that answers differ, what clients saw
is linearizable, the snapshots are equal, and every acknowledged write has run once, with the answer
that its client got.
"""

from __future__ import annotations

import json
import os
import sys
import time
import zlib
from itertools import count

import attrs
from faults import NODES, main, until_answered
from linearizability import Operation

from dengine_sm import Rejected, SimpleStateMachine
from dengine_sm.client import Client
from dengine_sm.errors import ClientError, ProposalOutcomeUnknown, ResultLostError

KEYS = [f"r/{number}" for number in range(6)]
_ALARMS = ("accept_replay_until", "another answer", "answers differ", "differently")
"""Words with which a node logs a difference of answers."""


class Registers(SimpleStateMachine):
    """Values by key; a command is the JSON of `[kind, key, expected, new]`."""

    snapshot_format = "registers/1"
    has_reproducible_snapshots = True

    def __init__(self):
        self.values = {}
        self.answers = {}
        """The answer to each run of a write, by the written value."""
        self.checksum = 0

    def apply(self, command):
        try:
            kind, key, expected, new = json.loads(command)
        except (ValueError, TypeError):
            raise Rejected("expected a write or a cas") from None

        if kind == "cas" and self.values.get(key) != expected:
            raise Rejected(f"the process {os.getpid()} has another value")

        self.values[key] = new
        self.checksum = zlib.crc32(command, self.checksum)
        self.answers.setdefault(new, []).append(self.checksum)
        return b"%d" % self.checksum

    def query(self, query):
        """Return the value of a key, or all answers for an empty query."""
        return json.dumps(self.values.get(query.decode()) if query else self.answers).encode()

    def save(self, path):
        path.write_text(json.dumps([self.values, self.answers, self.checksum], sort_keys=True))

    def load(self, path):
        self.values, self.answers, self.checksum = json.loads(path.read_text())


class UncomparedRegisters(Registers):
    """Its hosts take turns to save, and download each other's snapshots."""

    has_reproducible_snapshots = False


async def use_registers(node, target, seen, rng, answers, kinds):
    """Read, write, and compare and swap a few keys, in a session that retries, or without one."""
    known = {}
    name = f"{rng.getrandbits(32):x}"
    session = None

    async def send(command):
        nonlocal session
        if rng.random() < 0.5:
            return (await client.apply([command]))[0]
        if session is None or not session.is_settled:
            session = await client.open_session()
        return await session.propose(command)

    async with Client(target, timeout_s=20) as client:
        for number in count():
            key = rng.choice(KEYS)
            kind = rng.choice(kinds)
            new = f"{name}-{number}"
            operation = Operation(kind, key.encode(), time.monotonic(), expected=known.get(key))
            may_have_happened = kind != "read"
            try:
                if kind == "read":
                    new = known[key] = json.loads(await client.query_bytes(key.encode()))
                else:
                    result = await send(json.dumps([kind, key, known.get(key), new]).encode())
                    operation = attrs.evolve(operation, matched=result.succeeded)
                    answers[new] = [int(result.value)] if result.succeeded else []
                returned = seen.acknowledged(node, is_write=kind != "read")
                operation = attrs.evolve(operation, returned=returned)
                may_have_happened = True
            except ClientError as exc:
                may_have_happened &= not exc.outcome_known
                seen.unknown += may_have_happened
            except (ProposalOutcomeUnknown, ResultLostError):
                seen.unknown += 1
            finally:  # also at the end: others may have read what this has written
                if may_have_happened:
                    seen.history.append(attrs.evolve(operation, value=new))
            await seen.pace(rng)


async def judge(client, answers):
    """Compare the answers in a node's state with those that clients got."""
    stored = json.loads(await until_answered(client.query_bytes, b""))
    return {
        "lost_or_changed": [new for new, told in answers.items() if stored.get(new, []) != told],
        "doubled": [new for new, runs in stored.items() if len(runs) > 1],
    }


def alarms_in(directory):
    """Return the first few lines in which a node has logged a difference of answers."""
    logs = [path.read_text(errors="replace") for path in sorted(directory.glob("node-*.log"))]
    lines = [line for log in logs for line in log.splitlines()]
    return [line[:400] for line in lines if any(words in line for words in _ALARMS)][:5]


async def run(cluster, wrong, figures):
    seen = cluster.seen
    nodes = cluster.nodes
    answers = {}
    machine = UncomparedRegisters if cluster.given.uncompared else Registers
    for node in NODES:
        nodes.arguments[node] = ["--machine", f"custom_faults:{machine.__name__}"]
        nodes.environments[node] = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}

    if cluster.given.old_python:
        nodes.pythons[-1] = cluster.given.old_python
        nodes.environments[-1]["PYTHONPATH"] = os.path.dirname(os.path.abspath(__file__))

    try:
        async with cluster.running():
            for node, target in enumerate(nodes.targets):
                # A client that only reads is never stuck in a write, so it would see a stale state.
                for kinds in ["read"], ["write"], ["read", "write", "cas"]:
                    rng = cluster.new_rng()
                    cluster.add_client(use_registers(node, target, seen, rng, answers, kinds))
            await cluster.break_things()

            async with cluster.at_rest() as clients:
                wrong |= await cluster.compare(clients)
                wrong |= await judge(clients[0], answers)
    finally:
        wrong["alarms"] = alarms_in(cluster.directory)

    figures["rejections"] = sum(not told for told in answers.values())


def add_flags(add):
    add("--uncompared", action="store_true", help="do not declare reproducible snapshots")
    add(
        "--old-python",
        type=os.path.abspath,
        metavar="PATH",
        help="runs the last host, with an earlier release",
    )


if __name__ == "__main__":
    main(__doc__, run, ["file"] * 3, keepers="nodes", add_flags=add_flags)

"""Breaks a cluster while clients use it, and checks that nothing they were told is wrong.

    python plugins/dengine-sm-nats/tests/cluster_faults.py --seconds 600

Three servers, three nodes and their clients run on this machine. Servers and nodes are killed,
frozen and wiped, and servers are cut off from each other. At the end: every acknowledged write is
there, nothing is in the log twice, all nodes have the same state, what clients saw is linearizable,
transactions and leases included, and a watch at each node had every change once, in order.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

import attrs
from dengine_sm_nats.cluster import spawn
from dengine_sm_nats.counting import unpack_commands
from dengine_sm_nats.options import NatsLogOptions
from dengine_sm_nats.reader import Reader
from dengine_sm_nats.servers import Servers as Connection
from linearizability import Operation, first_contradiction
from nats_machinery import Network, Servers
from revisions import Record, end_watches, first_mismatch, use_transactions, watch_node

from dengine_sm.client import Client
from dengine_sm.config import ServerSection, SnapshotSection, StateMachineSection, config_to_toml
from dengine_sm.contract import ReadConsistency
from dengine_sm.errors import ClientError
from dengine_sm.kv import Put, encode_command
from dengine_sm.log.contract import PurgedError

KEYS = [b"r/%d" % number for number in range(6)]


class Nodes:
    """Nodes as processes; one that ends is started again, as systemd would do."""

    def __init__(self, directory: Path, servers: Servers, backends: list[str]) -> None:
        self.directory = directory
        self.targets = []
        self.ended: list[str] = []
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        for number, backend in enumerate(backends):
            target = f"127.0.0.1:{servers.port + number}"
            config = attrs.evolve(
                servers.config(directory, f"node-{number}", timeout_s=15.0),
                state_machine=StateMachineSection(backend),
                server=ServerSection(listen=target),
                snapshot=SnapshotSection(min_log_bytes=1 << 20),
            )
            (directory / f"node-{number}.toml").write_text(config_to_toml(config))
            self.targets.append(target)

    def command(self, number: int) -> list[str | Path]:
        config = self.directory / f"node-{number}.toml"
        return [sys.executable, "-m", "dengine_sm.cli", "run", "--config", config]

    def start(self, number: int) -> None:
        self._processes[number] = spawn(self.command(number), self.directory / f"node-{number}.log")

    async def watch(self) -> None:
        while True:
            for number, process in list(self._processes.items()):
                if process.poll() is not None:
                    log = (self.directory / f"node-{number}.log").read_text().splitlines()
                    self.ended.append(f"node-{number}: {log[-1][:300]}")
                    self.start(number)
            await asyncio.sleep(1)

    def kill(self, number: int) -> None:
        process = self._processes.pop(number)
        process.kill()
        process.wait()

    def signal(self, number: int, which: int) -> None:
        self._processes[number].send_signal(which)

    def wipe(self, number: int) -> None:
        self.kill(number)
        shutil.rmtree(self.directory / f"node-{number}", ignore_errors=True)
        self.start(number)


@attrs.define
class Seen:
    """What clients were told."""

    history: list[Operation] = attrs.field(factory=list)
    written: set[bytes] = attrs.field(factory=set)
    unknown: int = 0
    last_s: float = attrs.field(factory=time.monotonic)
    longest_gap_s: float = 0.0

    def answered(self) -> float:
        now_s = time.monotonic()
        self.longest_gap_s = max(self.longest_gap_s, now_s - self.last_s)
        self.last_s = now_s
        return now_s


async def use_registers(name: str, target: str, seen: Seen, rng: random.Random) -> None:
    """Read, write, and compare and swap a few keys that others use, too."""
    known: dict[bytes, bytes | None] = {}
    async with Client(target, timeout_s=20) as client:
        for number in range(sys.maxsize):
            key, kind = rng.choice(KEYS), rng.choice(["read", "read", "write", "cas"])
            new, expected = f"{name}-{number}".encode(), known.get(key)
            operation = Operation(kind, key, time.monotonic(), value=new, expected=expected)
            try:
                matched = True
                if kind == "read":
                    new = known[key] = await client.get(key)
                elif kind == "write":
                    await client.put(key, new)
                else:
                    matched = await client.compare_and_swap(key, expected, new)
                operation = attrs.evolve(operation, returned=seen.answered(), matched=matched)
                seen.history.append(attrs.evolve(operation, value=new))
            except ClientError as exc:
                if kind != "read" and not exc.outcome_known:
                    seen.unknown += 1
                    seen.history.append(operation)
                await asyncio.sleep(0.05)
            except asyncio.CancelledError:  # the end: others may have read what this has written
                if kind != "read":
                    seen.history.append(operation)
                raise
            await asyncio.sleep(0.002)


async def write_keys(name: str, target: str, seen: Seen) -> None:
    """Write keys that nobody else writes, 20 at a time."""
    async with Client(target, timeout_s=20) as client:
        for number in range(sys.maxsize):
            keys = [f"w/{name}/{number}/{part}".encode() for part in range(20)]
            try:
                await client.apply([encode_command(Put(key, bytes(200))) for key in keys])
            except ClientError:
                await asyncio.sleep(0.05)
                continue
            seen.written.update(keys)
            seen.answered()


async def count_messages(servers: Servers, found: Counter[int]) -> None:
    """Note the number of every message with commands, as the stream has it."""
    connection = Connection(NatsLogOptions(**servers.options(timeout_s=60.0)))
    await connection.open()
    read = 0
    while True:
        stream = await connection.open_stream(servers.stream, servers.options()["max_bytes"])
        start = max(read + 1, stream.state.first_seq)
        with suppress(PurgedError):  # no node waits for this reader: it goes on behind that
            async for messages in Reader(connection, stream, start, "observer").batches():
                read = messages[-1].sequence
                for message in messages:
                    if ".log." in message.subject and message.data:
                        fields = unpack_commands(message)
                        assert fields is not None
                        found[fields[0]] += 1


async def break_things(
    servers: Servers, nodes: Nodes, network: Network, rng: random.Random, seconds: float
) -> Counter[str]:
    """Break one thing after the other, and mend it; sometimes a node and a server at once."""
    counts: Counter[str] = Counter()

    def restart_servers(which: list[int]) -> None:
        for number in which:
            servers.kill(number)
        for number in which:
            servers.start(number)

    def restart_node(number: int) -> None:
        nodes.kill(number)
        nodes.start(number)

    async def freeze(pause: Callable[[], None], resume: Callable[[], None]) -> None:
        pause()
        await asyncio.sleep(rng.uniform(1, 10))
        resume()

    async def cut_off(number: int) -> None:
        network.cut_off = number
        await asyncio.sleep(rng.uniform(5, 15))
        network.cut_off = None

    async def break_one(kinds: list[str]) -> None:
        kind, number = rng.choice(kinds), rng.randrange(3)
        counts[kind] += 1
        match kind:
            case "kill a server":
                restart_servers([number])
            case "kill all servers":
                restart_servers([0, 1, 2])
            case "freeze a server":
                await freeze(lambda: servers.pause(number), lambda: servers.resume(number))
            case "cut off a server":
                await cut_off(number)
            case "wipe a server":
                servers.wipe(number)
                while not await asyncio.to_thread(servers.is_healthy, number):
                    await asyncio.sleep(0.5)  # the others must hold until it has copied them
            case "kill a node":
                restart_node(number)
            case "freeze a node":
                stop, go_on = signal.SIGSTOP, signal.SIGCONT
                await freeze(
                    lambda: nodes.signal(number, stop), lambda: nodes.signal(number, go_on)
                )
            case "wipe a node":
                nodes.wipe(number)
        await asyncio.sleep(rng.uniform(0, 8))

    async def keep_breaking(kinds: list[str]) -> None:
        until_s = time.monotonic() + seconds
        while time.monotonic() < until_s:
            await break_one(kinds)

    whole = ["kill a server", "kill all servers", "freeze a server", "cut off a server"]
    await asyncio.gather(
        keep_breaking([*whole, "wipe a server"]),
        keep_breaking(["kill a node", "freeze a node", "wipe a node"]),
    )
    return counts


async def read_all(client: Client) -> dict[bytes, bytes]:
    """Return the state of a node."""
    while True:
        with suppress(ClientError):
            await client.get(b"")  # linearizable: everything is applied here then
            break
        await asyncio.sleep(0.5)
    state = {}
    async for page in client.scan_pages(consistency=ReadConsistency.EVENTUAL):
        state.update(page.entries)
    return state


async def judge(nodes: Nodes, seen: Seen) -> dict[str, Any]:
    """Compare the nodes with each other and with what clients were told."""
    states: list[dict[bytes, bytes]] = []
    indices: list[int] = []
    async with AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(Client(one, timeout_s=60)) for one in nodes.targets
        ]
        for _ in range(20):  # until nothing comes any more that a client had sent before it ended
            states = [await read_all(client) for client in clients]
            before = indices
            indices = [(await client.status())["last_applied"]["index"] for client in clients]
            if indices == before:
                break
    contradiction = await asyncio.to_thread(first_contradiction, seen.history)
    return {
        "lost": sum(any(key not in state for state in states) for key in seen.written),
        "states_equal": all(state == states[0] for state in states),
        "indices": indices,
        "contradiction": str(contradiction) if contradiction else None,
    }


async def run(directory: Path, seconds: float, seed: int, backends: list[str]) -> dict[str, Any]:
    """Return what was found, and how much was tried."""
    rng, seen, found, record = random.Random(seed), Seen(), Counter[int](), Record()
    servers = Servers(directory / "servers")
    network = Network(servers)
    await network.open()
    nodes = Nodes(directory, servers, backends)
    with servers:
        for number in range(3):
            nodes.start(number)
        restarting = asyncio.create_task(nodes.watch())
        counting = asyncio.create_task(count_messages(servers, found))
        watches, tasks = [], []
        for number, target in enumerate(nodes.targets):
            watches.append(asyncio.create_task(watch_node(number, target, record)))
            for name in (f"a{number}", f"b{number}"):
                own = random.Random(rng.random())
                tasks.append(asyncio.create_task(use_registers(name, target, seen, own)))
            own = random.Random(rng.random())
            tasks.append(asyncio.create_task(use_transactions(f"d{number}", target, record, own)))
            tasks.append(asyncio.create_task(write_keys(f"c{number}", target, seen)))
        try:
            faults = await break_things(servers, nodes, network, rng, seconds)
            enough = len(seen.history) + 100
            while len(seen.history) < enough:  # all goes on without a fault
                await asyncio.sleep(0.1)
            for task in tasks:
                task.cancel()
            report = await judge(nodes, seen)
            await end_watches(nodes.targets, watches)
            await asyncio.sleep(1)  # for the count
            assert not counting.done(), counting
        finally:
            for task in (restarting, counting, *watches, *tasks):
                task.cancel()
            for number in range(3):
                nodes.kill(number)
    return {
        **report,
        "mismatch": first_mismatch(record),
        "doubled": sum(found.values()) - len(found),
        "messages": len(found),
        "written": len(seen.written),
        "operations": len(seen.history),
        "transactions": len(record.calls),
        "changes_watched": len(record.watched[0]),
        "leases": len(record.leases),
        "unknown": seen.unknown,
        "longest_gap_s": round(seen.longest_gap_s, 1),
        "faults": dict(faults),
        "nodes_ended": nodes.ended,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=600)
    parser.add_argument("--seed", type=int, default=random.randrange(1000))
    parser.add_argument("--backends", nargs=3, default=["file"] * 3)
    given = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="cluster-faults-"))
    print(f"seed {given.seed}, in {directory}", flush=True)
    report = asyncio.run(run(directory, given.seconds, given.seed, given.backends))
    print(json.dumps(report, indent=1))
    sound = report["states_equal"] and len(set(report["indices"])) == 1 and report["written"]
    if not sound or any(report[one] for one in ("lost", "doubled", "contradiction", "mismatch")):
        sys.exit(f"failed; what is left is in {directory}")
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()

"""Three nodes on each shared log against three members of etcd, and one node on `file` against one.

    python -m benchmarks.cluster [--logs file etcd postgres nats] [--clients 1 100] [--seconds 1]

`etcd` must be on PATH. This process makes the calls, through etcd's API, with a connection for each
client. All programs share the cores of this host, and clients are spread over the nodes or members.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from itertools import count, cycle
from pathlib import Path

from benchmarks.measure import command_line, compare
from benchmarks.servers import LOGS, PORT, own, start_etcd
from dengine_sm import NodeConfig
from dengine_sm._rpc import Channel
from dengine_sm._rpc.etcd import pb
from dengine_sm.cli._app import run_async
from dengine_sm.config import LogSection, NodeSection, ServerSection, config_to_toml

_CLIENTS, _ROUND_S = (1, 100), 0.5
_LOADS = ("puts", "linearizable reads")
_PUT, _RANGE = "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range"
_COPIES = {"etcd": "2 of 3 synced", "postgres": "2 synced copies", "nats": "2 of 3 synced"}
_NAMES = ("file", *LOGS)


def _nodes(stack: ExitStack, directory: Path, log: LogSection, size: int) -> str:
    """Start nodes, and return their addresses."""
    addresses = []
    for name in (f"{log.engine}-node-{number}" for number in range(size)):
        node, served = NodeSection(name, directory / name), ServerSection(listen="127.0.0.1:0")
        file = directory / f"{name}.toml"
        file.write_text(config_to_toml(NodeConfig(node, log=log, server=served)))
        command = [sys.executable, "-m", "dengine_sm.cli", "run", "--json", "--config", str(file)]
        process = subprocess.Popen([*command, "--log-level", "warning"], stdout=subprocess.PIPE)
        own(stack, process)
        assert process.stdout is not None
        addresses.append(json.loads(process.stdout.readline())["listen"])
    return ",".join(addresses)


async def _rate(load: str, clients: int, round_s: float, addresses: str) -> float:
    """Put values of 256 bytes under 10,000 keys in turn, or read one such key."""
    numbers, targets = count(), cycle(addresses.split(","))
    read = pb.RangeRequest(key=b"key").SerializeToString()

    def put(key: bytes) -> bytes:
        return pb.PutRequest(key=key, value=bytes(256)).SerializeToString()

    async def work(channel: Channel) -> None:
        while time.perf_counter() - began_s < round_s:
            number = next(numbers)
            if load == "puts":
                await channel.call(_PUT, put(b"%08d" % (number % 10_000)))
            else:
                await channel.call(_RANGE, read)

    async with AsyncExitStack() as stack:
        channels = [await stack.enter_async_context(Channel(next(targets))) for _ in range(clients)]
        await asyncio.gather(*(one.call(_PUT, put(b"key")) for one in channels))
        began_s = time.perf_counter()
        await asyncio.gather(*map(work, channels))
        return next(numbers) / (time.perf_counter() - began_s)


def _round(load: str, clients: int, round_s: float, addresses: str) -> float:
    return run_async(_rate(load, clients, round_s, addresses))


def _start(stack: ExitStack, directory: Path, log: str) -> tuple[str, str, str]:
    """Return the synced copies, our addresses, and those of as many members of etcd."""
    if log == "file":
        copies, ours = "1 copy", _nodes(stack, directory, LogSection(), 1)
    else:
        copies, start = _COPIES[log], LOGS[log]
        ours = _nodes(stack, directory, LogSection(log, start(stack, directory)), 3)
    (peers := directory / f"peers-{log}").mkdir()
    members = start_etcd(stack, peers, PORT + 40, len(ours.split(",")))
    return copies, ours, ",".join(members["endpoints"])


def run(
    directory: Path,
    logs: Sequence[str] = _NAMES,
    numbers: Sequence[int] = _CLIENTS,
    round_s: float = _ROUND_S,
) -> None:
    """Print every figure."""
    if not shutil.which("etcd"):
        print("the program 'etcd' is not installed; skipped")
        return
    version = subprocess.check_output(["etcd", "--version"], text=True).split()[2]
    for log in logs:
        with ExitStack() as stack:
            copies, ours, peer = _start(stack, directory, log)
            for title in _LOADS:
                for clients in numbers:
                    of = partial(_round, title, clients, round_s)
                    what = f"{log} ({copies}): {title}, {clients}"
                    compare(what, partial(of, ours), partial(of, peer), f"etcd {version}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.cluster", description=__doc__)
    parser.add_argument("--logs", nargs="+", choices=_NAMES, default=_NAMES)
    parser.add_argument("--clients", nargs="+", type=int, choices=_CLIENTS, default=_CLIENTS)
    parser.add_argument("--seconds", type=float, default=_ROUND_S, help="of each round")
    with command_line(parser) as (scratch, asked):
        run(scratch, asked.logs, asked.clients, asked.seconds)

"""Three nodes on each shared log against three members of etcd, and one node on `file` against one.

    python -m benchmarks.cluster [--logs file etcd postgres nats] [--clients 1 100] [--scale 1]

`etcd` must be on PATH. The load comes from etcd's own `benchmark` if that is on PATH too, and else
from this process. All programs share the cores of this machine, and clients are spread over the
three nodes or members.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Any

from dengine_sm_etcd._local import LocalCluster
from dengine_sm_nats.cluster import configure_server, local_options, start_server
from dengine_sm_postgres._local import LocalServer

from benchmarks.measure import command_line, compare
from benchmarks.peers import ETCD_LOADS, put_key, rate, server
from dengine_sm import NodeConfig
from dengine_sm.cli._app import run_async
from dengine_sm.config import LogSection, NodeSection, ServerSection, config_to_toml
from dengine_sm.etcd.messages import pb
from dengine_sm.rpc import Channel

_PORT = 19_081
_CLIENTS = {1: 1500, 100: 15_000}
"""How many calls they make."""


def _own(stack: ExitStack, process: subprocess.Popen[bytes]) -> subprocess.Popen[bytes]:
    stack.enter_context(process)
    stack.callback(process.kill)
    return process


def _etcd(stack: ExitStack, directory: Path, port: int = _PORT, size: int = 3) -> dict[str, Any]:
    members = LocalCluster(directory / f"etcd-{port}", port, size)
    for process, _ in members.start():
        _own(stack, process)
    while not members.is_ready():
        time.sleep(0.1)
    return dict(members.options())


def _nats(stack: ExitStack, directory: Path) -> dict[str, Any]:
    for number in range(3):
        _own(stack, start_server(configure_server(directory, number, 3, _PORT)))
    return dict(local_options(_PORT))


def _postgres(stack: ExitStack, directory: Path) -> dict[str, Any]:
    directory.chmod(0o711)  # for root, the servers run as another user
    primary, standby = (LocalServer(directory / f"postgres-{n}", _PORT + 40 + n) for n in (0, 1))
    for one in (primary, standby):
        one.create(None if one is primary else primary)
        stack.callback(one.stop)
        one.start()
    primary.require_standby()
    return {"dsn": primary.dsn(standby)}


_LOGS: dict[str, tuple[str, Callable[[ExitStack, Path], dict[str, Any]]]] = {
    "etcd": ("2 of 3 synced", _etcd),
    "postgres": ("2 synced copies", _postgres),
    "nats": ("2 of 3 synced", _nats),
}
_NAMES = ("file", *_LOGS)


def _nodes(stack: ExitStack, directory: Path, log: LogSection) -> str:
    """Start three nodes, and return their addresses."""
    addresses = []
    for name in (f"{log.engine}-node-{number}" for number in range(3)):
        node, served = NodeSection(name, directory / name), ServerSection(listen="127.0.0.1:0")
        file = directory / f"{name}.toml"
        file.write_text(config_to_toml(NodeConfig(node, log=log, server=served)))
        command = [sys.executable, "-m", "dengine_sm.cli", "run", "--json", "--config", str(file)]
        process = subprocess.Popen([*command, "--log-level", "warning"], stdout=subprocess.PIPE)
        _own(stack, process)
        assert process.stdout is not None
        addresses.append(json.loads(process.stdout.readline())["listen"])
    return ",".join(addresses)


async def _own_rate(title: str, clients: int, total: int, addresses: str) -> float:
    """Make the calls of etcd's `benchmark`, with a connection for each client."""
    numbers, targets = iter(range(total)), cycle(addresses.split(","))
    read = pb.RangeRequest(key=b"key").SerializeToString()

    async def work(channel: Channel) -> None:
        for number in numbers:
            if title == "puts":
                put = pb.PutRequest(key=b"%08d" % (number % 10_000), value=bytes(256))
                await channel.call("/etcdserverpb.KV/Put", put.SerializeToString())
            else:
                await channel.call("/etcdserverpb.KV/Range", read)

    async with AsyncExitStack() as stack:
        channels = [await stack.enter_async_context(Channel(next(targets))) for _ in range(clients)]
        await asyncio.gather(*(one.call("/etcdserverpb.KV/Range", read) for one in channels))
        began_s = time.perf_counter()
        await asyncio.gather(*map(work, channels))
        return total / (time.perf_counter() - began_s)


def _rate(title: str, clients: int, scale: float, addresses: str) -> float:
    total = round(_CLIENTS[clients] * scale)
    if shutil.which("benchmark"):
        return rate("benchmark", ETCD_LOADS[title], clients, addresses, total)
    return run_async(_own_rate(title, clients, total, addresses))


def _start(stack: ExitStack, directory: Path, log: str) -> tuple[str, str, str]:
    """Return the synced copies, our addresses, and those of as many members of etcd."""
    if log == "file":
        copies, (ours, _) = "1 copy", stack.enter_context(server(directory))
    else:
        copies, start = _LOGS[log]
        ours = _nodes(stack, directory, LogSection(log, start(stack, directory)))
    (peers := directory / f"peers-{log}").mkdir()
    members = _etcd(stack, peers, _PORT + 40, len(ours.split(",")))
    return copies, ours, ",".join(members["endpoints"])


def run(
    directory: Path,
    logs: Sequence[str] = _NAMES,
    numbers: Sequence[int] = tuple(_CLIENTS),
    scale: float = 1,
) -> None:
    """Print every figure."""
    if not shutil.which("etcd"):
        print("the program 'etcd' is not installed; skipped")
        return
    version = subprocess.check_output(["etcd", "--version"], text=True).split()[2]
    print("The load comes from", shutil.which("benchmark") or "this process")
    for log in logs:
        with ExitStack() as stack:
            copies, ours, peer = _start(stack, directory, log)
            for addresses in (ours, peer):
                run_async(put_key(addresses.split(",")[0]))
            for title in ETCD_LOADS:
                for clients in numbers:
                    of = partial(_rate, title, clients, scale)
                    what = f"{log} ({copies}): {title}, {clients}"
                    compare(what, partial(of, ours), partial(of, peer), f"etcd {version}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.cluster", description=__doc__)
    parser.add_argument("--logs", nargs="+", choices=_NAMES, default=_NAMES)
    parser.add_argument("--clients", nargs="+", type=int, choices=_CLIENTS, default=tuple(_CLIENTS))
    parser.add_argument("--scale", type=float, default=1, help="multiplies the calls of a round")
    with command_line(parser) as (scratch, asked):
        run(scratch, asked.logs, asked.clients, asked.scale)

"""Our server against a running etcd or d-engine, each measured by its own benchmark program."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from benchmarks.measure import compare
from dengine_sm.cli._app import run_async
from dengine_sm.etcd.messages import pb
from dengine_sm.rpc import Channel

ETCD_LOADS = {
    "puts": "put --val-size 256 --sequential-keys --key-space-size 10000",
    "linearizable reads": "range key --consistency l",
}
_PEERS = {
    "BENCH_ETCD": (
        "benchmark",
        (1, 100, 1000),
        ETCD_LOADS,
    ),
    "BENCH_D_ENGINE": (
        "standalone-bench",
        (1, 100),
        {
            "writes": "--sequential-keys --key-space 10000 put",
            "linearizable reads": "--sequential-keys --key-space 10000 range --consistency l",
        },
    ),
}
"""By the variable with its address: a peer's program, numbers of clients, and what they do."""


@contextmanager
def server(directory: Path) -> Iterator[tuple[str, int]]:
    """Run a node in a process of its own; return its address and process id."""
    command = [sys.executable, "-m", "dengine_sm.cli", "run", "--json", "--log-level", "warning"]
    command += ["--target", str(directory / "node"), "--listen", "127.0.0.1:0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        try:
            yield json.loads(process.stdout.readline())["listen"], process.pid
        finally:
            process.terminate()


def rate(program: str, arguments: str, clients: int, addresses: str, total: int = 0) -> float:
    """Run a benchmark program, and return the calls per second that it reports."""
    endpoints = ",".join(f"http://{one}" for one in addresses.split(","))
    options = f"--endpoints {endpoints} --clients {clients} --conns {min(clients, 100)}"
    total = total or (4_000 if clients == 1 else 30_000)
    command = f"{program} {options} --total {total} {arguments}".split()
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    found = re.search(r"(?:Requests/sec|Throughput):\s+([\d.]+)", output)
    if found is None or "Error distribution" in output:
        raise RuntimeError(f"{' '.join(command)} failed:\n{output}")
    return float(found[1])


async def put_key(address: str) -> None:
    """Write the key that etcd's benchmark reads."""
    request = pb.PutRequest(key=b"key", value=bytes(256))
    async with Channel(address) as channel:
        await channel.call("/etcdserverpb.KV/Put", request.SerializeToString())


def run(directory: Path) -> None:
    """Print every figure. The peers' data is overwritten."""
    for variable, (program, numbers, loads) in _PEERS.items():
        peer = os.environ.get(variable)
        if not peer or not shutil.which(program):
            print(f"{variable} is not set, or the program {program!r} is not installed; skipped")
            continue
        with server(directory / program) as (ours, _):
            if variable == "BENCH_ETCD":
                for address in (ours, peer):
                    run_async(put_key(address))
            for title, arguments in loads.items():
                for clients in numbers:
                    of = partial(rate, program, arguments, clients)
                    what = f"{title}, {clients} at a time"
                    compare(what, partial(of, ours), partial(of, peer), variable)

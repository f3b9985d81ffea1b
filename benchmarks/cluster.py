"""Three nodes on each shared log against three members of etcd, by etcd's own `benchmark`.

    python -m benchmarks.cluster [--logs postgres nats] [--scratch DIR]

`etcd` and `benchmark` must be on PATH. All programs share the cores of this machine, and clients
are spread over the three nodes or members.
"""

from __future__ import annotations

import argparse
import json
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from dengine_sm_nats.cluster import configure_server, local_options, spawn, start_server
from dengine_sm_postgres._local import LocalServer

from benchmarks.measure import compare
from benchmarks.peers import ETCD_LOADS, put_key, rate
from dengine_sm import NodeConfig
from dengine_sm.cli.app import run_async
from dengine_sm.config import LogSection, NodeSection, ServerSection, config_to_toml

_PORT = 19_081
_CLIENTS = {1: 1500, 100: 15_000}
"""How many calls they make."""


def _own(stack: ExitStack, process: subprocess.Popen[bytes]) -> subprocess.Popen[bytes]:
    stack.enter_context(process)
    stack.callback(process.kill)
    return process


def _nats(stack: ExitStack, directory: Path) -> dict[str, Any]:
    for number in range(3):
        _own(stack, start_server(configure_server(directory, number, 3, _PORT)))
    return dict(local_options(_PORT))


def _postgres(stack: ExitStack, directory: Path) -> dict[str, Any]:
    directory.chmod(0o711)  # for root, the servers run as another user
    primary, standby = (LocalServer(directory / f"postgres-{n}", _PORT + 40 + n) for n in (0, 1))
    for server in (primary, standby):
        server.create(None if server is primary else primary)
        stack.callback(server.stop)
        server.start()
    primary.require_standby()
    return {"dsn": primary.dsn(standby)}


_LOGS: dict[str, tuple[str, Callable[[ExitStack, Path], dict[str, Any]]]] = {
    "postgres": ("2 synced copies", _postgres),
    "nats": ("2 of 3 synced", _nats),
}


def _nodes(stack: ExitStack, directory: Path, log: LogSection) -> str:
    """Start three nodes, and return their addresses."""
    addresses = []
    for name in (f"{log.engine}-node-{number}" for number in range(3)):
        node, server = NodeSection(name, directory / name), ServerSection(listen="127.0.0.1:0")
        file = directory / f"{name}.toml"
        file.write_text(config_to_toml(NodeConfig(node, log=log, server=server)))
        command = [sys.executable, "-m", "dengine_sm.cli", "run", "--json", "--config", str(file)]
        process = subprocess.Popen([*command, "--log-level", "warning"], stdout=subprocess.PIPE)
        _own(stack, process)
        assert process.stdout is not None
        addresses.append(json.loads(process.stdout.readline())["listen"])
    return ",".join(addresses)


def _etcd(stack: ExitStack, directory: Path) -> str:
    """Start three members, and return their addresses."""
    clients, peers = ([f"127.0.0.1:{_PORT + at + n}" for n in range(3)] for at in (50, 60))
    members = ",".join(f"m{number}=http://{peer}" for number, peer in enumerate(peers))
    for number, (client, peer) in enumerate(zip(clients, peers, strict=True)):
        options = (
            f"--name m{number} --initial-cluster {members} "
            f"--listen-client-urls http://{client} --advertise-client-urls http://{client} "
            f"--listen-peer-urls http://{peer} --initial-advertise-peer-urls http://{peer}"
        )
        data = directory / f"etcd-{number}"
        _own(stack, spawn(["etcd", "--data-dir", data, *options.split()], data.with_suffix(".log")))
    return ",".join(clients)


def run(directory: Path, logs: Sequence[str] = tuple(_LOGS)) -> None:
    """Print every figure."""
    if not (shutil.which("etcd") and shutil.which("benchmark")):
        print("the programs 'etcd' and 'benchmark' are not installed; skipped")
        return
    with ExitStack() as outer:
        peer = _etcd(outer, directory)
        for log in logs:
            with ExitStack() as stack:
                copies, start = _LOGS[log]
                ours = _nodes(stack, directory, LogSection(log, start(stack, directory)))
                for addresses in (ours, peer):
                    run_async(put_key(addresses.split(",")[0]))
                for title, arguments in ETCD_LOADS.items():
                    for clients, total in _CLIENTS.items():
                        of = partial(rate, "benchmark", arguments, clients, total=total)
                        what = f"{log} ({copies}): {title}, {clients}"
                        compare(what, partial(of, ours), partial(of, peer), "etcd (2 of 3 synced)")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.cluster", description=__doc__)
    parser.add_argument("--logs", nargs="+", choices=_LOGS, default=tuple(_LOGS))
    parser.add_argument("--scratch", type=Path, help="measure the disk that has this directory")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=arguments.scratch) as scratch:
        run(Path(scratch), arguments.logs)

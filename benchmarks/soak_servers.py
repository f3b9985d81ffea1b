"""Starts the servers of `soak.py`, and names their processes and directories."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

import psutil
from dengine_sm_etcd._local import LocalCluster
from dengine_sm_postgres._local import LocalServer

from benchmarks.peers_servers import HOSTS, Keepers, start_all
from benchmarks.servers import PORT, own, start_for_url
from benchmarks.soak_limits import ETCD_FLAGS, POSTGRES_SETTINGS
from benchmarks.soak_usage import Folder, Process

_START_S = 120


@dataclass
class Servers:
    host_urls: list[str]
    client_url: str
    processes: dict[str, Process] = field(default_factory=dict)
    folders: dict[str, Folder] = field(default_factory=dict)

    def add_folder(self, name: str, path: Path, wal: str) -> None:
        """Measure a server's write-ahead log apart, because it grows in large steps."""
        self.folders[name] = Folder(path, without=wal)
        self.folders[f"{name}, WAL"] = Folder(path, only=wal)


def _at(url: str) -> Servers:
    return Servers([url for _ in HOSTS], url)


def _require_free(ports: Iterable[int]) -> None:
    """Refuse to start beside other servers, which the soak would otherwise take for its own."""
    for port in ports:
        try:
            socket.create_server(("127.0.0.1", port)).close()
        except OSError as exc:
            raise SystemExit(f"port {port} is in use; is another benchmark running?") from exc


def _peers(stack: ExitStack, directory: Path) -> Servers:
    _require_free(range(PORT, PORT + 9))
    keepers = Keepers(stack, directory)
    start_all(keepers)

    servers = Servers([keepers.url(number) for number in HOSTS], keepers.client_url)
    for number, keeper in keepers.processes.items():
        servers.processes[f"keeper {number + 1}"] = Process(keeper.pid, with_children=False)
        servers.processes[f"member {number + 1}"] = Process(keeper.pid, with_parent=False)
        servers.add_folder(f"member {number + 1}", keepers.data[number], "wal")
    return servers


def _etcd(stack: ExitStack, directory: Path) -> Servers:
    members = LocalCluster(directory, PORT, flags=ETCD_FLAGS)
    _require_free(members.ports + members.peer_ports)
    for process, _ in members.start():
        own(stack, process)

    deadline_s = time.monotonic() + _START_S
    while not members.is_ready():
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"etcd is not ready after {_START_S} s")
        time.sleep(0.1)

    servers = _at(f"etcd://{','.join(members.options()['endpoints'])}")
    for number, process in members.processes.items():
        servers.processes[f"member {number + 1}"] = Process(process.pid)
        servers.add_folder(f"member {number + 1}", directory / members.names[number], "wal")
    return servers


def _postgres(stack: ExitStack, directory: Path) -> Servers:
    directory.chmod(0o711)  # under root, the servers run as another user
    primary = LocalServer(directory / "primary", PORT + 80)
    standby = LocalServer(directory / "standby", PORT + 81)
    _require_free([primary.port, standby.port])

    for server in primary, standby:
        server.create(None if server is primary else primary)
        stack.callback(server.stop)
        server.start(**POSTGRES_SETTINGS)
    primary.require_standby()

    servers = _at(primary.dsn(standby))
    for server in primary, standby:
        assert server.process is not None
        servers.processes[server.directory.name] = Process(server.process.pid)
        servers.add_folder(server.directory.name, server.directory, "pg_wal")
    return servers


def _nats(stack: ExitStack, directory: Path) -> Servers:
    _require_free(PORT + offset + number for offset in (10, 20, 30) for number in HOSTS)
    earlier = psutil.Process().children()
    servers = _at(start_for_url(stack, directory, "nats"))

    started = [child for child in psutil.Process().children() if child not in earlier]
    for number, child in enumerate(sorted(started, key=psutil.Process.cmdline)):
        servers.processes[f"server {number + 1}"] = Process(child.pid)
        servers.folders[f"server {number + 1}"] = Folder(directory / f"server-{number}")
    return servers


SHARED_LOGS: dict[str, Callable[[ExitStack, Path], Servers]] = {
    "peers": _peers,
    "postgres": _postgres,
    "etcd": _etcd,
    "nats": _nats,
}
"""Each starts its servers in an empty directory. They end with the stack."""

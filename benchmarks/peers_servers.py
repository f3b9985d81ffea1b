"""Both sides of `peers.py`: three keepers, and three plain members of etcd with the same TLS."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
from dengine_sm_etcd._local import LocalCluster
from dengine_sm_etcd._peers.cluster import Cluster
from dengine_sm_etcd._peers.options import PeersLogOptions
from dengine_sm_etcd._peers.secret import Secret, new_line, read_secret

from benchmarks.servers import PORT, own

HOSTS = range(3)
_ADDRESS = "127.0.0.1"
_PEERS = sys.executable, "-m", "dengine_sm.cli", "peers"
_START_S = 120
_MIB = 1 << 20


class Keepers:
    """Runs `dengine-sm peers member` for each host, until the stack ends."""

    def __init__(self, stack: ExitStack, directory: Path, options: str = "") -> None:
        self._stack = stack
        self._secret = directory / "secret"
        self._hosts = [f"{_ADDRESS}:{PORT + 3 * number}" for number in HOSTS]
        hosts = ",".join(self._hosts)
        self.client_url = f"peers://{hosts}/bench?secret_file={self._secret}{options}"
        self.data = [directory / f"log-{number}" for number in HOSTS]
        self.processes: dict[int, subprocess.Popen[bytes]] = {}

        for data in self.data:
            data.mkdir()
        subprocess.run([*_PEERS, "init", self.url(0)], stdout=subprocess.DEVNULL, check=True)

    def url(self, number: int) -> str:
        return f"{self.client_url}&data={self.data[number]}&me={self._hosts[number]}"

    def start(self, number: int) -> None:
        with self.data[number].with_suffix(".log").open("ab") as log:
            keeper = subprocess.Popen([*_PEERS, "member", self.url(number)], stderr=log)
        self.processes[number] = own(self._stack, keeper)

    def kill(self, number: int) -> None:
        """Kill a keeper, and wait until its member has ended with it."""
        keeper = self.processes[number]
        members = psutil.Process(keeper.pid).children()
        keeper.kill()
        keeper.wait()
        psutil.wait_procs(members, timeout=3)

    def remove(self, number: int) -> bool:
        """Try to remove a member."""
        command = [*_PEERS, "remove", self.client_url, self._hosts[number]]
        return not subprocess.run(command, capture_output=True).returncode

    def leader(self) -> int | None:
        """Return the leader if all hosts vote. Starting `peers status` would slow the writers."""

        async def ask() -> list[str]:
            options = PeersLogOptions(hosts=self._hosts, secret_file=self._secret)
            async with Cluster(options, read_secret(self._secret)) as cluster:
                return await asyncio.gather(*map(cluster.role, self._hosts))

        roles = asyncio.run(ask())
        return roles.index("leader") if all(roles) and "leader" in roles else None


class Members:
    """Runs etcd with mutual TLS for Raft and for the hosts. Only `leader` uses a plain port."""

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        self._stack = stack
        self._etcd = LocalCluster(directory, PORT)
        self._etcd.peer_urls = [f"https://{_ADDRESS}:{port}" for port in self._etcd.peer_ports]
        self._endpoints = [f"{_ADDRESS}:{PORT + 30 + number}" for number in HOSTS]
        self.processes = self._etcd.processes

        self._ca = directory / "ca.pem"
        self._own = directory / "own.pem"
        with Secret([new_line()]).pem_files([_ADDRESS]) as files:
            self._ca.write_bytes(Path(files.authorities).read_bytes())
            self._own.write_bytes(Path(files.own).read_bytes())

    def url(self, _number: int) -> str:
        return f"etcd://{','.join(self._endpoints)}/bench?tls_ca={self._ca}&tls_cert={self._own}"

    def start(self, number: int) -> None:
        secure = f"https://{self._endpoints[number]}"
        flags = [
            f"--listen-client-urls={secure},http://{_ADDRESS}:{self._etcd.ports[number]}",
            f"--advertise-client-urls={secure}",
            f"--listen-peer-urls={self._etcd.peer_urls[number]}",
        ]
        for side in ("", "peer-"):
            flags += [f"--{side}cert-file={self._own}", f"--{side}key-file={self._own}"]
            flags += [f"--{side}trusted-ca-file={self._ca}", f"--{side}client-cert-auth"]

        own(self._stack, self._etcd.start_member(number, *flags))

    def leader(self) -> int | None:
        """Return the leader if all members vote."""
        return self._etcd.leader() if self._etcd.is_ready() else None


Servers = Keepers | Members


def disk_mib(directory: Path) -> float:
    blocks = 0
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):
            blocks += path.stat().st_blocks
    return blocks * 512 / _MIB


def private_mib(pid: int) -> float:
    """Return the memory of a process and its children, without the files that they have mapped."""
    parent = psutil.Process(pid)
    usages = [one.memory_info() for one in (parent, *parent.children())]
    return sum(one.rss - one.shared for one in usages) / _MIB


def until_all_vote(servers: Servers) -> int:
    """Return the number of the leader."""
    deadline_s = time.monotonic() + _START_S
    while (leader := servers.leader()) is None:
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"a member does not vote after {_START_S} s")
        time.sleep(0.2)
    return leader


def start_all(servers: Servers) -> None:
    """Start the server of each host, and wait until all of them vote."""
    for number in HOSTS:
        servers.start(number)
    until_all_vote(servers)

"""Hosts of the log `peers` in network namespaces, for `peers_network.py` and the keepers' tests.

The program that uses this runs under `ISOLATED`, and its own namespace is the hosts' router. The
router drops packets in silence. When the program ends, the kernel removes all that it has made.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar

import psutil
from dengine_sm_etcd._peers.addresses import normalized
from dengine_sm_etcd._peers.cluster import Cluster
from dengine_sm_etcd._peers.options import PeersLogOptions
from dengine_sm_etcd._peers.secret import read_secret

from dengine_sm import ClientError, Machine, command, connect
from dengine_sm._rpc import RpcError
from dengine_sm._rpc.etcd import pb

T = TypeVar("T")

ISOLATED = "unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"
ROOT = Path(__file__).parents[1]
_PEERS = sys.executable, "-m", "dengine_sm.cli", "peers"
_ANSWER_S = 1.0


class Counter(Machine):
    count: int = 0

    @command
    def add(self) -> int:
        self.count += 1
        return self.count


def _keep_writing(url: str) -> None:
    """Print the time of each write, and fail if one is lost or doubled."""
    count = 0
    in_doubt = 0
    with connect(Counter, url, timeout_s=600) as counter, counter.serve():
        while True:
            time.sleep(0.05)
            try:
                observed = counter.execute(Counter.add)
            except ClientError as exc:
                in_doubt += not exc.outcome_known
                continue

            assert count < observed <= count + 1 + in_doubt, f"{observed} has followed {count}"
            count = observed
            in_doubt = 0
            print(time.monotonic(), flush=True)


def until(condition: Callable[[], T | None], what: str, timeout_s: float = 120) -> T:
    deadline_s = time.monotonic() + timeout_s
    while not (result := condition()):
        assert time.monotonic() < deadline_s, f"waited {timeout_s} s for {what}"
        time.sleep(0.1)
    return result


class Hosts:
    """Hosts with a name and a subnet each, and with the secret of a cluster that has not started.

    Args:
        directory: for all of their files.
        size: how many there are.
        ipv6: whether they have IPv6 addresses, in place of IPv4.
        binds: whether their keepers listen on all addresses, as in a container.
    """

    def __init__(
        self, directory: Path, size: int = 3, *, ipv6: bool = False, binds: bool = True
    ) -> None:
        (loopback,) = json.loads(subprocess.check_output(["ip", "-json", "link", "show", "lo"]))
        assert os.getpid() == 1, f"this changes /etc/hosts; run it under {ISOLATED}"
        assert "UP" not in loopback["flags"], f"this changes the network; run it under {ISOLATED}"

        self.directory = directory
        self.names = [f"host{number}" for number in range(1, size + 1)]
        self.addresses: dict[str, str] = {}
        self.keepers: dict[str, subprocess.Popen[bytes]] = {}
        self._ipv6 = ipv6
        self._binds = binds
        self._enter: dict[str, list[str]] = {"": []}
        self._suffixes = itertools.count(2)

        self.publish_names()
        (directory / "nsswitch.conf").write_text("hosts: files\n")
        for name in ("hosts", "nsswitch.conf"):
            self.run(f"mount --bind {directory}/{name} /etc/{name}")

        self.run("ip link set lo up; echo 1 >/proc/sys/net/ipv4/ip_forward")
        if ipv6:
            self.run("echo 1 >/proc/sys/net/ipv6/conf/all/forwarding")
        for host in self.names:
            self._attach(host)
            (directory / host).mkdir()
        self.publish_names()

        secret = directory / "secret"
        self.client_url = f"peers://{','.join(self.names)}/counter?secret_file={secret}"
        init = [*self._enter[self.names[0]], *_PEERS, "init", self.url(self.names[0])]
        subprocess.run(init, stdout=subprocess.DEVNULL, check=True)
        self._options = PeersLogOptions(hosts=self.names, secret_file=secret)
        self._secret = read_secret(secret)

    def run(self, script: str, host: str = "") -> None:
        """Run shell commands on a host, or on the router."""
        subprocess.run([*self._enter[host], "sh", "-ec", script], check=True)

    def _attach(self, host: str) -> None:
        hold = "unshare", "--net", "sh", "-c", "echo; exec sleep infinity"
        holder = subprocess.Popen(hold, stdout=subprocess.PIPE)
        assert holder.stdout and holder.stdout.readline(), "unshare has failed"
        self._enter[host] = ["nsenter", f"--net=/proc/{holder.pid}/ns/net"]

        self.run(f"ip link add name {host} type veth peer name eth0 netns {holder.pid}")
        if self._ipv6:  # otherwise each new address is unusable for a second or two
            self.run(f"echo 0 >/proc/sys/net/ipv6/conf/{host}/accept_dad")
            self.run("echo 0 >/proc/sys/net/ipv6/conf/eth0/accept_dad", host)
        self.run(f"ip address add {self._in_subnet(host, 1)} dev {host}; ip link set {host} up")
        self.run("ip link set lo up; ip link set eth0 up", host)
        self.change_address(host)

    def _in_subnet(self, host: str, suffix: int) -> str:
        number = self.names.index(host) + 1
        return f"fd09:{number}::{suffix}/64" if self._ipv6 else f"10.9.{number}.{suffix}/24"

    def change_address(self, host: str) -> None:
        """Replace a host's address. Its name follows at `publish_names`."""
        new = self._in_subnet(host, next(self._suffixes))
        router = self._in_subnet(host, 1).partition("/")[0]
        self.run(
            f"ip address flush dev eth0 scope global; ip address add {new} dev eth0; "
            f"ip route replace default via {router}",
            host,
        )
        self.addresses[host] = new.partition("/")[0]

    def publish_names(self, *, without: str = "") -> None:
        lines = [f"{ip} {host}\n" for host, ip in self.addresses.items() if host != without]
        (self.directory / "hosts").write_text("".join(["127.0.0.1 localhost\n", *lines]))

    @contextmanager
    def cut(self, *hosts: str) -> Iterator[None]:
        """Drop all packets between each of some hosts and any other host."""
        rule = "ip -6 rule" if self._ipv6 else "ip rule"
        paths = [
            f"iif {source} to {self.addresses[target]} blackhole"
            for source, target in itertools.permutations(self.names, 2)
            if source in hosts or target in hosts
        ]
        self.run("; ".join(f"{rule} add {path}" for path in paths))
        yield
        self.run("; ".join(f"{rule} delete {path}" for path in paths))

    def url(self, host: str) -> str:
        everywhere = "::" if self._ipv6 else "0.0.0.0"
        bind = f"&me={host}&bind={everywhere}" if self._binds else ""
        return f"{self.client_url}&data={self.directory / host}{bind}"

    def start(self, *hosts: str) -> None:
        """Run `dengine-sm peers member`."""
        for host in hosts:
            with (self.directory / f"{host}.log").open("ab") as log:
                keeper = [*self._enter[host], *_PEERS, "member", self.url(host)]
                self.keepers[host] = subprocess.Popen(keeper, stderr=log)

    def kill(self, host: str) -> None:
        """Kill a keeper, and its member with it."""
        keeper = self.keepers.pop(host)
        keeper.kill()
        keeper.wait()

    def member(self, host: str) -> psutil.Process | None:
        """Return the process of etcd."""
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                if f"--name={normalized(host)}" in process.cmdline():
                    return process
        return None

    def log(self, host: str) -> str:
        """Return what the keepers of a host have logged, whoever has started them."""
        files = self.directory / f"{host}.log", self.directory / host / "keeper.log"
        return "".join(one.read_text() for one in files if one.exists())

    def restarts(self) -> dict[str, int]:
        """Return how often each keeper has restarted its member, if it has."""
        counts = {host: self.log(host).count("restarts its member") for host in self.names}
        return {host: count for host, count in counts.items() if count}

    def ask(self, question: Callable[[Cluster], Any], timeout_s: float = _ANSWER_S) -> Any:
        """Await a call from the router, which no cut affects."""

        async def ask() -> Any:
            async with Cluster(self._options, self._secret, timeout_s) as cluster:
                return await question(cluster)

        return asyncio.run(ask())

    def role(self, host: str) -> str:
        """Return "leader" or "follower"; empty if the host does not vote."""
        return str(self.ask(lambda cluster: cluster.role(normalized(host))))

    def until_all_vote(self) -> str:
        """Return the leader."""

        def leader() -> str | None:
            roles = {self.role(host): host for host in self.names}
            return None if "" in roles else roles.get("leader")

        return until(leader, "all hosts to vote")

    def make_leader(self, host: str) -> None:
        async def move(cluster: Cluster) -> None:
            with suppress(RpcError):
                target = (await cluster.members(normalized(leader)))[normalized(host)]
                await cluster.call(normalized(leader), pb.MoveLeaderRequest(targetID=target.id))

        while (leader := self.until_all_vote()) != host:
            self.ask(move)

    def start_writer(self, host: str, url: str) -> None:
        """Run an application that writes about 20 times a second."""
        program = [*self._enter[host], sys.executable, "-m", __name__, url]
        variables = os.environ | {"DENGINE_SM_CACHE_DIR": str(self.directory / "cache")}
        with (
            (self.directory / "writes").open("wb") as writes,
            (self.directory / "writer.log").open("wb") as log,
        ):
            self._writer = subprocess.Popen(
                program, stdout=writes, stderr=log, cwd=ROOT, env=variables
            )

    def until_writes(self) -> float:
        """Return the monotonic time at which a write succeeds that has begun after this call."""
        called_s = time.monotonic()

        def second_write_s() -> float | None:
            assert self._writer.poll() is None, (self.directory / "writer.log").read_text()
            lines = (self.directory / "writes").read_text().split("\n")[:-1]
            later = [time_s for time_s in map(float, lines) if time_s > called_s]
            return later[1] if len(later) > 1 else None

        return until(second_write_s, "a write", timeout_s=240)


if __name__ == "__main__":
    _keep_writing(sys.argv[1])

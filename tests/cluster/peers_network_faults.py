"""Runs the log `peers` through long network faults, one at a time.

    unshare --net --ipc --pid --fork --kill-child --mount-proc \\
        .venv/bin/python tests/cluster/peers_network_faults.py /tmp/new-directory

Each host has a name, a keeper and a writing service. For each fault, the program prints the seconds
from its end until all members vote and all services write. It fails if that has waited for TCP, or
if a write is lost or doubled. Only etcd 3.5 and newer depend on the keepers for that.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import math
import re
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

from dengine_sm_etcd._peers.addresses import Port, port_of
from dengine_sm_etcd._peers.cluster import Cluster
from dengine_sm_etcd._peers.options import PeersLogOptions, url_options
from dengine_sm_etcd._peers.secret import read_secret
from namespaces import Network
from resolver import SLOW_S, Resolver
from services import Service, stop_and_check, wait_for_writes

sys.path.append(str(Path(__file__).parents[1]))
from support.peers import processes_with
from support.polling import until

FAULTS = [
    "new-address",
    "forgotten-connections",
    "cut-one-30",
    "cut-all-30",
    "cut-one-150",
    "cut-all-150",
    "slow-dns-60",
]
_PORT = 9379
_PATIENCE_S = 60
"""TCP needs at least 90 s to give up a connection that is dead for good."""
_LEAST_S = 15
"""What a recovery may take even if TCP retransmits sooner."""
_LOOK_S = 3
"""The last look at the members has to end before TCP retransmits."""
_OLD_PATIENCE_S = 300
_STUCK = re.compile(r"timer:\(on,(?:(\d+)min)?(?:(\d+)(?:sec|\.\d+ms))?(?:\d+ms)?,([5-9]|\d\d)\)")
"""How `ss` shows the time until the next retransmission, after five or more in vain."""


class Peer:
    """A host with its keeper and its service."""

    def __init__(self, name, host, url, directory, python):
        self.name = name
        self.host = host
        self.listed = f"{name}:{_PORT}"
        self.is_old = python != sys.executable
        self.service = Service(name, host, url, directory, python)

        self._data = directory / name / "log"
        self._data.mkdir()
        self._command = [*host.enter, python, "-Pm", "dengine_sm.cli", "peers"]
        self._url = f"{url}&data={self._data}&me={name}"

    def init(self):
        subprocess.run([*self._command, "init", self._url], check=True, capture_output=True)

    def start_keeper(self, bind):
        url = f"{self._url}&bind={bind}" if bind else self._url
        with self._data.with_name("keeper.log").open("w") as log:
            subprocess.Popen([*self._command, "member", url], stdout=log, stderr=log)

    def member(self):
        return next(processes_with(f"--data-dir={self._data}/"), None)

    def retransmissions_s(self):
        """Return for each stuck Raft stream when TCP will try it again."""
        streams = self.host.run(
            f"ss -Htno state established sport {port_of(self.listed, Port.RAFT)}"
        )
        return [60 * int(one[1] or 0) + int(one[2] or 0) for one in _STUCK.finditer(streams)]


class Hosts:
    """The cluster and its faults, each of which returns at its end."""

    def __init__(self, directory, size, old_python):
        self._network = Network()
        self._resolver = Resolver()

        names = [f"host{number}.test" for number in range(size)]
        pythons = [sys.executable] * (size - 1) + [old_python or sys.executable]
        self.url = f"peers://{','.join(names)}/shop?secret_file={directory}/secret"

        self.peers = []
        for name, python in zip(names, pythons, strict=True):
            host = self._network.add_host()
            self._resolver.addresses[name] = host.address
            self.peers.append(Peer(name, host, self.url, directory, python))
        self.services = [one.service for one in self.peers]

    def start(self, bind):
        self.peers[0].init()
        for peer in self.peers:
            peer.start_keeper(bind)
        self.until_voting(self.peers, _OLD_PATIENCE_S)

        for service in self.services:
            service.start(1)
        wait_for_writes(self.services)

    def roles(self):
        """Return "leader" or "follower" for each peer, or an empty text if it does not vote."""

        async def ask():  # on new connections, which no fault has hit
            options = PeersLogOptions(**url_options(self.url))
            async with Cluster(options, read_secret(options.secret_file), 1.5) as cluster:
                return await asyncio.gather(*(cluster.role(one.listed) for one in self.peers))

        return dict(zip(self.peers, asyncio.run(ask()), strict=True))

    def until_voting(self, peers, patience_s):
        def all_vote():
            roles = self.roles()
            return all(roles[one] for one in peers)

        names = ", ".join(one.name for one in peers)
        until(all_vote, f"the votes of {names}", timeout_s=patience_s, interval_s=0.3)

    def fault(self, name):
        """Return the fault of a name, whose last part may give its seconds."""
        kind, _, seconds = name.rpartition("-")
        lasting = {"cut-one": self._cut_one, "cut-all": self._cut_all, "slow-dns": self._slow_dns}
        if kind in lasting:
            return partial(lasting[kind], float(seconds))
        return {"new-address": self._move, "forgotten-connections": self._forget}[name]

    def _follower(self):
        """Choose a host of this release. The others go on without noticing a follower's loss."""

        def followers():
            return [
                one for one, role in self.roles().items() if role == "follower" and not one.is_old
            ]

        return until(followers, "a follower", interval_s=0.3)[0]

    def _move(self):
        peer = self._follower()
        self._network.move(peer.host)
        self._resolver.addresses[peer.name] = peer.host.address

    def _forget(self):
        for peer in self.peers:
            peer.host.drop_connections()

    def _cut_one(self, seconds):
        self._cut([self._follower()], seconds)

    def _cut_all(self, seconds):
        self._cut(self.peers, seconds)

    def _cut(self, peers, seconds):
        for peer in peers:
            peer.host.cut("from", "to")
        began_s = time.monotonic()
        time.sleep(seconds)

        for peer in self.peers:
            has_written = bool(peer.service.writes(began_s))
            assert has_written == (peer not in peers), f"has {peer.name} written? {has_written}"
        for peer in peers:
            peer.host.heal()

    def _slow_dns(self, seconds):
        """A member has to connect again while each lookup is slow, and all services must write."""
        member = self._follower().member()
        self._resolver.delay_s = SLOW_S
        member.kill()
        time.sleep(seconds)

        wait_for_writes(self.services)
        self._resolver.delay_s = 0.0


def measure(hosts, name):
    """Run a fault, and return the figures of the recovery."""
    members = {one: one.member() for one in hosts.peers}
    hosts.fault(name)()
    ended_s = time.monotonic()

    waits_s = [wait_s for one in hosts.peers for wait_s in one.retransmissions_s()]
    tcp_s = min(waits_s, default=math.inf) if name.startswith("cut") else math.inf
    report = {"fault": name}
    if math.isfinite(tcp_s):
        report["tcp_retransmits_s"] = tcp_s

    new = [one for one in hosts.peers if not one.is_old]
    try:
        hosts.until_voting(new, min(max(tcp_s - _LOOK_S, _LEAST_S), _PATIENCE_S))
    except AssertionError as exc:
        sys.exit(f"after {name}, the members wait for TCP: {exc}")
    report["votes_s"] = round(time.monotonic() - ended_s, 1)

    if new != hosts.peers:
        hosts.until_voting(hosts.peers, _OLD_PATIENCE_S)
        report["old_host_votes_s"] = round(time.monotonic() - ended_s, 1)

    report["writes_s"] = max(one.wait_for_write(ended_s) for one in hosts.services)
    report["restarted"] = [one.name for one, member in members.items() if one.member() != member]
    return report


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("directory", type=Path, help="for the data and logs; it must not exist")
    add("--faults", nargs="+", default=FAULTS, metavar="KIND", help=f"default: {' '.join(FAULTS)}")
    add("--hosts", type=int, choices=[3, 5], default=3)
    add("--bind", metavar="ADDRESS", help="of the keepers; without it, they follow their names")
    add("--old-python", metavar="PATH", help="runs the last host, with an earlier release")
    options = parser.parse_args()

    directory = options.directory.resolve()
    directory.mkdir()
    hosts = Hosts(directory, options.hosts, options.old_python)
    hosts.start(options.bind)

    for name in options.faults:
        print(json.dumps(measure(hosts, name)), flush=True)
        wait_for_writes(hosts.services)
        time.sleep(5)  # the members open the rest of their streams, and the keepers see the votes
    print(json.dumps({"writes": stop_and_check(hosts.services, hosts.url, directory)}))


if __name__ == "__main__":
    main()

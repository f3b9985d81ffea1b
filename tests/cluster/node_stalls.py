"""Measures how long one node stalls after long faults on the way to its log.

    unshare --net --ipc --pid --fork --kill-child --mount-proc \\
        .venv/bin/python tests/cluster/node_stalls.py postgres writing /tmp/new-directory

The node finds its server by name. A writing node has recovered with its first acknowledged write.
An idle node has recovered when it has applied a record that was appended at the fault's end.

The program prints the seconds for each fault. It fails if the node has not recovered within 90 s,
has logged an exception that nobody retrieved, or has lost or doubled a write.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import secrets
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

from namespaces import Network
from resolver import SLOW_S, Resolver
from services import PATIENCE_S, Service, stop_and_check

from dengine_sm.kv import Put, encode_command
from dengine_sm.log._records import pack_commands
from dengine_sm.log.store import Place
from dengine_sm.plugin_support import RetryPolicy, log_options
from dengine_sm.plugins import LogBackend, find

sys.path.append(str(Path(__file__).parents[1]))
from support.polling import until

_NAME = "log.test"
_PORT = 7000
_EVERYWHERE = "0.0.0.0"


def start_postgres(directory):
    from dengine_sm_postgres._local import LocalServer

    server = LocalServer(directory, _PORT)
    server.create()
    with (directory / "data/pg_hba.conf").open("a") as rules:
        rules.write("host all all all password\n")
    server.start(listen_addresses=_EVERYWHERE, dynamic_shared_memory_type="mmap")
    return server.dsn().replace("127.0.0.1", _NAME)


def start_etcd(directory):
    from dengine_sm_etcd._local import LocalCluster

    cluster = LocalCluster(directory, _PORT, size=1)
    (port,) = cluster.ports
    cluster.start_member(0, f"--listen-client-urls=http://{_EVERYWHERE}:{port}")
    until(cluster.is_ready, "etcd", interval_s=0.2)
    return f"etcd://{_NAME}:{port}"


def start_nats(directory):
    from dengine_sm_nats._local import configure_server, local_options, start_server
    from dengine_sm_nats.servers import monitor

    config = configure_server(directory, 0, 1, _PORT)
    config.write_text(config.read_text().replace("127.0.0.1", _EVERYWHERE))
    start_server(config)

    (server,), (monitoring,) = local_options(_PORT, 1).values()
    until(lambda: monitor(monitoring, "/healthz").get("status") == "ok", "NATS", interval_s=0.2)
    return f"{server}?replicas=1&monitoring={monitoring}".replace("127.0.0.1", _NAME)


def start_peers(directory):
    from support.peers import Peers

    return Peers(directory, _PORT, name=_NAME).found().url()


LOGS = {"postgres": start_postgres, "etcd": start_etcd, "nats": start_nats, "peers": start_peers}


class Follower:
    """`follower.py` on a host of its own."""

    def __init__(self, log, host, url, directory):
        self._backend = find(LogBackend, log)
        self._options = log_options(log, url)
        self._directory = directory / "idle"
        self._directory.mkdir()

        program = Path(__file__).with_name("follower.py")
        command = [*host.enter, sys.executable, program, url, self._directory / "data"]
        with (
            (self._directory / "indexes").open("w") as stdout,
            (self._directory / "service.log").open("w") as stderr,
        ):
            self._process = subprocess.Popen(command, stdout=stdout, stderr=stderr)
        until(self._indexes, "the start of the node", interval_s=0.1)

    def _indexes(self):
        assert self._process.poll() is None, "the node has ended"
        return (self._directory / "indexes").read_text().split()

    def wait_for_record(self, since_s):
        """Append a record, and return the seconds from `since_s` until the node has applied it."""
        known = self._indexes()
        asyncio.run(self._append())

        until(lambda: self._indexes() != known, "a record", timeout_s=PATIENCE_S, interval_s=0.1)
        return round(time.monotonic() - since_s, 2)

    async def _append(self):
        key = 1 + secrets.randbits(62)
        times = time.time_ns() // 10**6, 0
        data = pack_commands(key, times, [encode_command(Put(b"key", b"value"))])

        store = self._backend.factory(self._directory / "appender", self._options).store
        retry = RetryPolicy(PATIENCE_S)
        try:
            await store.open("")
            await retry.call("append", partial(store.append, key, "log", data, Place()))
        finally:
            await store.close()


class Faults:
    """Each fault returns at its end, from which the node could reach the server."""

    def __init__(self):
        self._network = Network()
        self._resolver = Resolver()
        self._resolver.addresses[_NAME] = self._network.add_server_address()
        self.host = self._network.add_host()

        self.by_name = {
            "cut-30": partial(self._cut, 30),
            "cut-150": partial(self._cut, 150),
            "new-address-of-node": partial(self._network.move, self.host),
            "new-address-of-server": self._move_server,
            "forgotten-connections": self.host.drop_connections,
            "slow-dns": self._reconnect_with_slow_dns,
        }

    def _cut(self, seconds):
        self.host.cut("from", "to")
        time.sleep(seconds)
        self.host.heal()

    def _move_server(self):
        old = self._resolver.addresses[_NAME]
        self._resolver.addresses[_NAME] = self._network.add_server_address()
        self._network.remove_server_address(old)

    def _reconnect_with_slow_dns(self):
        """The lookups stay slow until `repair`."""
        self._resolver.delay_s = SLOW_S
        self.host.drop_connections()

    def repair(self):
        self._resolver.delay_s = 0.0


def run(log, role, directory, names):
    faults = Faults()
    url = LOGS[log](directory / "servers")

    if role == "idle":
        wait = Follower(log, faults.host, url, directory).wait_for_record
    else:
        service = Service(role, faults.host, url, directory)
        service.start(1)
        wait = service.wait_for_write
    wait(time.monotonic())

    for name in names or faults.by_name:
        time.sleep(5)  # the node settles, and an idle one becomes quiet again
        faults.by_name[name]()
        print(json.dumps({"fault": name, "stall_s": wait(time.monotonic())}), flush=True)
        faults.repair()

    if role == "writing":
        stop_and_check([service], url, directory)
    output = (directory / role / "service.log").read_text()
    assert "never retrieved" not in output, "the node has logged an exception that nobody retrieved"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("log", choices=LOGS)
    parser.add_argument("role", choices=["writing", "idle"])
    parser.add_argument("directory", type=Path, help="for the data and logs; it must not exist")
    parser.add_argument("--faults", nargs="+", metavar="KIND", help="only these, in this order")
    options = parser.parse_args()

    options.directory.mkdir()
    run(options.log, options.role, options.directory.resolve(), options.faults)


if __name__ == "__main__":
    main()

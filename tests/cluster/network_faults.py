"""Runs a `Machine` on four hosts, through network faults and a rolling deploy.

    unshare --net --ipc --pid --fork --kill-child --mount-proc \\
        .venv/bin/python tests/cluster/network_faults.py postgres /tmp/new-directory

It prints the seconds that each host took to write again. It fails if a host took more than the
promised 10 s, if a write failed during the deploy, or if one is lost or doubled.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from pathlib import Path

from namespaces import SERVERS, Network
from services import Service, stop_and_check, wait_for_writes

sys.path.append(str(Path(__file__).parents[1]))
from support.polling import until

CUTS = {"silent": ("from", "to"), "unheard": ("from",), "unanswered": ("to",)}
"""The packets that each host loses. A write of the last host may commit without its knowledge."""
_PORT = 7000


def start_postgres(directory):
    from dengine_sm_postgres._local import LocalServer

    server = LocalServer(directory, _PORT)
    server.create()
    with (directory / "data/pg_hba.conf").open("a") as rules:
        rules.write("host all all all password\n")
    server.start(listen_addresses=SERVERS, dynamic_shared_memory_type="mmap")
    return server.dsn().replace("127.0.0.1", SERVERS)


def start_etcd(directory):
    from dengine_sm_etcd._local import LocalCluster

    cluster = LocalCluster(directory, _PORT)
    addresses = [f"{SERVERS}:{port}" for port in cluster.ports]
    for number, port in enumerate(cluster.ports):
        listen = f"--listen-client-urls=http://{addresses[number]},http://127.0.0.1:{port}"
        cluster.start_member(number, listen, f"--advertise-client-urls=http://{addresses[number]}")
    until(cluster.is_ready, "etcd")
    return f"etcd://{','.join(addresses)}"


def start_nats(directory):
    from dengine_sm_nats._local import configure_server, local_options, start_server
    from dengine_sm_nats.servers import monitor

    for number in range(3):
        config = configure_server(directory, number, 3, _PORT)
        config.write_text(config.read_text().replace("127.0.0.1", SERVERS))
        start_server(config)
    servers, monitoring = (
        ",".join(addresses).replace("127.0.0.1", SERVERS)
        for addresses in local_options(_PORT).values()
    )
    for address in monitoring.split(","):
        until(lambda one=address: monitor(one, "/healthz").get("status") == "ok", "NATS")
    return f"nats://{servers.replace('nats://', '')}?monitoring={monitoring}"


def start_peers(directory):
    from support.peers import Peers

    return Peers(directory, _PORT, name=SERVERS).found().url()


LOGS = {"postgres": start_postgres, "etcd": start_etcd, "nats": start_nats, "peers": start_peers}


def cut_and_heal(services, cut_s):
    """Cut all hosts but the first, which has to keep writing."""
    connected, *others = services
    for service in others:
        service.host.cut(*CUTS[service.name])
    start_s = time.monotonic()
    since_s = {connected: start_s}
    time.sleep(cut_s)
    for service in others:
        assert service.writes(start_s) == [], f"{service.name} wrote while it was cut off"
        service.host.heal()
        since_s[service] = time.monotonic()
    return {service.name: service.wait_for_write(since_s[service]) for service in services}


def drop_connections(services):
    since_s = {}
    for service in services:
        service.host.drop_connections()
        since_s[service] = time.monotonic()
    return {service.name: service.wait_for_write(since_s[service]) for service in services}


def deploy(services):
    """Restart one host after the other with the second release; return the failed attempts."""
    start_s = time.monotonic()
    for service in services:
        service.stop()
        service.start(2)
        wait_for_writes(services)
    return [one for service in services for one in service.attempts(start_s) if "error" in one]


def run(log, directory, cut_s):
    network = Network()
    url = LOGS[log](directory / "servers")
    services = [Service(name, network.add_host(), url, directory) for name in ("connected", *CUTS)]
    for service in services:
        service.start(1)
    wait_for_writes(services)

    report = {"after_cut_s": cut_and_heal(services, cut_s)}
    report["after_dead_connections_s"] = drop_connections(services)
    report["failed_in_deploy"] = deploy(services)

    return report | {"writes": stop_and_check(services, url, directory)}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("log", choices=LOGS)
    parser.add_argument("directory", type=Path, help="for the data and logs; it must not exist")
    parser.add_argument("--cut", type=float, default=60, metavar="SECONDS")
    parser.add_argument(
        "--within", type=float, default=10, metavar="SECONDS", help="the limit for writing again"
    )
    options = parser.parse_args()
    options.directory.mkdir()
    report = run(options.log, options.directory.resolve(), options.cut)
    print(json.dumps(report))
    slowest_s = max(*report["after_cut_s"].values(), *report["after_dead_connections_s"].values())
    if slowest_s > options.within:
        sys.exit(f"a host wrote again after {slowest_s} s, expected at most {options.within:g} s")
    if report["failed_in_deploy"]:
        sys.exit("writes failed during the deploy")


if __name__ == "__main__":
    main()

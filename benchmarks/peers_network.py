"""How soon a cluster of peers recovers after a network fault has ended.

    python -m benchmarks.peers_network [--runs 5] [--scratch DIR]

It needs root and iproute2, runs the `etcd` on PATH, and changes only namespaces of its own.

Each run takes four minutes. It starts three keepers with `bind=0.0.0.0`, and an application on the
first host, which is a follower whenever a fault begins. That cluster goes through four faults:

1. The first host gets a new address, and its name leads there at once.
2. The same happens again, and the leader is killed 3 s later. The time counts from the kill.
3. The first host is cut off for 150 s.
4. All hosts are cut off from each other for 30 s.

The run fails if the application finds that a write was lost or doubled.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from pathlib import Path

from benchmarks.measure import command_line, report
from benchmarks.peers_network_hosts import ISOLATED, ROOT, Hosts, until

_RUNS = 5
_SETTLE_S = 3.0
_VICTIM = "host1"
_LEADER = "host2"


def _until_it_votes(hosts: Hosts) -> None:
    until(lambda: hosts.role(_VICTIM), f"{_VICTIM} to vote", timeout_s=240)


def _new_address(hosts: Hosts) -> float:
    hosts.change_address(_VICTIM)
    hosts.publish_names()
    ended_s = time.monotonic()

    _until_it_votes(hosts)
    return time.monotonic() - ended_s


def _new_address_and_kill(hosts: Hosts) -> float:
    hosts.change_address(_VICTIM)
    hosts.publish_names()
    time.sleep(3)
    hosts.kill(_LEADER)
    ended_s = time.monotonic()

    written_s = hosts.until_writes()
    hosts.start(_LEADER)
    return written_s - ended_s


def _cut_one(hosts: Hosts) -> float:
    with hosts.cut(_VICTIM):
        time.sleep(150)
    ended_s = time.monotonic()

    _until_it_votes(hosts)
    return time.monotonic() - ended_s


def _cut_all(hosts: Hosts) -> float:
    with hosts.cut(*hosts.names):
        time.sleep(30)
    ended_s = time.monotonic()

    return hosts.until_writes() - ended_s


_FAULTS = {
    "a member with a new address votes": _new_address,
    "writes go on, if the leader is killed 3 s after that change": _new_address_and_kill,
    "a member votes after a cut of 150 s": _cut_one,
    "writes go on after all were cut off for 30 s": _cut_all,
}


def _one_run(directory: Path) -> dict[str, float]:
    hosts = Hosts(directory)
    hosts.start(*hosts.names)
    hosts.start_writer(_VICTIM, hosts.client_url)

    times_s = {}
    for title, fault in _FAULTS.items():
        hosts.make_leader(_LEADER)
        hosts.until_writes()
        time.sleep(_SETTLE_S)
        times_s[title] = fault(hosts)

    hosts.until_all_vote()
    return times_s


def _isolated_run(directory: Path) -> dict[str, float]:
    directory.mkdir()
    program = [*ISOLATED, sys.executable, "-m", "benchmarks.peers_network", f"--inside={directory}"]
    return dict(json.loads(subprocess.check_output(program, cwd=ROOT)))


def run(directory: Path, runs: int = _RUNS) -> None:
    """Print the worst and the best time for each fault."""
    results = [_isolated_run(directory.absolute() / str(one)) for one in range(runs)]
    for title in _FAULTS:
        times_s = [one[title] for one in results]
        cells = {"Worst": f"{max(times_s):.1f} s", "Best": f"{min(times_s):.1f} s"}
        report("network", title, cells)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.peers_network", description=__doc__)
    parser.add_argument("--runs", type=int, default=_RUNS)
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    with command_line(parser) as (scratch, asked):
        if asked.inside:
            print(json.dumps(_one_run(asked.inside)))
        else:
            run(scratch, asked.runs)

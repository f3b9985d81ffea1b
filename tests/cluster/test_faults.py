"""Short fault runs on each shared log, and the checker of their histories."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from cluster import namespaces
from cluster.linearizability import Operation, first_contradiction
from cluster.small_disks import why_unavailable
from support.effort import EFFORT
from support.logs import skip_without_servers

FAULTS = {
    ("key", "etcd"): "kill-leader partition-servers wipe-node kill-node",
    ("key", "nats"): "partition-servers kill-node",
    ("application", "nats"): "partition-servers kill-node-in-turn",
    ("key", "postgres"): "promote-beside-primary promote-after-kill freeze-node partition-node",
    ("application", "postgres"): "promote-after-kill kill-node partition-node wipe-node",
    ("custom", "postgres"): "promote-after-kill kill-node freeze-node wipe-node",
    ("key", "peers"): "kill-etcd cut-to-host wipe-wal restore-disk change-size kill-node",
    ("application", "peers"): "kill-leader freeze-etcd cut-from-host wipe-disk",
    ("queue", "peers"): "kill-leader upgrade-node",
}
REPEATS = ("key", "nats"), ("application", "postgres"), ("custom", "postgres"), ("key", "peers")
"""The other runs have each log, keys and a `Machine`, and faults like those of these."""


def run_faults(workload, log, kinds):
    skip_without_servers(log)
    command = [sys.executable, Path(__file__).with_name(f"{workload}_faults.py"), "--log", log]
    command += ["--seconds", "0", "--seed", "1", "--json", "--faults", *kinds]
    command += ["--pause", "0.2" if EFFORT == 1 else "0.05"]

    finished = subprocess.run(command, capture_output=True, text=True, check=False)

    assert finished.returncode == 0, finished.stdout + finished.stderr
    assert dict.fromkeys(kinds, 1) == json.loads(finished.stdout)["faults"]


def marked_run(workload, log):
    marks = [pytest.mark.exhaustive] if (workload, log) in REPEATS else []
    # To etcd, the queue's run is like that of the application, with fewer faults.
    if log == "peers" and workload != "queue":
        marks.append(pytest.mark.newer_etcd)
    return pytest.param(workload, log, marks=marks)


@pytest.mark.slow
@pytest.mark.parametrize(("workload", "log"), [marked_run(*one) for one in FAULTS])
def test_what_clients_are_told_holds_while_things_fail(workload, log):
    run_faults(workload, log, FAULTS[workload, log].split())


@pytest.mark.slow
def test_a_full_disk_of_a_peer_loses_nothing_and_heals_when_it_has_space():
    if reason := why_unavailable():
        pytest.skip(reason)

    run_faults("key", "peers", ["fill-disk"])


@pytest.mark.slow
@pytest.mark.newer_etcd
@pytest.mark.timeout(600)
def test_peers_recover_from_network_faults_without_waiting_for_tcp(tmp_path):
    skip_without_servers("peers")
    if reason := namespaces.why_unavailable():
        pytest.skip(reason)
    if re.match(r"etcd Version: 3\.4\.", subprocess.check_output(["etcd", "--version"], text=True)):
        pytest.skip("needs etcd 3.5 or newer; 3.4 replaces its stuck streams by itself")

    # After a cut of 60 s, TCP retransmits only 40 s later.
    faults = ["new-address", "forgotten-connections", "cut-all-60"]
    program = Path(__file__).with_name("peers_network_faults.py")
    command = [*namespaces.ISOLATED, sys.executable, program, tmp_path / "run", "--faults", *faults]

    finished = subprocess.run(command, capture_output=True, text=True, check=False)

    logs = [f"--- {one}\n{one.read_text()[-3000:]}" for one in tmp_path.glob("run/*/keeper.log")]
    assert finished.returncode == 0, "\n".join([finished.stdout, finished.stderr, *logs])
    *recoveries, journal = map(json.loads, finished.stdout.splitlines())
    assert faults == [one["fault"] for one in recoveries]
    assert journal["writes"] > 0
    print(finished.stdout)


def write(value, call, *returned):
    return Operation("write", b"k", call, *returned, value=value)


def read(value, call):
    return Operation("read", b"k", call, call + 1, value)


def failed_swap(expected, call):
    return Operation("cas", b"k", call, call + 1, f"new at {call}", expected, matched=False)


@pytest.mark.parametrize(
    ("history", "is_linearizable"),
    [
        ([write("a", 0, 1), write("b", 2, 9), read("a", 3), read("b", 5)], True),
        ([write("a", 0, 1), write("b", 2, 3), read("a", 4)], False),
        ([write("a", 0, 1), write("b", 2, 9), read("b", 3), read("a", 5)], False),
        ([write("a", 0), write("b", 1, 2), read("b", 3), read("a", 5)], True),
        ([write("a", 0), read("a", 1), write("b", 3, 4), read("a", 5)], False),
        ([read("a", 0), write("a", 2)], False),
        ([write("a", 0, 1), failed_swap("a", 2)], False),
        ([write("a", 0, 1), write("b", 2), failed_swap("a", 3)], True),
        ([write("a", 0, 1), write("b", 2), failed_swap("a", 3), read("a", 5)], False),
    ],
)
def test_the_checker_accepts_only_linearizable_histories(history, is_linearizable):
    assert is_linearizable == (first_contradiction(history) is None)

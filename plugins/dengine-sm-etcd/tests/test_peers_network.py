"""Keepers in network namespaces, through the faults of `peers_network.py`."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from cluster.namespaces import ISOLATED, why_unavailable
from dengine_sm_etcd._peers.program import program_at, program_path
from support.peers import skip_without_etcd

ROOT = Path(__file__).parents[3]

pytestmark = [pytest.mark.slow, pytest.mark.newer_etcd]


@pytest.fixture
def run(tmp_path):
    skip_without_etcd()
    if reason := why_unavailable():
        pytest.skip(reason)

    def run(name, *arguments):
        program = Path(__file__).with_name("peers_network.py")
        done = subprocess.run(
            [*ISOLATED, sys.executable, program, name, tmp_path, *arguments],
            env=os.environ | {"PYTHONPATH": os.pathsep.join([str(ROOT), *sys.path])},
            capture_output=True,
            text=True,
            check=False,
            timeout=280,
        )
        if done.returncode:
            files = sorted([*tmp_path.glob("*.log"), *tmp_path.glob("*/keeper.log")])
            ends = [f"--- {file}\n{file.read_text()[-3000:]}" for file in files]
            pytest.fail("\n".join([done.stderr, *ends]), pytrace=False)

    return run


@pytest.fixture
def new_etcd(run):
    if program_at(program_path()).minor < 5:
        pytest.skip("needs etcd 3.5 or newer, because 3.4 replaces its streams by itself")


@pytest.fixture
def shaping():
    if not (shutil.which("nft") and shutil.which("tc")):
        pytest.skip("needs nft and tc; on Debian: apt-get install nftables iproute2")


@pytest.mark.usefixtures("new_etcd")
def test_a_stuck_member_is_restarted_once_it_can_reach_a_host_and_votes_when_that_is_logged(run):
    run("restart_stuck_members")


def test_an_applications_keeper_follows_its_name_and_waits_while_the_lookup_fails(run):
    run("move_an_applications_keeper")


@pytest.mark.exhaustive
@pytest.mark.usefixtures("new_etcd", "shaping")
@pytest.mark.parametrize(("size", "family"), [("3", "ipv4"), ("5", "ipv6")])
@pytest.mark.parametrize("name", ["spare_members", "spare_a_receiver"])
def test_no_member_is_restarted_needlessly(name, size, family, run):
    run(name, size, family)


@pytest.mark.exhaustive
@pytest.mark.usefixtures("new_etcd", "shaping")
def test_a_path_that_drops_large_packets_causes_no_quick_loop_of_restarts(run):
    run("drop_large_packets")

"""Three servers and three nodes, as users start them."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner
from dengine_sm_nats.servers import monitor
from support.cli import cli

from dengine_sm.cli._cluster import cluster
from dengine_sm.errors import StorageError
from dengine_sm.files import DirectoryLock

PROGRAM = [sys.executable, "-m", "dengine_sm.cli"]
FAULT_RUNS = Path(__file__).parents[3] / "tests" / "cluster"
CONFIG_OF_THE_FIRST_PREVIEW = """
[node]
name = "node-2"
max_in_flight = 8192

[state_machine]
backend = "sqlite"
validate = "preflight"

[snapshot]
every_seconds = "off"
"""


def dengine_sm(*arguments: str) -> str:
    return cli(*arguments).stdout


@pytest.mark.slow
def test_cluster_up_goes_on_at_the_same_addresses_with_the_same_users(
    tmp_path: Path, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    for variable in ("DENGINE_SM__SERVER__ROOT_TOKEN", "DENGINE_SM_TOKEN"):
        monkeypatch.setenv(variable, "`user add` needs a login as root")
    seen = []
    for start in range(2):
        up = [*PROGRAM, "cluster", "up", "--dir", str(tmp_path), "--port", str(port)]
        with subprocess.Popen(up, stdout=subprocess.PIPE, text=True) as cluster:
            assert cluster.stdout is not None
            addresses: set[str] = set()
            while len(addresses) < 3:
                line = cluster.stdout.readline()
                assert line, "the cluster has ended"
                addresses.update(re.findall(r"ready: .* listening on (\S+)", line))
            seen.append(sorted(addresses))
            if start == 0:
                dengine_sm("put", "--target", seen[0][0], "greeting", "hello")
                dengine_sm("user", "add", "--target", seen[0][0], "shop", "--role", "read:")
            assert dengine_sm("get", "--target", seen[0][2], "greeting").strip() == "hello"
            assert dengine_sm("user", "list", "--target", seen[0][2]).split() == ["shop", "read:"]
            if start == 0:
                cluster.terminate()
                assert cluster.wait(30) == 0
            else:
                cluster.kill()  # nothing may stay behind
                assert cluster.stdout.read() == ""
    assert seen[0] == seen[1] == [f"127.0.0.1:{port + number}" for number in range(3)]


@pytest.mark.slow
def test_cluster_up_keeps_the_first_layout_and_prints_json(tmp_path: Path, port: int) -> None:
    (tmp_path / "servers").mkdir()
    (tmp_path / "servers" / "cluster-name").write_text("first")
    (tmp_path / "node-2").mkdir()
    (tmp_path / "node-2" / "node.toml").write_text(CONFIG_OF_THE_FIRST_PREVIEW)
    up = [*PROGRAM, "cluster", "up", "--dir", str(tmp_path), "--port", str(port), "--json"]
    up += ["--nodes", "2"]

    with subprocess.Popen(up, stdout=subprocess.PIPE, text=True) as cluster:
        try:
            events = [json.loads(cluster.stdout.readline()) for _ in range(6)]
        finally:
            cluster.terminate()

    assert [one["event"] for one in events] == [*["server"] * 3, "node", "node", "ready"]
    backends = {one["name"]: one["backend"] for one in events[3:5]}
    assert backends == {"node-1": "file", "node-2": "sqlite"}
    assert (tmp_path / "servers/n0/jetstream/A/streams/dengine").is_dir()
    assert (tmp_path / "node-1/data/STATE").exists()


@pytest.mark.slow
def test_cluster_up_stores_a_machine_in_the_backend(tmp_path: Path, port: int) -> None:
    up = [*PROGRAM, "cluster", "up", "--dir", str(tmp_path), "--port", str(port), "--json"]
    up += ["--nodes", "2", "--machine", "registers:Plain", "--backend", "sqlite"]

    with subprocess.Popen(up, stdout=subprocess.PIPE, cwd=FAULT_RUNS) as cluster:
        try:
            first, second = [json.loads(cluster.stdout.readline()) for _ in range(6)][3:5]
            dengine_sm("call", "--target", f"127.0.0.1:{port}", "write", "greeting", "hello")
            observed = dengine_sm("call", "--target", f"127.0.0.1:{port + 1}", "value", "greeting")
        finally:
            cluster.terminate()

    assert json.loads(observed) == "hello"
    assert first["backend"] == second["backend"] == "Registers on sqlite"


@pytest.mark.slow
def test_cluster_up_without_nodes_waits_for_healthy_servers(tmp_path: Path, port: int) -> None:
    up = [*PROGRAM, "cluster", "up", "--dir", str(tmp_path), "--port", str(port), "--json"]

    with subprocess.Popen([*up, "--nodes", "0"], stdout=subprocess.PIPE) as cluster:
        try:
            *servers, last = [json.loads(cluster.stdout.readline()) for _ in range(4)]
            health = [monitor(one["monitoring"], "/healthz").get("status") for one in servers]
        finally:
            cluster.terminate()

    assert last["event"] == "ready"
    assert health == ["ok"] * 3


def test_cluster_up_changes_nothing_of_a_running_cluster(tmp_path: Path) -> None:
    running = DirectoryLock(tmp_path)
    running.acquire()

    refused = CliRunner().invoke(cluster, ["up", "--dir", str(tmp_path), "--port", "9999"])

    assert isinstance(refused.exception, StorageError)
    assert [path.name for path in tmp_path.iterdir()] == ["LOCK"]
    running.release()

"""The main job needs no `Machine`: find a plugin, check it, run a node on it, and run the kit.

Each test starts processes in which importing some folders of the package fails.
"""

import os
import subprocess
import sys
import urllib.request
from contextlib import contextmanager

import pytest
from support.effort import EFFORT
from support.ports import free_port

pytestmark = pytest.mark.kernel

FINDER = """
import sys

class Finder:
    def find_spec(self, name, *_):
        if name in %s:
            raise ImportError(f"{name} was imported")

sys.meta_path.insert(0, Finder())
"""
TALLY = """
from dengine_sm import Rejected, SimpleStateMachine

class Tally(SimpleStateMachine):
    total = 0

    def apply(self, command):
        if not (command.isdigit() and len(command) < 9):
            raise Rejected("expected a number")
        self.total += int(command)
        return self.query(b"")

    def query(self, query):
        return b"%d" % self.total

    def save(self, path):
        path.write_text(str(self.total))

    def load(self, path):
        self.total = int(path.read_text())
"""
NODE = """
import asyncio, pathlib, typing
from dengine_sm import NodeBuilder, NodeConfig, Rejected
from dengine_sm.config import NodeSection
from tally import Tally

async def main():
    builder = NodeBuilder(NodeConfig(NodeSection(data_dir=pathlib.Path("data"))))
    async with builder.state_machine(Tally).build() as node:
        print((await node.propose(b"x")).value.decode())
        await (await node.open_session()).propose(b"2")
        await node.take_snapshot()
        await node.propose(b"1")
    async with builder.build() as node:
        print(int(await node.query_bytes(b"")))

asyncio.run(main())
print(*typing.get_type_hints(Rejected))
"""
CONNECT = """
from dengine_sm import CustomRejected, connect
from tally import Tally

with connect(Tally, "./data").serve() as primary, connect(Tally, "./data").serve() as other:
    primary.execute(b"1")
    print(int(other.execute(b"2")), int(primary.query(b"")))
    try:
        other.execute(b"x")
    except CustomRejected as rejection:
        print(type(rejection).__name__)
"""
CLI = "-m", "dengine_sm.cli"


class Without:
    """Runs Python in a directory, without some folders of the package."""

    def __init__(self, directory, *folders):
        names = [f"dengine_sm.{one}" for one in folders]
        (directory / "sitecustomize.py").write_text(FINDER % names)
        (directory / "tally.py").write_text(TALLY)
        self.options = {"cwd": directory, "env": os.environ | {"PYTHONPATH": str(directory)}}

    def run(self, *words, code=0):
        done = subprocess.run([sys.executable, *words], capture_output=True, **self.options)
        assert done.returncode == code, (done.stdout + done.stderr).decode()
        return (done.stderr if code else done.stdout).decode().strip()

    @contextmanager
    def serving(self, *words):
        address = f"127.0.0.1:{free_port()}"
        command = [sys.executable, *CLI, "run", "--listen", address, *words]
        with subprocess.Popen(command, stdout=subprocess.PIPE, **self.options) as node:
            try:
                assert node.stdout.readline().startswith(b"ready")
                yield address
            finally:
                node.kill()


@pytest.fixture
def python(tmp_path):
    return Without(tmp_path, "application")


def test_these_processes_cannot_import_a_machine(python):
    output = python.run("-c", "from dengine_sm import Machine", code=1)

    assert output.endswith("dengine_sm.application was imported")


def test_a_node_needs_only_the_kernel(tmp_path):
    later_tiers = "application kv server client _rpc _connect _tools _mirror cli"

    output = Without(tmp_path, *later_tiers.split()).run("-c", NODE)

    assert output.splitlines() == ["expected a number", "3", "message"]


def test_a_custom_machine_is_connected_to(python):
    assert python.run("-c", CONNECT).split() == ["3", "3", "CustomRejected"]


def test_a_custom_machine_is_served(python):
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with python.serving("--machine", "tally:Tally", "--target", "./data") as address:
        headers = {"content-type": "application/octet-stream"}
        request = urllib.request.Request(f"http://{address}/command", b"7", headers)

        with direct.open(request) as response:
            assert response.read() == b"7"
        with direct.open(f"http://{address}/metrics") as response:
            assert b"dengine_sm_" in response.read()


def test_a_plugin_is_selected_by_name_and_keeps_a_key_through_a_kill(python, tmp_path):
    (tmp_path / "node.toml").write_text('state_machine.backend = "sqlite"')

    with python.serving("--config", "node.toml") as address:
        python.run(*CLI, "put", "greeting", "hello", "--target", address)

    assert python.run(*CLI, "get", "greeting", "--target", "node.toml") == "hello"


@pytest.mark.slow
def test_the_kit_checks_a_plugin(python):
    kit = "conformance", "sqlite", "--profile", "quick" if EFFORT == 1 else "standard"
    checks = "-k", "apply_1 or snap_2", "-p", "no:cacheprovider"

    assert "2 passed" in python.run(*CLI, *kit, "--", *checks)

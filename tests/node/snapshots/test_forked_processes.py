"""Which whole programs fork for a snapshot, and what the child leaves alone."""

import json
import os
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest
from cli.log_urls import any_url, no_wait  # noqa: F401 - fixtures
from node.forkable_counters import Counter, Gate
from support.cli import cli
from support.peers import local_peers
from support.polling import until
from support.postgres import postgres_dsn  # noqa: F401 - a fixture

from dengine_sm import connect

pytestmark = pytest.mark.slow

BY_ITSELF = "by itself, while commands wait"
PREAMBLE = """
import contextvars, gc, os, tempfile, threading, time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from node.forkable_counters import Counter

def temporary_directory():
    return tempfile.TemporaryDirectory(dir=".", prefix="temporary")

class Plugin(Counter):
    pass
"""


def on_each_python(test):
    for mark in pytest.mark.every_python, pytest.mark.newest_python, pytest.mark.free_threaded:
        test = mark(test)
    return test


@pytest.fixture(autouse=True)
def gate(tmp_path, monkeypatch):
    paths = [str(Path(__file__).parents[2]), *filter(None, [os.getenv("PYTHONPATH")])]
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(paths))
    monkeypatch.setenv("GATE", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    return Gate()


@pytest.fixture
def url(postgres_dsn):  # noqa: F811 - the fixture
    return postgres_dsn


class Served:
    def __init__(self, process):
        self.process = process
        ready = process.stdout.readline()
        assert ready, errors()
        self.address = json.loads(ready)["listen"]

    def add(self):
        with connect(Counter, self.address) as db:
            db.execute(b"add")

    def add_and_save(self):
        self.add()
        cli("snapshot", "--target", self.address)


@contextmanager
def served(plugin="", *options, target="./data"):
    """Run the class `Plugin` of this source under `dengine-sm run`."""
    Path("plugin.py").write_text(PREAMBLE + plugin)
    tool = [sys.executable, "-W", "always::DeprecationWarning", "-m", "dengine_sm.cli"]
    words = ["run", "--target", target, "--machine", "plugin:Plugin", "--listen", "127.0.0.1:0"]
    command = [*tool, *words, "--json", "--log-level", "warning", *options]

    with (
        Path("errors").open("w") as stderr,
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=stderr) as process,
    ):
        try:
            yield Served(process)
        finally:
            process.kill()


def errors():
    return Path("errors").read_text()


def saved():
    return [file.read_bytes() for file in sorted(Path("data").glob("snapshots/*[0-9]/state"))]


def temporary_directories():
    return len([*Path().glob("temporary*")])


def has_ended(pid):
    with suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE  # init may be slow to reap
    return True


@contextmanager
def held_child(node, gate):
    """Yield the id of a child that is about to save."""
    gate.close()
    command = [sys.executable, "-m", "dengine_sm.cli", "snapshot", "--target", node.address]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as asking:
        try:
            until(gate.child)
            yield gate.child()
        finally:
            asking.kill()


@on_each_python
def test_run_serves_while_its_child_saves_and_a_stop_ends_the_child(gate):
    Path("backup").mkdir()
    with served("", "--backup", "./backup") as node:
        node.add()
        with held_child(node, gate) as child:
            node.add()
            node.process.terminate()

            assert node.process.wait() == 0

    assert not psutil.pid_exists(child)
    assert gate.child() == child
    assert saved()[-1] == b"2"
    assert BY_ITSELF not in errors()
    assert "DeprecationWarning" not in errors()


def test_a_child_outlasts_the_operator_who_has_asked_for_its_snapshot(gate):
    with served() as node:
        node.add()
        with held_child(node, gate):
            pass

        node.add()
        gate.open()
        until(lambda: saved() == [b"1"])


def test_requests_that_time_out_queue_up_no_snapshots(gate):
    with served() as node:
        node.add()
        with held_child(node, gate):
            node.add()
            for _ in range(3):
                assert cli(
                    "snapshot", "--target", node.address, "--timeout", 0.2, code=None
                ).exit_code

        gate.open()
        until(lambda: saved() == [b"1"])
        node.add_and_save()

    assert saved() == [b"1", b"3"]


def test_the_threads_of_a_log_on_a_server_allow_a_fork(gate, any_url):  # noqa: F811 - the fixture
    with served(target=any_url) as node:
        node.add_and_save()

    assert gate.child()
    assert BY_ITSELF not in errors()


WARM_UP = """
has_served = threading.Event()
thread = threading.Thread(target=has_served.wait)
thread.start()

class Plugin(Counter):
    def apply(self, command):
        if command == b"add":
            has_served.set()
            thread.join()
        return super().apply(command)
"""
"""A plugin whose thread runs while the log opens, and ends at the first command."""


def test_the_threads_of_peers_allow_a_fork(gate, tmp_path):
    with local_peers(tmp_path / "peers") as peers:
        peers.init()
        peers.start(1, 2)
        with served(WARM_UP, target=peers.url(0)) as node:
            node.add_and_save()

    assert gate.child()
    assert BY_ITSELF not in errors()


FOREIGN_THREADS = {
    "started at the import": (
        "'dengine-sm-flusher'",
        "threading.Thread(target=time.sleep, args=[999], name='dengine-sm-flusher').start()",
    ),
    "started by a command": (
        "'jobs_0'",
        """
pool = ThreadPoolExecutor(1, "jobs")

class Plugin(Counter):
    def apply(self, command):
        if command == b"add":
            return pool.submit(super().apply, command).result()
""",
    ),
    "unknown to threading": (
        "'number ",
        "import _thread; _thread.start_new_thread(lambda: time.sleep(999), ())",
    ),
}


@on_each_python
@pytest.mark.parametrize(("name", "plugin"), FOREIGN_THREADS.values(), ids=FOREIGN_THREADS)
def test_beside_a_foreign_thread_the_node_saves_by_itself_and_names_it_once(gate, name, plugin):
    with served(plugin) as node:
        node.add_and_save()
        node.add_and_save()

    assert saved() == [b"1", b"2"]
    assert gate.child() is None
    assert errors().count(BY_ITSELF) == 1
    assert f"because the process has the thread {name}" in errors()


def test_the_node_forks_again_once_a_foreign_thread_has_ended(gate):
    with served(WARM_UP) as node:
        with connect(Counter, node.address) as db:
            db.execute(b"another command")
        cli("snapshot", "--target", node.address)
        assert gate.child() is None

        node.add_and_save()
        assert gate.child()


@on_each_python
def test_the_child_of_a_killed_parent_dies_and_keeps_no_lock_or_port(gate):
    with served() as node:
        node.add()
        with held_child(node, gate) as child:
            os.kill(child, signal.SIGSTOP)
            node.process.kill()

    host, _, port = node.address.partition(":")
    socket.create_server((host, int(port))).close()
    until(lambda: has_ended(child))
    with connect(Counter, "./data").serve() as db:
        assert db.query(b"") == b"1"


@on_each_python
def test_a_limit_on_memory_that_only_the_child_reaches_loses_nothing():
    plugin = """
import resource

class Plugin(Counter):
    def in_child(self):
        assert Path("/proc/self/oom_score_adj").read_text() == "1000\\n"
        resource.setrlimit(resource.RLIMIT_AS, (1, 1))
        bytearray(1 << 30)
"""
    with served(plugin) as node:
        node.add_and_save()

    assert f"{BY_ITSELF}, because its child has failed: " in errors()
    assert "MemoryError" in errors()
    assert saved() == [b"1"]


def test_the_shipped_unit_outlasts_a_child_that_is_killed_for_memory():
    unit = Path(__file__).parents[3] / "deploy/dengine-sm.service"

    assert "OOMPolicy=continue" in unit.read_text().splitlines()


@on_each_python
def test_the_child_finalizes_nothing_of_its_parent(gate):
    plugin = """
class Local(threading.local):
    pass

local, derived = threading.local(), Local()
local.directory = temporary_directory()
derived.directory = temporary_directory()
variable = contextvars.ContextVar("variable")
variable.set(temporary_directory())
gc.freeze()

def start_a_collection():
    [[] for _ in range(100_000)]

os.register_at_fork(after_in_child=start_a_collection)

class Plugin(Counter):
    def apply(self, command):
        if command == b"add":
            gc.set_threshold(50_000)
            gc.collect()
            cycle = [temporary_directory()]
            cycle.append(cycle)
"""
    with served(plugin) as node:
        node.add_and_save()

        assert gate.child()
        assert temporary_directories() == 4


def test_a_users_process_forks_neither_while_it_serves_nor_at_its_stop(gate):
    with connect(Counter, "./data").serve() as db:
        db.execute(b"add")
        cli("snapshot", "--target", "./data")
        db.execute(b"add")

    assert saved() == [b"1", b"2"]
    assert gate.child() is None

"""A script that is alone with its node loads no protobuf, server or client, yet serves others."""

import json
import shutil
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest
from support.cli import cli

import dengine_sm
from dengine_sm import Machine, connect
from dengine_sm._connect.primary.servers import Servers

MACHINE = """
from dengine_sm import Machine, command, query

class Counter(Machine):
    total: int = 0

    @command
    def add(self, amount: int) -> None:
        self.total += amount

    @query
    def read(self) -> int:
        return self.total

def add(counter):
    counter.execute(Counter.add, 5)
    return counter.query(Counter.read)
"""
CUSTOM = """
from dengine_sm import SimpleStateMachine

class Counter(SimpleStateMachine):
    total = 0
    def apply(self, command): self.total += int(command)
    def query(self, query): return b"%d" % self.total
    def save(self, path): path.write_text(str(self.total))
    def load(self, path): self.total = int(path.read_text())

def add(counter):
    counter.execute(b"5")
    return int(counter.query(b""))
"""
BEGINNING = """
import os, sys, threading, time
from dengine_sm import ClientError, connect
from dengine_sm._connect import late_imports
from counter import Counter, add

late_imports._DELAY_S = {delay_s}

def is_ready(counter):
    while True:
        try:
            return counter.status()["ready"]
        except ClientError as error:  # on a loaded host, the probe's short timeout may pass
            if error.code != "DEADLINE_EXCEEDED":
                raise

def loaded():
    packages = "google h11 hpack dengine_sm._rpc.api dengine_sm.client".split()
    found = [package for package in packages if package in sys.modules]

    # `connect` uses these small parts of the server for its own node too.
    shared = {{"_key_value", "_key_value.errors", "_application", "_application.encoded_query"}}
    parts = {{name.partition("dengine_sm.server.")[2] for name in [*sys.modules]}}
    if parts - shared - {{""}}:
        found.append("dengine_sm.server")
    return found
"""
# Local queries report their metrics to the node after a second, which a slow host may reach.
WITHOUT_REPORTS = """
from dengine_sm._connect.application import query_metrics
query_metrics._REPORT_S = 3600
"""
SERVICE = """
with connect(Counter, "./data", timeout_s=60).serve() as counter:
    print(loaded(), flush=True)
    sys.stdin.read()
"""
UPGRADE = """
def upgrade():
    package = os.path.dirname(sys.modules["dengine_sm"].__file__)
    assert package.startswith(os.getcwd())
    for folder, _, names in os.walk(package):
        for name in names:
            if name.endswith(".py"):
                with open(os.path.join(folder, name), "a") as file:
                    file.write("\\nraise SystemExit('a file of another release was imported')")
"""
NEVER_S = 3600

both_kinds = pytest.mark.parametrize("machine", [MACHINE, CUSTOM], ids=["Machine", "custom"])


class Empty(Machine):
    total: int = 0


def command_for(directory, machine, code, delay_s=NEVER_S):
    (directory / "counter.py").write_text(machine)
    return [sys.executable, "-c", BEGINNING.format(delay_s=delay_s) + code]


def run(directory, machine, code, delay_s=NEVER_S):
    words = command_for(directory, machine, code, delay_s)
    done = subprocess.run(words, cwd=directory, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


@contextmanager
def lone_service(directory, machine):
    words = command_for(directory, machine, SERVICE)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(words, cwd=directory, text=True, **pipes) as service:
        assert service.stdout.readline() == "[]\n"
        yield
    assert service.returncode == 0


def install_copy(directory):
    """Give the programs in a directory a package of their own, whose files they may replace."""
    shutil.copytree(Path(dengine_sm.__file__).parent, directory / "dengine_sm")


@pytest.mark.slow
@both_kinds
def test_a_lone_script_loads_no_protobuf_server_or_client(tmp_path, machine):
    code = """
for local_queries in (None, False):
    with connect(Counter, "./data", local_queries=local_queries).serve() as counter:
        print(add(counter))
print(loaded())
"""
    if machine is MACHINE:
        code = WITHOUT_REPORTS + code

    assert run(tmp_path, machine, code) == ["5", "10", "[]"]


@pytest.mark.slow
@both_kinds
def test_a_worker_that_arrives_later_is_served(tmp_path, machine):
    code = """
with connect(Counter, "./data", timeout_s=60) as counter:
    print(add(counter), is_ready(counter))
"""
    with lone_service(tmp_path, machine):
        assert run(tmp_path, machine, code) == ["5 True"]


@pytest.mark.slow
def test_a_tool_that_arrives_later_is_served(tmp_path):
    with lone_service(tmp_path, MACHINE):
        status = cli("status", "--json", "--timeout", "60", "--target", tmp_path / "data")

    assert json.loads(status.stdout)["running"]


@pytest.mark.slow
@both_kinds
def test_a_process_that_goes_on_imports_nothing_of_a_later_release(tmp_path, machine):
    install_copy(tmp_path)
    code = """
with connect(Counter, "./data", timeout_s=60).serve() as counter:
    while not late_imports._importer().is_done:
        time.sleep(0.01)
    upgrade()
    counter.execute_many(*([Counter.add, []] if hasattr(Counter, "add") else [[]]))
    print(add(counter), is_ready(counter))
"""

    assert run(tmp_path, machine, UPGRADE + code, delay_s=0) == ["5 True"]


@pytest.mark.slow
def test_a_release_that_arrives_before_the_imports_is_refused_until_a_restart(tmp_path):
    install_copy(tmp_path)
    code = """
with connect(Counter, "./data", timeout_s=60).serve() as counter:
    upgrade()
    try:
        counter.status()
    except ClientError as error:
        print(error)
    print(add(counter), loaded())
"""
    refusal, result = run(tmp_path, CUSTOM, UPGRADE + code)

    assert refusal.startswith("another release has replaced dengine-sm")
    assert refusal.endswith("start the process again")
    assert result == "5 []"

    shutil.rmtree(tmp_path / "dengine_sm")
    with lone_service(tmp_path, CUSTOM):
        assert cli("status", "--timeout", "60", "--target", tmp_path / "data").exit_code == 0


@pytest.mark.slow
def test_a_fork_waits_for_the_imports(tmp_path):
    code = """
import importlib, warnings
warnings.simplefilter("ignore", DeprecationWarning)  # of a fork beside a thread
is_importing, is_forking = threading.Event(), threading.Event()
import_module = importlib.import_module

def slow_import(*arguments):
    is_importing.set()
    is_forking.wait()
    return import_module(*arguments)

late_imports._importer()
os.register_at_fork(before=is_forking.set)
importlib.import_module = slow_import
threading.Thread(target=late_imports.import_now).start()
is_importing.wait()

if (pid := os.fork()) == 0:
    print("dengine_sm.server._private" in sys.modules, flush=True)
    late_imports.import_now()
    os._exit(0)
os.waitpid(pid, 0)
"""

    assert run(tmp_path, CUSTOM, code) == ["True"]


def test_the_private_socket_gets_one_server_and_only_at_its_first_connection(tmp_path, monkeypatch):
    created = []
    start = Servers.start

    async def noted_start(servers, socket):
        created.append(servers)
        await start(servers, socket)

    monkeypatch.setattr(Servers, "start", noted_start)
    with connect(Empty, tmp_path).serve():
        [servers] = created
        assert servers._started == []
        ready_s = time.monotonic()

        for _ in range(2):
            assert cli("status", "--target", tmp_path).exit_code == 0
        [server] = servers._started
        assert server._monitoring.began_s <= ready_s  # the uptime is that of the node


@pytest.mark.slow
@both_kinds
def test_a_standby_with_a_backup_takes_over_without_a_later_release(tmp_path, machine):
    install_copy(tmp_path)
    (tmp_path / "backup").mkdir()
    opening = 'with connect(Counter, "./data", backup="./backup", timeout_s=60).serve() as counter:'
    primary = f"""
{opening}
    print(add(counter), flush=True)
    sys.stdin.read()
"""
    standby = f"""
import subprocess
pipes = dict(stdin=subprocess.PIPE, stdout=subprocess.PIPE)
primary = subprocess.Popen({command_for(tmp_path, machine, primary)!r}, **pipes)
primary.stdout.readline()

{opening}
    add(counter)
    while not late_imports._importer().is_done:
        time.sleep(0.01)
    upgrade()
    primary.kill()
    primary.communicate()
    print(add(counter))
"""

    assert run(tmp_path, machine, UPGRADE + standby, delay_s=0) == ["15"]

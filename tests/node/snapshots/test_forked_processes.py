"""The child of a snapshot in whole programs: a killed one, a limited one, gevent and gunicorn."""

import os
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from node.forkable_counters import Counter, Gate
from support.gunicorn_service import Service
from support.polling import until
from support.ports import free_port

from dengine_sm import connect

pytestmark = [pytest.mark.slow, pytest.mark.newest_python, pytest.mark.free_threaded]

BY_ITSELF = "by itself, while commands wait"
PREAMBLE = """
import logging, os, sys, time
from pathlib import Path
from node.forkable_counters import Counter, Gate
from dengine_sm import connect

logging.basicConfig()

def take_snapshot(db):
    dispatcher = db._dispatcher()
    dispatcher.run(dispatcher.worker.node.take_snapshot(), 100)
"""


@pytest.fixture(autouse=True)
def gate(tmp_path, monkeypatch):
    paths = [str(Path(__file__).parents[2]), *filter(None, [os.getenv("PYTHONPATH")])]
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(paths))
    monkeypatch.setenv("GATE", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    return Gate()


def command_of(program, first=""):
    Path("program.py").write_text(first + PREAMBLE + program)
    return [sys.executable, "-W", "always::DeprecationWarning", "program.py"]


def run(program, first=""):
    done = subprocess.run(
        command_of(program, first), capture_output=True, text=True, timeout=100, check=False
    )
    assert done.returncode == 0, done.stderr
    return done


def saved():
    return [file.read_bytes() for file in sorted(Path("data").glob("snapshots/*[0-9]/state"))]


def has_ended(pid):
    with suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE  # init may be slow to reap
    return True


@pytest.mark.every_python
def test_the_child_of_a_killed_parent_dies_and_keeps_no_lock_or_port(gate):
    port = free_port()
    program = f"""
import socket
listener = socket.create_server(("127.0.0.1", {port}))
with connect(Counter, "./data").serve() as db:
    db.execute_many([b"add"] * 5)
    take_snapshot(db)
"""
    gate.close()
    with subprocess.Popen(command_of(program)) as parent:
        try:
            until(lambda: gate.child() or parent.poll() is not None)
            child = gate.child()
            os.kill(child, signal.SIGSTOP)
        finally:
            parent.kill()

    socket.create_server(("127.0.0.1", port)).close()
    until(lambda: has_ended(child))
    gate.open()
    with connect(Counter, "./data").serve() as db:
        assert db.query(b"") == b"5"


@pytest.mark.every_python
def test_a_program_that_exits_saves_in_a_child_without_a_warning(gate):
    done = run("""
db = connect(Counter, "./data")
db.serve()
db.execute_many([b"add"] * 5)
take_snapshot(db)
db.execute(b"add")
print("printed once")
""")

    assert (done.stdout, done.stderr) == ("printed once\n", "")
    assert saved()[-1] == b"6"
    assert gate.child()


@pytest.mark.every_python
def test_a_limit_on_memory_that_only_the_child_reaches_loses_nothing():
    done = run("""
import resource

class Limited(Counter):
    def in_child(self):
        assert Path("/proc/self/oom_score_adj").read_text() == "1000\\n"
        resource.setrlimit(resource.RLIMIT_AS, (1, 1))
        bytearray(1 << 30)

with connect(Limited, "./data").serve() as db:
    db.execute_many([b"add"] * 5)
""")

    assert f"{BY_ITSELF}, because its child has failed: " in done.stderr
    assert "MemoryError" in done.stderr
    assert saved() == [b"5"]


@pytest.mark.every_python
def test_the_child_finalizes_nothing_of_its_parent(gate):
    done = run("""
import gc, tempfile, threading
from concurrent.futures import ThreadPoolExecutor

class Local(threading.local):
    pass

local, derived = threading.local(), Local()

def write_without_flush():
    local.file = open("of-a-thread", "w")
    local.file.write("once")
    derived.directory = tempfile.TemporaryDirectory(dir=".", prefix="temporary")

def leave_garbage():
    cycle = [tempfile.TemporaryDirectory(dir=".", prefix="temporary")]
    cycle.append(cycle)

def start_a_collection():
    [[] for _ in range(100_000)]

with ThreadPoolExecutor(1) as thread, connect(Counter, "./data").serve() as db:
    thread.submit(write_without_flush).result()
    db.execute(b"add")

    gc.set_threshold(50_000)
    gc.collect()
    leave_garbage()
    os.register_at_fork(after_in_child=start_a_collection)
    take_snapshot(db)

    thread.submit(lambda: local.file.close()).result()
    print(Path("of-a-thread").read_text(), len([*Path().glob("temporary*")]), gc.isenabled())
""")

    assert (done.stdout, done.stderr) == ("once 2 True\n", "")
    assert gate.child()


def test_under_the_command_run_a_child_finalizes_no_local_value_of_a_thread(gate):
    Path("plugin.py").write_text("""
import tempfile, threading
from node.forkable_counters import Counter

local = threading.local()
local.directory = tempfile.TemporaryDirectory(dir=".", prefix="temporary")
""")
    tool = [sys.executable, "-m", "dengine_sm.cli"]
    address = f"127.0.0.1:{free_port()}"
    command = [
        *tool,
        "run",
        "--target",
        "./data",
        "--machine",
        "plugin:Counter",
        "--listen",
        address,
    ]

    with subprocess.Popen(command, stdout=subprocess.PIPE) as server:
        try:
            assert server.stdout.readline().startswith(b"ready")
            with connect(Counter, address) as db:
                db.execute(b"add")
            subprocess.run([*tool, "snapshot", "--target", address], check=True, timeout=100)

            assert gate.child()
            assert [*Path().glob("temporary*")]
        finally:
            server.terminate()


def test_under_gevent_no_other_greenlet_runs_in_the_child():
    pytest.importorskip("gevent")
    program = """
import gevent

def note_process():
    while True:
        Path(f"ran-in-{os.getpid()}").touch()
        time.sleep(0.001)

gevent.spawn(note_process)
gate = Gate()
with connect(Counter, "./data").serve() as db:
    db.execute_many([b"add"] * 5)
    gate.close()
    taking = gevent.spawn(take_snapshot, db)
    while not gate.child():
        time.sleep(0.01)
    db.execute_many([b"add"] * 5)
    gate.open()
    taking.get()
"""
    done = run(program, first="from gevent import monkey; monkey.patch_all()")

    assert BY_ITSELF not in done.stderr
    assert saved() == [b"5", b"10"]
    assert len([*Path().glob("ran-in-*")]) == 1


APPLICATION = """
import threading
db = connect(Counter, "./data")

def application(environ, start_response):
    if environ["PATH_INFO"] == "/add":
        db.serve()
        db.execute(b"add")
    if environ["PATH_INFO"] == "/snapshot":
        threading.Thread(target=take_snapshot, args=[db]).start()
    start_response("200 OK", [])
    return [b"%d" % os.getpid()]
"""


@pytest.mark.parametrize("options", ["--preload", "--worker-class gevent"])
def test_a_worker_of_gunicorn_answers_while_its_child_saves(gate, options):
    pytest.importorskip("gunicorn")
    pytest.importorskip("gevent")
    Path("program.py").write_text(PREAMBLE + APPLICATION)

    with Service(f"{sys.executable} -m gunicorn {options} program:application") as service:
        service.start()
        until(lambda: service.ask("/worker"))
        worker = service.ask("/add")
        gate.close()
        service.ask("/snapshot")
        until(gate.child)

        assert service.ask("/add") == worker
        gate.open()
        until(lambda: saved() == [b"1"])
        assert psutil.Process(worker).children() == []

        os.kill(worker, signal.SIGTERM)
        until(lambda: saved() == [b"1", b"2"])
        assert BY_ITSELF not in service.output

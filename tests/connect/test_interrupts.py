"""Ctrl-C ends a wait for a start. Each wait here would outlast its test."""

import os
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager

import pytest
from support.urls import url as url
from support.variants import usually

pytestmark = [pytest.mark.slow, pytest.mark.full_exit]

PROGRAM = """
import asyncio, signal, sys, time
from dengine_sm import Machine, SimpleStateMachine, command, connect, connect_async

signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job would ignore it
kind, way, where = sys.argv[1:]

class Typed(Machine):
    @command
    def add(self) -> None: ...

class Custom(SimpleStateMachine):
    data = b""
    def apply(self, command):
        self.data = command
    def query(self, query):
        return self.data
    def save(self, path):
        path.write_bytes(self.data)
    def load(self, path):
        self.data = path.read_bytes()
        if kind == "trial" or self.data == b"much" and way != "fill":
            print("loading", flush=True)
            time.sleep(1000)

machine, call = (Typed, Typed.add) if kind == "typed" else (Custom, b"much")
if kind == "cli":
    import runpy
    sys.argv[1:] = [way, "--target", where]
    runpy.run_module("dengine_sm.cli", run_name="__main__")

async def main():
    connection = connect_async(machine, where, timeout_s=1000)
    await (connection.serve() if way == "await serve" else connection.execute(call))

try:
    if way.startswith("await"):
        asyncio.run(main())
    connection = connect(machine, where, timeout_s=1000)
    if way in ("serve", "fill"):
        connection.serve()
    if way != "serve":
        connection.execute(call)
except KeyboardInterrupt:
    sys.exit(130)
"""
WAYS = "serve", "call", "await serve", "await call"
LOGS = "postgresql", "etcd", "nats"


@pytest.fixture
def python(tmp_path, monkeypatch):
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "cache"))
    (tmp_path / "program.py").write_text(PROGRAM)
    return [sys.executable, tmp_path / "program.py"]


@contextmanager
def interrupted_afterwards(*words):
    pipe = subprocess.PIPE
    with subprocess.Popen(words, stdout=pipe, stderr=pipe, text=True) as process:
        try:
            yield process
            process.send_signal(signal.SIGINT)
            errors = process.communicate(timeout=100)[1]
        finally:
            process.kill()
    assert (process.returncode, errors.replace("interrupted", "").strip()) == (130, "")


CALLERS = [f"{kind}:{way}" for kind in ("typed", "custom") for way in WAYS]


@pytest.mark.parametrize("log", usually(LOGS, "nats"))
@pytest.mark.parametrize(
    "caller",
    usually([*CALLERS, "cli:status", "cli:history"], "typed:serve", "custom:call", "cli:status"),
)
def test_ctrl_c_ends_the_wait_for_a_log_that_never_answers(python, log, caller):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        where = f"{log}://127.0.0.1:{silent.getsockname()[1]}/shop?timeout_s=1000"
        with interrupted_afterwards(*python, *caller.split(":"), where):
            peer, _ = silent.accept()
        peer.close()


@pytest.mark.parametrize("kind", usually(["custom", "trial"], "custom"))  # the loader's trial run
@pytest.mark.parametrize("way", usually(WAYS, "await serve"))
def test_ctrl_c_ends_the_wait_for_a_load(python, tmp_path, url, monkeypatch, way, kind):
    # A client loads the state only on a shared log, where it runs a node of its own.
    where = url if "call" in way else tmp_path / "data"
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(sys.path))
    subprocess.run([*python, "custom", "fill", where], check=True)

    with interrupted_afterwards(*python, kind, way, where) as process:
        assert process.stdout.readline() == "loading\n"

"""A process of the kit that does not start is the kit's error, and breaks no clause."""

from __future__ import annotations

import asyncio
import json
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from threading import Event

import pytest
from conformance.command_lines import run

from dengine_sm.conformance._faults.power_loss import _trace
from dengine_sm.conformance._harness import own_starts
from dengine_sm.conformance._harness.fork_server import ForkServer
from dengine_sm.conformance._harness.own_starts import StartError, own_start
from dengine_sm.conformance._harness.watchdog import SAMPLES, Watchdog
from dengine_sm.conformance._hosts import host
from dengine_sm.conformance._hosts.agent import Agent
from dengine_sm.conformance._log_store.trial import together

HANGS_IN_THE_SERVER = """
import sys, threading

if "fork_server" in " ".join(sys.orig_argv):
    threading.Event().wait()
"""
IMPATIENT = """
from dengine_sm.conformance._harness import own_starts

own_starts.LEAST_LIMIT_S = 0
"""
MACHINE = "from conformance.plugins.ordinary import Shelf as Mine\n"


@pytest.fixture
def be_impatient(monkeypatch):
    return lambda: monkeypatch.setattr(own_starts, "LEAST_LIMIT_S", 0.05)


def kit(directory, *options):
    command = "dengine-sm conformance mine:Mine --command 'put tea 5' --query all --json out.json"
    selection = "-k 'snap_2 or det_2' --dengine-sm-timeout 5"

    finished = run(f"TMPDIR={directory} {command} -- {selection} {' '.join(options)}", directory)

    assert (directory / "out.json").exists(), finished.stdout + finished.stderr
    return finished, json.loads((directory / "out.json").read_text())


@pytest.mark.slow
def test_a_fork_server_that_does_not_start_leaves_the_run_incomplete(tmp_path):
    (tmp_path / "mine.py").write_text(MACHINE)
    (tmp_path / "sitecustomize.py").write_text(HANGS_IN_THE_SERVER)
    (tmp_path / "impatient.py").write_text(IMPATIENT)

    finished, result = kit(tmp_path, "-p impatient")

    assert (finished.returncode, result["verdict"]) == (1, "incomplete"), finished.stdout
    assert [one["outcome"] for one in result["clauses"]] == ["skipped", "skipped"]
    assert (
        "not tested  SNAP-2 DET-2: an error of the kit: its fork server did not start within 5 s; "
        "to test it, run the kit when the host is less busy"
    ) in finished.stdout
    assert "= errors of the kit, which break no clause =" in finished.stdout


@pytest.mark.slow
def test_a_plugin_whose_import_hangs_in_the_fork_server_fails(tmp_path):
    (tmp_path / "mine.py").write_text(HANGS_IN_THE_SERVER + MACHINE)

    finished, result = kit(tmp_path)

    assert (finished.returncode, result["verdict"]) == (1, "failed"), finished.stdout
    assert "_wait_for_the_import_of_the_plugin()" in finished.stdout


def test_the_watchdog_pauses_while_a_process_of_the_kit_starts():
    watchdog = Watchdog()

    def finds_a_hang():
        # Each sample sees this test as a call that has not returned.
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(any, (watchdog.sample() for _ in range(2 * SAMPLES))).result()

    with own_start("a process"):
        assert not finds_a_hang()

    assert finds_a_hang()


def answer(_):
    yield "started"


@pytest.mark.slow
def test_a_fork_that_does_not_start_is_an_error_of_the_kit(be_impatient):
    with closing(ForkServer(dict)) as server:
        assert [*server.start(answer)] == ["started"]
        os.kill(server._server.pid, signal.SIGSTOP)
        server.timeout_s = 0
        be_impatient()

        with pytest.raises(StartError, match="a process of its fork server did not start"):
            server.start(answer)


def test_a_fork_server_that_ends_before_the_plugin_is_an_error_of_the_kit(monkeypatch):
    monkeypatch.setattr("sys.executable", "false")

    with (
        closing(ForkServer(dict)) as server,
        pytest.raises(StartError, match="its fork server ended before it loaded the plugin"),
    ):
        server.start(answer)


def test_a_host_that_does_not_start_is_an_error_of_the_kit(be_impatient, monkeypatch):
    monkeypatch.setattr(host, "_serve", lambda *_: Event().wait())
    be_impatient()

    async def start():
        stalled = host.Host(Agent(), 0)
        try:
            await together([stalled.fork()])
        finally:
            await stalled.kill()

    with pytest.raises(StartError, match="the process of a node did not start"):
        asyncio.run(start())


def test_an_strace_that_does_not_start_is_an_error_of_the_kit(be_impatient, tmp_path, monkeypatch):
    (tmp_path / "strace").write_text("#!/bin/sh\nexec sleep 600\n")
    (tmp_path / "strace").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    be_impatient()

    with pytest.raises(StartError, match="strace did not start"), _trace(os.getpid()):
        pass

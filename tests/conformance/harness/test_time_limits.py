"""The kit's time limit is for one call: a slow plugin gets a verdict, and a hang gets a finding."""

from __future__ import annotations

import json
import re
import time
from contextlib import closing
from threading import Event

import pytest
from conformance.command_lines import install, run
from conformance.plugins import stores
from conformance.plugins.stores import PLUGIN

from dengine_sm.conformance._harness.fork_server import ForkServer, ProcessFailedError

pytestmark = pytest.mark.slow

ENGINE = """
import os, threading, time
from dengine_sm import Survives, hookimpl
from dengine_sm.kv import MemoryEngine, key_value_backend

pauses_s = [0.25] * 24

class Mine(MemoryEngine):
    def write(self, rows):
        if "PYTEST_CURRENT_TEST" in os.environ:
            %s
        super().write(rows)

@hookimpl
def dengine_sm_backends():
    return [key_value_backend("mine", Mine, survives=Survives.NOTHING, contract_version=2)]
"""
CUSTOM = """
import asyncio
from dengine_sm import Backend, hookimpl
from dengine_sm.kv import KeyValueStateMachine, MemoryEngine

class Mine(KeyValueStateMachine):
    async def apply_chunk(self, chunk):
        while len(chunk) > 2:
            await asyncio.sleep(0.01)
        return await super().apply_chunk(chunk)

@hookimpl
def dengine_sm_backends():
    return [Backend("mine", lambda path: Mine(path, MemoryEngine(path)))]
"""
MACHINE = """
import threading
from dengine_sm import Machine, command

class Mine(Machine):
    total: int = 0

    @command
    def add(self, number: int) -> None:
        threading.Event().wait()
"""
LOOPS = """
import time
from conformance.plugins.ordinary import Shelf

class Mine(Shelf):
    def put(self, name, count):
        while count == 7341: time.sleep(1)
"""
STORE = """
import threading

async def trim(self, position):
    threading.Event().wait()

SqliteStore.trim = trim
"""


def kit(directory, target, selection):
    command = f"dengine-sm conformance {target} --profile quick --json out.json"
    limit = f"-k {selection} --dengine-sm-timeout 5"
    finished = run(f"TMPDIR={directory} {command} -- {limit}", directory)
    assert (directory / "out.json").exists(), finished.stdout + finished.stderr
    return finished, json.loads((directory / "out.json").read_text())


def test_a_check_may_take_longer_than_the_limit(tmp_path):
    install(tmp_path, "mine", ENGINE % "pauses_s and time.sleep(pauses_s.pop())")

    finished, result = kit(tmp_path, "mine", "apply_1")

    (clause,) = result["clauses"]
    assert (finished.returncode, clause["outcome"]) == (0, "passed"), finished.stdout
    assert clause["seconds"] >= 6  # the sum of the pauses, which no host can shorten
    assert re.search("(first pass|APPLY-1) is still running", finished.stderr)


@pytest.mark.parametrize(
    "call",
    [
        pytest.param("Mine.write", marks=pytest.mark.exhaustive),
        "Mine.apply_chunk",
        "Mine.add",
        "trim",
    ],
)
def test_a_call_that_hangs_is_named_and_the_run_has_a_summary(tmp_path, call):
    target, selection = "mine", "apply_1"
    if call == "trim":
        stores.install(tmp_path, PLUGIN + STORE)
        target, selection = "--log sqlite-log --option 'path={scratch}'", "store_6"
    elif call == "Mine.add":
        (tmp_path / "mine.py").write_text(MACHINE)
        target, selection = "--machine mine:Mine", "commands_do_not_fail"
    else:
        hang = "threading.Event().wait()"
        install(tmp_path, "mine", ENGINE % hang if call == "Mine.write" else CUSTOM)

    finished, result = kit(tmp_path, target, selection)

    ((finding,),) = (clause["findings"] for clause in result["clauses"])
    assert (finished.returncode, result["verdict"]) == (1, "failed")
    assert finding["what"].startswith(f"{call}() (")
    assert finding["what"] in finished.stdout
    assert finding["history"]
    assert "1 failed" in finished.stdout.splitlines()[-2]
    assert finished.stdout.endswith(f"verdict: failed ({result['clauses'][0]['clause']})\n")


@pytest.mark.exhaustive
def test_a_hang_in_the_search_has_its_loop_its_commands_and_its_clause(tmp_path):
    (tmp_path / "mine.py").write_text(LOOPS)

    target = "mine:Mine --command 'put tea 5' --query all"
    finished, result = kit(tmp_path, target, "'start_1 or apply_5'")

    (clause,) = (one for one in result["clauses"] if one["findings"])
    (finding,) = clause["findings"]
    assert clause["clause"] == "APPLY-5", finished.stdout
    assert "test_apply_5" in clause["reproduce"]
    assert "\nin Mine.put() (" in finding["observed"]
    assert finding["source"].endswith("while count == 7341: time.sleep(1)")
    assert re.fullmatch(r"apply\(b'put \w+ 7341'\)", finding["history"][-1])


def pause():
    time.sleep(0.05)


def hang():
    Event().wait()


def test_the_limit_in_another_process_is_for_one_call_too():
    with closing(ForkServer(dict)) as server:
        server.timeout_s = 1
        assert [*server.start(call_often, pause)] == ["done"]
        with pytest.raises(ProcessFailedError, match=r"^hang\(\) .* still busy after 1 s"):
            next(server.start(call_often, hang))


def call_often(_, call):
    """Call a function from code that counts as the kit's."""
    exec("for _ in range(40): call()", {"__name__": "dengine_sm.conformance.check", "call": call})
    yield "done"

"""The workers of the last release and of this tree share a directory, as during a deploy."""

import importlib
import subprocess
import sys

import pytest
from releases.processes import LAST_RELEASE, unpacked

from dengine_sm import connect

pytestmark = pytest.mark.slow

COUNTERS = """
import asyncio, sys
from dengine_sm import Machine, SimpleStateMachine, command, connect, connect_async

class Typed(Machine):
    total: int = 0

    @command
    def add(self) -> int:
        self.total += 1
        return self.total

class Custom(SimpleStateMachine):
    total = 0

    def apply(self, command):
        self.total += 1
        return b"%d" % self.total

    def query(self, query):
        return b""

    def save(self, path):
        path.write_text(str(self.total))

    def load(self, path):
        self.total = int(path.read_text())

def calls(directory):
    return (Typed, Typed.add, f"{directory}/typed"), (Custom, b"add", f"{directory}/custom")

def add_six(machine, call, directory):
    async def together():
        async with connect_async(machine, directory, host=False) as one:
            return await asyncio.gather(*(one.execute(call) for _ in range(3)))

    with connect(machine, directory, host=False) as one:
        return sorted(map(int, [one.execute(call) for _ in range(3)] + asyncio.run(together())))

def main(role, directory):
    if role == "primary":
        for machine, _, path in calls(directory):
            connect(machine, path).serve()
        print("serving", flush=True)
        sys.stdin.read()
    else:
        print([add_six(*one) for one in calls(directory)])
"""
EXPECTED = [[1, 2, 3, 4, 5, 6]] * 2


@pytest.fixture
def old_program(tmp_path):
    start = f"import sys; sys.path.insert(0, {str(tmp_path)!r}); import mixed_counters as m"
    return [*unpacked(tmp_path, LAST_RELEASE).python, "-c", f"{start}; m.main(*sys.argv[1:])"]


@pytest.fixture
def counters(tmp_path, monkeypatch):
    (tmp_path / "mixed_counters.py").write_text(COUNTERS)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "mixed_counters", raising=False)
    return importlib.import_module("mixed_counters")


def test_new_workers_send_their_commands_to_an_old_primary_worker(old_program, counters, tmp_path):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([*old_program, "primary", tmp_path], **pipes) as primary:
        assert primary.stdout.readline() == "serving\n"

        assert [counters.add_six(*one) for one in counters.calls(tmp_path)] == EXPECTED


def test_old_workers_send_their_commands_to_a_new_primary_worker(old_program, counters, tmp_path):
    (typed, _, first), (custom, _, second) = counters.calls(tmp_path)
    with connect(typed, first).serve(), connect(custom, second).serve():
        printed = subprocess.check_output([*old_program, "other", tmp_path], text=True)

    assert printed == f"{EXPECTED}\n"

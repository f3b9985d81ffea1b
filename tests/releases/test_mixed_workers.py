"""The workers of the last release and of this tree share their data, as during a deploy."""

import importlib
import subprocess
import sys
from itertools import count

import pytest
from releases.processes import LAST_RELEASE, unpacked
from support.polling import until
from support.postgres import postgres_dsn  # noqa: F401 - a fixture
from support.programs import programs  # noqa: F401 - a fixture
from support.variants import usually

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
        async with connect_async(machine, directory) as one:
            return await asyncio.gather(*(one.execute(call) for _ in range(3)))

    with connect(machine, directory) as one:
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


TYPED_APP = """
from datetime import timedelta
from dengine_sm import Machine, after_commit, command, query, task
from dengine_sm.application import pending_tasks

@task
def mail(number: int) -> None:
    with open(os.environ["ROOT"] + "/mailed", "a") as file:
        print(number, file=file)

class App(Machine):
    added: list[int]
    reminded: list[int]

    @command
    def add(self, number: int) -> list[int]:
        self.added.append(number)
        self.call_later(timedelta(seconds=0.5), App.remind, number)
        after_commit(mail, number)
        return list(self.added)

    @command
    def remind(self, number: int) -> None:
        self.reminded.append(number)

    @query
    def has_tasks(self) -> bool:
        return bool(list(pending_tasks(self)))

    @query
    def reminders(self) -> list[int] | None:
        return None if len(self.timers) else sorted(self.reminded)

def add(db, number):
    return db.execute(App.add, number)
"""
CUSTOM_APP = """
import json
from dengine_sm import SimpleStateMachine

class App(SimpleStateMachine):
    def __init__(self):
        self.added = []

    def apply(self, command):
        self.added.append(int(command))
        return self.query(b"")

    def query(self, query):
        return json.dumps(self.added).encode()

    def save(self, path):
        path.write_bytes(self.query(b""))

    def load(self, path):
        self.added = json.loads(path.read_bytes())

def add(db, number):
    return json.loads(db.execute(b"%d" % number))
"""
APPS = {"typed": TYPED_APP, "custom": CUSTOM_APP}


# cluster/test_upgrades.py rolls a custom machine to this tree and back, in the same two places.
@pytest.mark.parametrize("kind", usually(["typed", "custom"], "typed"))
@pytest.mark.parametrize("programs", ["directory", "postgres"], indirect=True)
def test_an_old_worker_runs_beside_a_new_one_and_takes_over_again(
    programs,  # noqa: F811
    kind,
    tmp_path,
):
    def start_old():
        python = unpacked(tmp_path, LAST_RELEASE).python
        worker = programs.start("service", APPS[kind], host="old", python=python)
        assert worker("bool(db.serve())") is True
        return worker

    def add_through(*workers):
        for worker, number in zip(workers, numbers, strict=False):
            assert worker(f"add(db, {number})") == [*range(number + 1)]

        # A task that a stop interrupts may run twice. Timers stay pending across the takeover.
        if kind == "typed":
            until(lambda: workers[-1]("db.query(App.has_tasks)") is False)

    numbers = count()
    add_through(old := start_old())

    new = programs.start("service", APPS[kind], host="new")
    assert new("bool(db.serve())") is True
    add_through(new, old, new, old)
    old.stop()
    add_through(new)

    add_through(old := start_old(), new, old, new)
    new.stop()
    add_through(old)

    if kind == "typed":
        each_once = [*range(next(numbers))]
        assert until(lambda: old("db.query(App.reminders)")) == each_once
        assert sorted(map(int, (tmp_path / "mailed").read_text().split())) == each_once

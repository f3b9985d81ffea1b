"""Tasks that fail for good or kill their process, and what operators do with tasks and timers."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
from datetime import timedelta

import pytest
from support.applications import builder
from support.cli import cli, cli_json

from dengine_sm import (
    Machine,
    ManualClock,
    PermanentError,
    Timer,
    after_commit,
    command,
    connect,
    every,
    query,
    task,
)
from dengine_sm._base.codec import encode
from dengine_sm.application import pending_tasks
from dengine_sm.application._model.task_records import PARKED, TASK_REPORT
from dengine_sm.application._model.task_tables import Tasks
from dengine_sm.application._tasks import admin, scheduler
from dengine_sm.application._tasks.crash_loop import TaskNote

broken = set()


@pytest.fixture(autouse=True)
def fresh(monkeypatch):
    monkeypatch.setattr(scheduler, "_POLL_S", 0.01)
    monkeypatch.setattr(admin, "_PAGE_ITEMS", 2)
    broken.update(["limited", "hopeless", "interrupted"])


@task(attempts=2)
def send(text: str) -> None:
    if text in broken:
        raise PermanentError("no such address") if text == "hopeless" else OSError("no route")


class Office(Machine):
    rung: list[str]

    @command
    def post(self, text: str) -> str:
        return after_commit(send, text)

    @command
    def remind(self, text: str, delay: timedelta) -> Timer:
        return self.call_later(delay, Office.ring, text)

    @command
    def ring(self, text: str) -> None:
        if text in broken:
            raise KeyboardInterrupt
        self.rung.append(text)

    @every(timedelta(days=36500))
    @command
    def sweep(self) -> None: ...

    @query
    def states(self) -> list[tuple[str, int]]:
        return [(one.state, one.failures) for one in pending_tasks(self)]

    @query
    def heard(self) -> list[str]:
        return self.rung


async def until(node, expected):
    async with asyncio.timeout(30):
        async for states in node.watch(Office.states):
            if states == expected:
                return


async def test_a_task_fails_for_good_at_its_limit_or_by_an_exception(tmp_path):
    clock = ManualClock()
    async with builder(Office, tmp_path).clock(clock).build() as node:
        await node.execute(Office.post, "limited")
        await node.execute(Office.post, "hopeless")
        await until(node, [("failing", 1), ("failed", 1)])
        clock.advance(1)
        await until(node, [("failed", 2), ("failed", 1)])
    broken.clear()

    async with builder(Office, tmp_path).clock(clock).build() as node:
        clock.advance(86400)
        await node.execute(Office.post, "another")
        await until(node, [("failed", 2), ("failed", 1)])

        assert (await node.describe_machine())["tasks"]["failed"] == 2
        with pytest.raises(TypeError, match="only nodes"):
            await node.propose(admin.order("timers", "cancel", ["1"]))


@pytest.mark.parametrize("attempts", [0, True, 1.5])
def test_a_wrong_limit_is_refused(attempts):
    with pytest.raises(ValueError, match="expected 1 or more attempts"):
        task(attempts=attempts)(send.function)


def refusal(directory, *words):
    result = cli(*words, "--json", "--target", directory, code=None)
    assert result.exit_code != 0
    return result.stderr


def test_a_directory_without_data_is_named(tmp_path, monkeypatch):
    expected = "holds no data"
    assert expected in refusal(tmp_path, "tasks", "list")

    (tmp_path / ".connect").mkdir()
    monkeypatch.chdir(tmp_path / ".connect")
    with socket.socket(socket.AF_UNIX) as left_by_a_killed_primary:
        left_by_a_killed_primary.bind("node")

    assert expected in refusal(tmp_path, "timers", "cancel", 1)
    assert expected in refusal(tmp_path, "status")


def test_operators_list_retry_and_cancel_tasks(tmp_path):
    with connect(Office, tmp_path).serve() as office:
        ids = [office.execute(Office.post, "hopeless") for _ in range(3)]
        next(one for one in office.watch(Office.states) if one == [("failed", 1)] * 3)

        listed = cli_json("tasks", "list", "--target", tmp_path)
        table = cli("tasks", "list", "--target", tmp_path).stdout
        assert "no task 'x'; nothing was changed" in refusal(
            tmp_path, "tasks", "cancel", ids[0], "x"
        )
        assert cli_json("tasks", "cancel", ids[0], "--target", tmp_path) == [
            {"id": ids[0], "result": "cancelled"}
        ]
        broken.clear()
        assert len(cli_json("tasks", "retry", *ids[1:], "--target", tmp_path)) == 2
        next(one for one in office.watch(Office.states) if not one)

    same = {"name": "send", "arguments": {"text": '"hopeless"'}, "state": "failed", "due": None}
    same |= {"failures": 1, "error": "PermanentError: no such address"}
    assert listed == [{"id": id, **same} for id in ids]
    assert 'send(text="hopeless")' in table


@pytest.mark.slow
@pytest.mark.every_python
def test_all_failed_tasks_are_retried_at_once(tmp_path):
    with connect(Office, tmp_path).serve() as office:
        ids = [office.execute(Office.post, "hopeless") for _ in range(3)]
        next(one for one in office.watch(Office.states) if one == [("failed", 1)] * 3)
        broken.clear()

        retried = cli_json("tasks", "retry", "--failed", "--target", tmp_path)

        assert retried == [{"id": id, "result": "retried"} for id in ids]
        next(one for one in office.watch(Office.states) if not one)


@task
def never_arrives() -> None:
    raise OSError("no route")


class Patient(Machine):
    @command
    def ask(self) -> None:
        after_commit(never_arrives)

    @query
    def states(self) -> list[str]:
        return [one.state for one in pending_tasks(self)]


@pytest.mark.slow
@pytest.mark.every_python
@pytest.mark.parametrize("action", ["retry", "cancel"])
def test_the_flag_failed_tells_of_the_failing_tasks_that_it_leaves_out(tmp_path, action):
    with connect(Patient, tmp_path).serve() as office:
        office.execute(Patient.ask)
        next(one for one in office.watch(Patient.states) if one == ["failing"])

        done = cli("tasks", action, "--failed", "--json", "--target", tmp_path)

    assert done.stdout == ""
    assert "no tasks are in the state failed" in done.stderr
    assert "leaves out 1 in the state failing" in done.stderr
    assert f"to {action} them now, give their IDs" in done.stderr


def test_operators_list_retry_and_cancel_timers(tmp_path):
    with connect(Office, tmp_path).serve() as office:
        parked = office.execute(Office.remind, "interrupted", timedelta())
        later = office.execute(Office.remind, "later", timedelta.max)

        listed = cli_json("timers", "list", "--target", tmp_path)
        assert "timer 1 is periodic" in refusal(tmp_path, "timers", "cancel", 1, later)
        assert f"timer {later} is not parked" in refusal(tmp_path, "timers", "retry", later)
        assert "no timer 'x'" in refusal(tmp_path, "timers", "retry", "x")
        broken.clear()
        cli_json("timers", "cancel", later, "--target", tmp_path)
        cli_json("timers", "retry", parked, "--target", tmp_path)

        assert next(filter(None, office.watch(Office.heard))) == ["interrupted"]
        assert cli_json("timers", "list", "--target", tmp_path) == listed[:1]

    assert [(one["name"], one["state"], one["schedule"]) for one in listed] == [
        ("sweep", "pending", "every 36500 days, 0:00:00"),
        ("ring", "parked", None),
        ("ring", "pending", None),
    ]
    assert listed[0]["due"] == "2069-12-07T00:00:00+00:00"


WORKER = """
import os, sys, threading
from dengine_sm import Machine, after_commit, command, connect, query, task
from dengine_sm.application import pending_tasks

has_begun, starts = threading.Event(), int(sys.argv[1])

@task
def innocent() -> None:
    has_begun.set()
    if starts < 2:
        threading.Event().wait()

@task
def thumbnail() -> None:
    if starts < 2:
        has_begun.wait()
    os.kill(os.getpid(), 9)

class Photos(Machine):
    @command
    def upload(self) -> None:
        after_commit(thumbnail)
        after_commit(innocent)

    @query
    def left(self) -> list[str]:
        return [f"{one.name} {one.state}" for one in pending_tasks(self)]

with connect(Photos, "./data").serve() as photos:
    if not starts:
        photos.execute(Photos.upload)
    for left in photos.watch(Photos.left):
        if all(one.endswith("parked") for one in left):
            print(left)
            break
"""


@pytest.mark.slow
def test_a_task_that_kills_its_process_is_parked_until_it_is_edited(tmp_path):
    runs = []
    for number, source in enumerate([*[WORKER] * 4, WORKER.replace("os.kill(os.getpid(), 9)", "")]):
        (tmp_path / "worker.py").write_text(source)
        words = [sys.executable, "worker.py", str(number)]
        runs.append(subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, timeout=60))

    assert [one.returncode for one in runs] == [-9, -9, -9, 0, 0]
    assert [one.stdout for one in runs[3:]] == ["['thumbnail parked']\n", "[]\n"]
    assert [one.stderr.count("is parked") for one in runs] == [0, 0, 0, 1, 0]
    assert "the task thumbnail" in runs[3].stderr


RETRIED = """
import os, signal, sys
from dengine_sm import Machine, after_commit, command, connect, query, task
from dengine_sm.application import pending_tasks
from dengine_sm.application._model import task_retry_delay

starts = int(sys.argv[1])
task_retry_delay._FIRST_QUARANTINE_MS = 1

@task
def long() -> None:
    if starts < 4:
        os.kill(os.getpid(), signal.SIGKILL)

class Reports(Machine):
    @command
    def order(self) -> None:
        after_commit(long)

    @query
    def left(self) -> int:
        return len([*pending_tasks(self)])

with connect(Reports, "./data").serve() as reports:
    if not starts:
        reports.execute(Reports.order)
    next(left for left in reports.watch(Reports.left) if not left)
"""


@pytest.mark.slow
def test_a_task_that_kills_have_quarantined_runs_again_by_itself(tmp_path):
    (tmp_path / "worker.py").write_text(RETRIED)

    runs = [
        subprocess.run(
            [sys.executable, "worker.py", str(number)],
            cwd=tmp_path,
            capture_output=True,
            timeout=60,
        )
        for number in range(5)
    ]

    assert [one.returncode for one in runs] == [-9, -9, -9, -9, 0]
    assert b"is parked" in runs[3].stderr


def test_quarantined_tasks_take_turns_in_one_growing_back_off():
    office = Office()
    office.post("one"), office.post("two")
    tasks, now_ms, turns = Tasks(office.__scope__.rows), 0, []
    tasks.report(TASK_REPORT + encode(["", [[1, "died", PARKED], [2, "died", PARKED]]]), now_ms)

    for pause_s in (30, 120, 480, 1920, 7680, 30720, 86400, 86400):
        now_ms += pause_s * 1000
        assert tasks.due_in_quarantine(now_ms - 1) == []
        ((key, _),) = tasks.due_in_quarantine(now_ms)
        tasks.report(TASK_REPORT + encode(["", [[key, "died", PARKED]]]), now_ms)
        turns.append(key[1])

    assert turns == [1, 2] * 4
    assert office.states() == [("parked", 1)] * 2
    tasks.report(TASK_REPORT + encode(["", [[key, None, 0]]]), now_ms)
    assert [key[1] for key, _ in tasks.due_in_quarantine(now_ms + 30_000)] == [1]


STOPPED = """
import signal, sys, threading
from dengine_sm import Machine, after_commit, command, connect, task

if sys.argv[1] == "own handler":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())

has_begun = threading.Event()

@task
def long() -> None:
    has_begun.set()
    threading.Event().wait()

class Reports(Machine):
    @command
    def order(self) -> None:
        after_commit(long)

reports = connect(Reports, "./data")
reports.serve()
reports.execute(Reports.order)

# A signal from another thread could arrive just before this thread blocks, and then not wake it.
has_begun.wait()
signal.raise_signal(signal.SIGTERM)
threading.Event().wait(50)
"""


@pytest.mark.slow
@pytest.mark.full_exit
@pytest.mark.parametrize(("action", "code"), [("own handler", 0), ("default", -15)])
def test_a_script_that_exits_at_sigterm_counts_no_death(action, code, tmp_path):
    (tmp_path / "worker.py").write_text(STOPPED)

    ended = subprocess.run([sys.executable, "worker.py", action], cwd=tmp_path, timeout=40)

    assert ended.returncode == code
    (note,) = (tmp_path / "data").rglob("TASKS")
    assert TaskNote(note).deaths == {}

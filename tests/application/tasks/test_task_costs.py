"""The shortcuts that make tasks and batches cheap keep their results."""

from __future__ import annotations

import asyncio
import os
import random
import threading
import time
from pathlib import Path
from types import SimpleNamespace
from uuid import UUID

import attrs
import psutil
import pytest
from support.applications import node_of

from dengine_sm import Machine, after_commit, command, task
from dengine_sm._base.codec import encode
from dengine_sm.application import run_tasks
from dengine_sm.application._model.task_records import FAILED, TASK_REPORT
from dengine_sm.application._model.task_tables import Tasks
from dengine_sm.application._model.tasks import _uuid_of
from dengine_sm.application._runtime import executor
from dengine_sm.application._tasks.crash_loop import TaskNote
from dengine_sm.application._tasks.turns import SHARED_SLOTS
from dengine_sm.storage._overlay import Overlay

clocks = {"wall": 0.0, "cpu": 0.0}


@task
def greet(name: str, *, times: int = 1) -> None:
    assert (name, times) == ("you", 1)


class Worker(Machine):
    count: int = 0

    @command
    def work(self, wall_s: float, cpu_s: float) -> None:
        clocks["wall"] += wall_s
        clocks["cpu"] += cpu_s
        self.count += 1

    @command
    def schedule(self, is_wrong: bool) -> None:
        after_commit(greet, "you", *[1] * is_wrong)


def test_task_ids_are_formatted_as_by_uuid():
    for data in map(random.Random(1).randbytes, [32] * 200):
        assert _uuid_of(data.hex()) == str(UUID(bytes=data[:16], version=4))


def test_a_keyword_only_parameter_takes_no_positional_argument():
    machine = Worker()
    machine.schedule(False)
    run_tasks(machine)
    with pytest.raises(TypeError, match="greet: too many positional"):
        machine.schedule(True)


def test_only_fitting_arguments_without_records_skip_the_signatures():
    @attrs.frozen
    class Seat:
        row: int = 0

    @task
    def reserve_seats(seats: tuple[Seat, ...]) -> None: ...

    assert greet._decode_plain({"name": "you", "times": 2}) == {"name": "you", "times": 2}
    assert greet._decode_plain({"name": "you"}) is None
    assert greet._decode_plain({"name": 1, "times": 2}) is None
    assert reserve_seats._decode_plain(reserve_seats._encode([(Seat(),)], {})[0]) is None


def test_one_write_notes_an_end_and_the_next_beginning(tmp_path, monkeypatch):
    writes, pwrite = [], os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda *args: writes.append(pwrite(*args)))
    first = TaskNote(path := tmp_path / "TASKS")
    first.begin((5, 1), 7)
    first.flush()
    note = TaskNote(path)
    note.begin(2, 7)
    note.flush()
    note.forget(2)
    note.begin((5, 1), 8)
    note.flush()

    assert (len(writes), TaskNote(path).deaths) == (3, {(5, 1): (2, 8)})
    note.close()
    assert TaskNote(path).deaths == {(5, 1): (1, 7)}
    first.close()


@pytest.mark.parametrize("closes", [False, True])
def test_a_delayed_write_holds_up_no_other_and_stores_the_newest_note(
    tmp_path, monkeypatch, closes
):
    note, pwrite = TaskNote(path := tmp_path / "TASKS"), os.pwrite
    is_delayed, may_write, written = threading.Event(), threading.Event(), []

    def delayed(fd, *args):
        if threading.current_thread() is writer:
            is_delayed.set()
            may_write.wait()
        pwrite(fd, *args)
        written.append(int(fd))

    monkeypatch.setattr(os, "pwrite", delayed)
    note.begin(1, 7)
    (writer := threading.Thread(target=note.flush, daemon=True)).start()
    is_delayed.wait()
    note.begin(2, 7)
    note.flush()
    if closes:
        note.close()
    may_write.set()
    writer.join()

    assert len(written) == 2 + closes
    assert TaskNote(path).deaths == ({} if closes else {1: (1, 7), 2: (1, 7)})
    note.close()
    assert path not in [Path(one.path) for one in psutil.Process().open_files()]


def test_the_note_has_room_for_all_running_tasks_beside_earlier_deaths(tmp_path):
    earlier = [[number, 1, 7] for number in range(500)]
    (path := tmp_path / "TASKS").write_bytes(encode(earlier))
    note = TaskNote(path)
    with memoryview(note._content):  # as during a write, when the content cannot grow
        for number in range(SHARED_SLOTS):
            note.begin((FAILED, FAILED + number), 2**32 - 1)
    note.flush()

    assert len(TaskNote(path).deaths) == len(earlier) + SHARED_SLOTS
    note.close()


@pytest.mark.parametrize("seed", range(3))
def test_tasks_that_succeed_together_leave_the_same_rows_as_one_by_one(seed):
    rng, machine = random.Random(seed), Worker()
    for _ in range(200):
        machine.schedule(False)
    together, single = (Overlay(machine.__scope__.own) for _ in range(2))
    left = rng.sample(range(1, 201), 200) if seed else [*range(1, 201)]
    while left:
        count = rng.choice([1, 5, 60])
        done, left = left[:count], left[count:]
        outcomes = [[key, None, 0, 0] for key in [*done, done[0], 999]]  # two are already gone
        Tasks(together).report(TASK_REPORT + encode(["", outcomes]), 0)
        for key in done:
            Tasks(single).delete(key)

        assert together.changes == single.changes
        assert [*Tasks(together).new] == sorted(left)


@pytest.mark.parametrize(
    ("wall_s", "cpu_s", "largest"),
    [(0.008, 0.008, 3), (0.008, 0.002_1, 10), (0.06, 0.0, 2)],
    ids=["quiet host", "busy host", "blocking command"],
)
async def test_a_batch_is_limited_by_cpu_time_and_then_by_wall_time(
    tmp_path, monkeypatch, wall_s, cpu_s, largest
):
    fake = {"perf_counter": lambda: clocks["wall"], "thread_time": lambda: clocks["cpu"]}
    monkeypatch.setattr(executor, "time", SimpleNamespace(monotonic=time.monotonic, **fake))
    sizes, run_batch = [], executor.Evaluation.run_batch

    def counting(*args):
        sizes.append(len(answers := run_batch(*args)))
        return answers

    monkeypatch.setattr(executor.Evaluation, "run_batch", counting)
    async with node_of(Worker, tmp_path) as node:
        await asyncio.gather(*(node.execute(Worker.work, wall_s, cpu_s) for _ in range(30)))
    assert max(sizes) == largest

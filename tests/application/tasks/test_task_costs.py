"""The shortcuts that make tasks and batches cheap keep their results."""

from __future__ import annotations

import asyncio
import os
import random
import threading
import time
from types import SimpleNamespace
from uuid import UUID

import pytest
from support.applications import node_of

from dengine_sm import Machine, after_commit, command, task
from dengine_sm.application import run_tasks
from dengine_sm.application._model.tasks import _uuid_of
from dengine_sm.application._runtime import executor
from dengine_sm.application._tasks.crash_loop import TaskNote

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
    note.flush()

    assert (len(writes), TaskNote(path).deaths) == (3, {(5, 1): (2, 8)})
    note.close()
    assert TaskNote(path).deaths == {(5, 1): (1, 7)}
    first.close()


def test_a_task_is_in_the_file_before_it_runs_whichever_thread_writes(tmp_path):
    note, lock, unnoted = TaskNote(path := tmp_path / "TASKS"), threading.Lock(), []

    def serve(first):
        for key in range(first, first + 25):
            with lock:
                note.begin(key, 7)
            note.flush()
            with note._writing:  # a read beside a write could see a part of each note
                unnoted.extend({key} - TaskNote(path).deaths.keys())
            with lock:
                note.forget(key)

    threads = [threading.Thread(target=serve, args=[100 * one]) for one in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    note.close()
    assert not unnoted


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

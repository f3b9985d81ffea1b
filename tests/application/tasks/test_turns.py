"""Which task begins next, and the backlog from which it is chosen."""

import math
import random
from collections import Counter
from contextlib import nullcontext
from datetime import timedelta

import pytest

from dengine_sm import RateLimit
from dengine_sm._base.codec import encode
from dengine_sm.application._containers.layout import TASK_COUNT
from dengine_sm.application._model.scope import OwnRows
from dengine_sm.application._model.task_records import FAILED, due_ms
from dengine_sm.application._model.task_tables import Tasks
from dengine_sm.application._runtime import backlog
from dengine_sm.application._runtime.backlog import Backlog, lane_of
from dengine_sm.application._tasks.crash_loop import TaskNote
from dengine_sm.application._tasks.turns import Demand, choose, next_start_ms
from dengine_sm.storage._overlay import Overlay

NOW, NONE = 100, math.inf
RATE = RateLimit(1, timedelta(seconds=1))


def new(function, running=0, *, ready=0, turn=0, own=None, limit=None):
    return Demand(function, False, ready, running, turn, own, limit)


def retry(*args, **kwargs):
    return new(*args, **kwargs)._replace(is_retry=True)


TURNS = {
    "nothing waits": ([new("a", ready=NONE)], None),
    "one function may take all slots": ([new("a", 15)], 0),
    "the shared slots are full": ([new("a", 10), new("b", 6), new("c")], None),
    "the fewest running win": ([new("a", 15), new("b", turn=9)], 1),
    "equals take turns": ([new("a", 2, turn=5), new("b", 2, turn=4)], 1),
    "retries count for their function": ([new("a"), retry("a", 4, ready=NONE), new("b", 3)], 2),
    "retries alternate with first attempts": ([new("a", turn=2), retry("a", turn=1)], 1),
    "retries may take half": ([retry("a", 7)], 0),
    "retries take no more": ([retry("a", 7), retry("b", 1), new("c", 7)], 2),
    "own slots need no shared one": ([new("a", 16), new("b", 199, own=200)], 1),
    "own slots use up no shared one": ([retry("a", 200, own=200), retry("b")], 1),
    "own slots are a limit": ([new("a", 1, own=2), retry("a", 1, own=2)], None),
    "retries may take all own slots": ([retry("a", 19, own=20)], 0),
    "sharers of a rate take turns": ([new("a", turn=2, limit=RATE), new("b", 9, limit=RATE)], 1),
    "a later task holds up no other": ([new("a", ready=NOW + 1), new("b", 9, ready=NOW)], 1),
}


@pytest.mark.parametrize(("demands", "expected"), TURNS.values(), ids=TURNS)
def test_the_next_slot(demands, expected):
    assert expected == choose(demands, NOW)


@pytest.mark.parametrize(("now_ms", "expected"), [(100, 125), (105, 125), (106, 131), (900, 925)])
def test_only_a_slightly_late_start_is_made_up_for(now_ms, expected):
    assert expected == next_start_ms(RateLimit(40, timedelta(seconds=1)), 100, now_ms)


def change_at_random(rng, rows):
    tasks = Tasks(overlay := Overlay(rows))
    for _ in range(rng.choice([0, 1, 8])):
        overlay.update({TASK_COUNT: encode(number := tasks.last_number() + 1)})
        tasks.new[number] = ["id", "app", rng.choice("aaaabbc"), {}, 0, ""]
    for key, stored in [one for one in tasks.items() if rng.random() < 0.06]:
        tasks.delete(key)
        if due := rng.choice([None, FAILED, *range(1, 5)]):
            tasks.failing[due, key if type(key) is int else key[1]] = stored
    return overlay.changes


@pytest.mark.parametrize("seed", range(8))
def test_the_backlog_misses_no_task_and_keeps_few_keys(monkeypatch, seed):
    monkeypatch.setattr(backlog, "_KEPT_KEYS", 4)
    monkeypatch.setattr(backlog, "_STEP_ROWS", 3)
    rng, rows, taken = random.Random(seed), OwnRows(), set()
    found = Backlog(lambda: nullcontext(tasks))
    tasks = Tasks(Overlay(rows))

    def take(fronts):
        for one in fronts:
            found.take(*one)
            taken.add(one)

    for step in range(40):
        with found.writing(tasks, changes := change_at_random(rng, rows)):
            rows.write(changes)
        stored = {(lane_of(*one), one[0]) for one in tasks.items() if due_ms(one[0]) < FAILED}
        taken &= stored
        if step > 4 * seed:
            found.read()
        take(one for one in found.fronts().items() if rng.random() < 0.2)
        for one in [one for one in sorted(taken) if rng.random() < 0.1]:
            taken.remove(one)
            found.put_back(*one)
        assert all(len(line.keys) <= 4 for line in found._lines.values())
    while found.is_behind() or found.fronts():
        found.read()
        take(found.fronts().items())

    assert stored == taken
    assert Counter(lane[1] for lane, _ in stored) == found.counts()


def test_the_note_grows_during_a_write(tmp_path):
    note = TaskNote(path := tmp_path / "TASKS")
    with memoryview(note._content):
        for number in range(500):
            note.begin(number, 2**32 - 1)
    note.flush()

    assert len(TaskNote(path).deaths) == 500
    note.close()

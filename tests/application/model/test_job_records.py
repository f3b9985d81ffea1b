"""The records of tasks and timers keep the forms in which they are stored and returned."""

from datetime import timedelta

from dengine_sm import Machine, after_commit, command, task
from dengine_sm._base.codec import encode
from dengine_sm.application._containers import layout
from dengine_sm.application._containers.table import Table
from dengine_sm.application._model.task_records import TASK_REPORT
from dengine_sm.application._model.task_tables import Tasks


@task
def chime(times: int) -> None: ...


class Bell(Machine):
    paused: list[tuple[int, int, bytes]]

    @command
    def ring(self) -> str:
        return after_commit(chime, 3)

    @command
    def pause(self) -> None:
        self.paused.append(self.timers.pop(self.call_later(timedelta(seconds=1), Bell.ring)))

    @command
    def resume(self) -> None:
        self.timers[1] = self.paused[0]


def test_a_program_can_keep_a_timer_in_a_field_of_tuples():
    bell = Bell()

    bell.pause()
    bell.resume()

    assert repr([*bell.timers.values()]) == repr([*bell.paused])


def test_a_report_is_stored_in_arrays():
    bell = Bell()
    id = bell.ring()
    rows = bell.__scope__.rows
    deaths = [[[1000, 1], 2, 77]]
    report = encode(["a", [[1, "OSError", 0, 1000]]]) + encode([deaths, False, 0, [], []])

    Tasks(rows).report(TASK_REPORT + report, 0)

    expected = [id, __name__, "chime", {"times": 3}, 1, "OSError"]
    assert [*Table(rows, layout.FAILING_TASKS).items()] == [([1000, 1], expected)]
    assert rows.get(layout.TASK_RUNNER) == encode(["a", 5000])
    assert rows.get(layout.TASK_DEATHS) == encode(deaths)

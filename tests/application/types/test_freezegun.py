"""Dates and times from freezegun are stored as plain ones."""

import datetime as dt
import subprocess
import sys
import threading
from dataclasses import dataclass
from typing import NamedTuple
from zoneinfo import ZoneInfo

import pytest
from freezegun import freeze_time
from pydantic import AwareDatetime, BaseModel

from dengine_sm import (
    Machine,
    Rejected,
    Table,
    after_commit,
    command,
    connect,
    query,
    table,
    task,
)
from dengine_sm.application._json.reading import from_json
from dengine_sm.application._json.writing import json_of
from dengine_sm.application._types.values import call_codec, type_of

# freezegun replaces the names of a module, but not the items of a tuple.
PLAIN = DAY, MOMENT = dt.date(2030, 1, 31), dt.datetime(2030, 1, 31, 12, tzinfo=dt.UTC)
SENT, HAS_SENT = [], threading.Event()


def fakes():
    day, moment = dt.date.today(), dt.datetime.now(dt.UTC)
    assert (day, moment) == PLAIN
    assert type(day) is not type(DAY)
    assert type(moment) is not type(MOMENT)
    return day, moment


@dataclass
class Visit:
    day: dt.date
    at: dt.datetime


class Pair(NamedTuple):
    day: dt.date
    at: dt.datetime


class Model(BaseModel):
    day: dt.date
    at: AwareDatetime


class TooEarly(Rejected):
    opens: dt.date


@task
def remind(day: dt.date, at: dt.datetime) -> None:
    SENT.append((day, at))
    HAS_SENT.set()


class Diary(Machine):
    last: dt.date | None = None
    visits: Table[dt.datetime, Visit] = table(indexes=["day"])
    counts: dict[dt.date, int]
    days: set[dt.date]
    fired: list[dt.datetime]

    @command
    def visit(self, day: dt.date) -> dt.datetime:
        now = dt.datetime.now(dt.UTC)
        self.last, self.visits[now], self.counts[day] = dt.date.today(), Visit(day, now), 1
        self.days.add(dt.date.today())
        self.call_at(now, Diary.fire, now)
        after_commit(remind, dt.date.today(), now)
        return now

    @command
    def fire(self, at: dt.datetime) -> None:
        self.fired.append(at)

    @command
    def refuse(self) -> None:
        raise TooEarly(opens=dt.date.today())

    @query
    def stored(self, day: dt.date) -> str:
        visits = self.visits.index("day").find(day).values()
        assert self.visits[dt.datetime.now(dt.UTC)] == visits[0]
        keys = [*self.visits], [*self.counts], [*self.days]
        return repr([self.last, *keys, visits[0], [*self.fired]])


EXPECTED = repr([DAY, [MOMENT], [DAY], [DAY], Visit(DAY, MOMENT), [MOMENT]])
VALUES = {
    "date": lambda day, at: day,
    "datetime": lambda day, at: at,
    "date | datetime | str": lambda day, at: at,
    "date | int | None": lambda day, at: day,
    "list[date] | list[int]": lambda day, at: [day],
    "dict[date | str, set[datetime]]": lambda day, at: {day: {at}},
    "tuple[date, datetime]": lambda day, at: (day, at),
    "Visit": Visit,
    "Pair": Pair,
    "Model": lambda day, at: Model(day=day, at=at),
}


def type_for(annotation):
    """While the clock is frozen, the annotation has the classes of freezegun."""
    return type_of(eval(annotation, globals() | vars(dt)), {})


SHAPES = {annotation: type_for(annotation).shape() for annotation in VALUES}


@freeze_time(MOMENT)
@pytest.mark.parametrize("annotation", VALUES)
def test_a_value_and_its_annotation_are_stored_as_plain_ones(annotation):
    type_, value, plain = type_for(annotation), *(VALUES[annotation](*x) for x in (fakes(), PLAIN))
    codec = call_codec(type_)

    assert type_.shape() == SHAPES[annotation]
    assert codec.encode(value) == codec.encode(plain)
    assert repr(codec.decode(codec.encode(value))) == repr(plain)
    assert json_of(value) == json_of(plain)
    assert from_json(type_, json_of(value)) == plain


@freeze_time(MOMENT)
@pytest.mark.parametrize("annotation", ["date", "datetime", "date | datetime | str"])
def test_it_is_the_same_key_as_the_plain_one(annotation):
    identify, make = call_codec(type_for(annotation)).identify, VALUES[annotation]

    assert identify(make(*fakes())) == identify(make(*PLAIN))


@freeze_time(MOMENT)
def test_the_repeated_hour_of_a_zone_is_kept():
    codec = call_codec(type_for("datetime"))
    later = dt.datetime(2030, 10, 27, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=1)

    found = codec.decode(codec.encode(later))

    assert (type(found), found.tzinfo, found.fold) == (type(MOMENT), later.tzinfo, 1)


@freeze_time(MOMENT)
def test_other_subclasses_and_a_datetime_for_a_date_are_refused():
    class Holiday(dt.date):
        name = "New Year"

    for value in (Holiday(2030, 1, 1), fakes()[1]):
        with pytest.raises(TypeError, match="expected date"):
            call_codec(type_for("date")).encode(value)


@freeze_time(MOMENT)
def test_a_machine_connects_and_runs_its_timers_and_tasks(tmp_path):
    day, _ = fakes()
    with connect(Diary, tmp_path).serve() as diary:
        assert repr(diary.execute(Diary.visit, day)) == repr(MOMENT)
        with pytest.raises(TooEarly) as refused:
            diary.execute(Diary.refuse)
        assert HAS_SENT.wait(60)

        assert repr([refused.value.opens, *SENT]) == repr([DAY, PLAIN])
        assert diary.query(Diary.stored, day) == EXPECTED
    with connect(Diary, tmp_path) as diary:
        assert diary.query(Diary.stored, day) == EXPECTED


class Errand(NamedTuple):
    has_begun: threading.Event
    may_end: threading.Event


ERRANDS = []


@task(shutdown_grace=dt.timedelta(seconds=0.05))
def run_errand() -> None:
    errand = ERRANDS[-1]
    errand.has_begun.set()
    errand.may_end.wait()


class Errands(Machine):
    @command
    def begin(self) -> None:
        after_commit(run_errand)

    @command
    def begin_soon(self) -> None:
        self.call_later(dt.timedelta(seconds=0.2), Errands.begin)


@pytest.fixture
def errand():
    ERRANDS.append(Errand(threading.Event(), threading.Event()))
    yield ERRANDS[-1]
    ERRANDS[-1].may_end.set()


@freeze_time(MOMENT)
def test_the_grace_of_a_running_task_ends(tmp_path, errand, caplog):
    with connect(Errands, tmp_path).serve() as errands:
        errands.execute(Errands.begin)
        assert errand.has_begun.wait(60)

    assert "it ran for more than" not in caplog.text
    errand.has_begun.clear()
    with connect(Errands, tmp_path).serve():
        assert errand.has_begun.wait(60)


def test_a_task_times_out_only_when_the_frozen_clock_is_moved(tmp_path, errand, caplog):
    with freeze_time(MOMENT) as clock, connect(Errands, tmp_path).serve() as errands:
        for _ in range(2):  # The runner checks the first task's time before it starts the second.
            errand.has_begun.clear()
            errands.execute(Errands.begin)
            assert errand.has_begun.wait(60)
        assert "it ran for more than" not in caplog.text

        errand.has_begun.clear()
        clock.tick(301)

        assert errand.has_begun.wait(60)
        assert "it ran for more than 300 s" in caplog.text


def test_a_timer_that_was_set_on_a_frozen_clock_runs_after_the_thaw(tmp_path, errand):
    with connect(Errands, tmp_path).serve() as errands:
        with freeze_time(MOMENT):
            errands.execute(Errands.begin_soon)

        assert errand.has_begun.wait(60)


IMPORTED_WHILE_FROZEN = """
import sys
from freezegun import freeze_time

with freeze_time("2030-01-31"):
    from datetime import UTC, date, datetime
    from dengine_sm import Machine, command, connect, query

    class Log(Machine):
        days: dict[date, datetime]

        @command
        def note(self, day: date) -> datetime:
            self.days[day] = self.now
            return self.now

        @query
        def first(self) -> date:
            return min(self.days)

    with connect(Log, sys.argv[1]).serve() as log:
        print(repr(log.execute(Log.note, date.today())))
with connect(Log, sys.argv[1]).serve() as log:
    log.execute(Log.note, date(2031, 1, 1))
    print(repr(log.query(Log.first)))
"""


@pytest.mark.slow
def test_the_package_and_a_machine_may_be_imported_while_the_clock_is_frozen(tmp_path):
    (program := tmp_path / "program.py").write_text(IMPORTED_WHILE_FROZEN)

    done = subprocess.run(
        [sys.executable, program, tmp_path / "data"], capture_output=True, text=True
    )

    assert done.stdout.splitlines() == [repr(MOMENT.replace(hour=0)), repr(DAY)], done.stderr

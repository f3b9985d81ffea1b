"""A test moves the time of an application's connections, and leaves its real directory alone."""

import os
import threading
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from dengine_sm import (
    ConfigError,
    Machine,
    after_commit,
    command,
    connect,
    connect_async,
    cron,
    current_task,
    query,
    sandbox,
    task,
)

START = datetime(2030, 3, 29, 12, tzinfo=UTC)
SECOND, HOUR, DAY = timedelta(seconds=1), timedelta(hours=1), timedelta(days=1)
RELEASED = threading.Event()


@task
def report(path: str, failures: int) -> None:
    with connect(Diary, path) as diary:
        diary.execute(Diary.note, "attempt")
        if current_task().failures < failures:
            raise OSError("the mail server is down")
        diary.execute(Diary.note_later, "follow-up", HOUR)


@task
def hang() -> None:
    RELEASED.wait(30)


class Diary(Machine):
    notes: list[tuple[str, datetime]]

    @command
    def note(self, text: str) -> int:
        self.notes.append((text, self.now))
        return len(self.notes)

    @command
    def note_later(self, text: str, delay: timedelta) -> None:
        self.call_later(delay, Diary.note, text)

    @command
    def start_report(self, path: str, failures: int) -> None:
        after_commit(report, path, failures)

    @command
    def start_hanging(self) -> None:
        after_commit(hang)

    @cron("0 9 * * *", zone="Europe/Berlin", missed="skip")
    @command
    def morning(self) -> None:
        self.note("morning")

    @query
    def read(self) -> list[tuple[str, datetime]]:
        return [*self.notes]

    @query
    def time(self) -> datetime:
        return self.now


@pytest.fixture
def data(tmp_path):
    return tmp_path / "data"


def test_each_job_runs_in_order_at_its_own_time_across_daylight_saving(data):
    diary = connect(Diary, data, create=False, backup=data.with_name("backup"))

    with sandbox(diary, start=START) as clock:
        diary.execute(Diary.note_later, "late", 2 * DAY)
        diary.execute(Diary.note_later, "early", DAY)
        diary.execute(Diary.note_later, "not yet", 3 * DAY)
        clock.advance(2 * DAY)

        assert diary.query(Diary.read) == [
            ("morning", datetime(2030, 3, 30, 8, tzinfo=UTC)),
            ("early", START + DAY),
            ("morning", datetime(2030, 3, 31, 7, tzinfo=UTC)),
            ("late", START + 2 * DAY),
        ]
    assert [*data.parent.iterdir()] == []


@pytest.mark.parametrize("options", [{}, {"local_queries": False}, {"readonly": True}], ids=str)
def test_every_connection_to_the_directory_sees_a_clock_in_the_past(data, options):
    other, start = connect(Diary, data, **options), datetime(2001, 1, 1, tzinfo=ZoneInfo("Japan"))

    with sandbox(connect(Diary, data), start=start) as clock:
        assert other.query(Diary.time) == start
        clock.advance_to(start + HOUR)

        assert other.query(Diary.time) == clock.now == start + HOUR


def test_a_task_backs_off_on_the_clock_and_its_commands_set_timers(data):
    diary = connect(Diary, data)

    with sandbox(diary, start=START) as clock:
        diary.execute(Diary.start_report, str(data), 2)
        clock.wait_for_tasks()
        assert diary.query(Diary.read) == [("attempt", START)]
        clock.advance(2 * HOUR)

        assert [(text, time - START) for text, time in diary.query(Diary.read)] == [
            ("attempt", 0 * SECOND),
            ("attempt", SECOND),
            ("attempt", 3 * SECOND),
            ("follow-up", 3 * SECOND + HOUR),
        ]
    assert not data.exists()


async def test_a_key_expires_on_the_clock_also_across_a_close(data):
    diary = connect_async(Diary, data)

    with sandbox(diary, start=START) as clock:
        assert await diary.once("a").execute(Diary.note, "first") == 1
        await diary.close()
        clock.advance(DAY - SECOND)
        assert await diary.once("a").execute(Diary.note, "first") == 1
        await diary.close()
        clock.advance(SECOND)

        assert await diary.once("a").execute(Diary.note, "first") == 3  # after the morning's


@pytest.mark.slow
def test_time_moves_while_another_connection_runs_the_node(data):
    diary, other = connect(Diary, data), connect(Diary, data)

    with sandbox(diary, start=START) as clock:
        diary.close()
        other.open()
        clock.advance(DAY)

        assert [text for text, _ in diary.query(Diary.read)] == ["morning"]


@pytest.mark.slow
def test_the_real_directory_keeps_its_data_and_its_time(data):
    with connect(Diary, data) as diary:
        diary.serve()
        diary.execute(Diary.note, "real")
        before = diary.query(Diary.read)
        with sandbox(diary) as clock:
            assert diary.query(Diary.read) == []
            clock.advance(5 * DAY)
        with pytest.raises(RuntimeError, match="the sandbox has ended"):
            clock.advance(DAY)
        diary.serve()

        assert diary.query(Diary.read)[:1] == before
        assert diary.query(Diary.time) <= datetime.now(UTC)


def test_a_task_that_hangs_is_a_timeout(data):
    diary = connect(Diary, data)
    RELEASED.clear()

    with sandbox(diary) as clock:
        diary.execute(Diary.start_hanging)
        clock._timeout_s = 0.05
        with pytest.raises(TimeoutError, match=r"have not ended within 0\.05 s"):
            clock.wait_for_tasks()
        RELEASED.set()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_process_is_refused(data):
    diary = connect(Diary, data)

    with sandbox(diary):
        if not (pid := os.fork()):
            try:
                diary.query(Diary.time)
            except ConfigError:
                os._exit(7)
            finally:
                os._exit(0)

        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 7


@pytest.mark.parametrize(
    ("where", "options", "text"),
    [
        ("127.0.0.1:1", {}, "observed addresses"),
        ("postgresql://127.0.0.1:1/shop", {}, "observed a shared log"),
        ("./data", {"readonly": True}, "without readonly=True"),
    ],
)
def test_a_connection_that_cannot_run_the_node_of_a_directory_is_refused(
    where, options, text, tmp_path, monkeypatch
):
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path))

    with pytest.raises(ConfigError, match=text), sandbox(connect(Diary, where, **options)):
        pass


def test_wrong_times_and_a_second_sandbox_are_refused(data):
    diary = connect(Diary, data)

    with sandbox(diary, start=START) as clock:
        with pytest.raises(ValueError, match="at or after 2030-03-29"):
            clock.advance(-SECOND)
        with pytest.raises(ValueError, match="with a time zone"):
            clock.advance_to(datetime(2031, 1, 1))
        with pytest.raises(TypeError, match="expected a timedelta"):
            clock.advance(60)
        with pytest.raises(ConfigError, match="in a sandbox already"), sandbox(diary):
            pass

        assert diary.query(Diary.time) == START

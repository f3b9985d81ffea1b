"""`status`, the lists of jobs and `plan` read an excerpt of the state, and say what a node says."""

import json
import os
import random
import uuid
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path
from typing import Annotated

import pytest
from cli.log_urls import any_url, no_wait, usually_on  # noqa: F401 - fixtures
from releases.data.read_1602308 import unpack
from support.cli import cli
from support.departures import prompt_departures  # noqa: F401 - a fixture
from support.directory_contents import files_in
from support.effort import EFFORT
from support.polling import until
from support.postgres import postgres_dsn  # noqa: F401 - a fixture
from support.variants import usually

from dengine_sm import (
    Machine,
    Part,
    StoredAs,
    Table,
    Timer,
    after_commit,
    command,
    connect,
    query,
    table,
    task,
)
from dengine_sm._tools.application import excerpts, inspection, past_rows
from dengine_sm._tools.history.shared_log import OnServers
from dengine_sm._tools.history.source import InDirectory, range_of
from dengine_sm.application import pending_tasks
from dengine_sm.cli import _node_or_offline
from dengine_sm.contract import LogId
from dengine_sm.log._embedded import reader

pytestmark = pytest.mark.slow

DAY = timedelta(days=1)


@task(retry_delay=DAY, max_retry_delay=DAY)
def mail(number: int) -> None:
    if number % 3:
        raise OSError("the mail server is down")


@dataclass
class Parcel:
    label: str
    shelf: int


@dataclass
class HeavyParcel(Parcel):
    grams: int = 0


class Calls(Part):
    alarms: dict[int, Timer]
    motto: str = ""

    @command
    def store(self, first: int, count: int) -> None:
        for number in range(first, first + count):
            self.parcels[number] = Parcel(f"parcel {number} " * 10, number % 50)

    @command
    def empty(self) -> None:
        self.parcels.clear()

    @command
    def announce(self, number: int) -> None:
        after_commit(mail, number)

    @command
    def set_alarms(self, first: int, count: int) -> None:
        for number in range(first, first + count):
            self.alarms[number] = self.call_later(DAY, Calls.store, number, 1)

    @command
    def cancel_alarms(self, first: int, count: int) -> None:
        for number in range(first, first + count):
            if timer := self.alarms.pop(number, None):
                self.cancel(timer)

    @command
    def doom(self) -> None:
        self.call_later(timedelta(0), Calls.crash)

    @command
    def crash(self) -> None:
        raise ZeroDivisionError

    @command
    def say(self, motto: str) -> None:
        self.motto = motto

    @query
    def has_new_tasks(self) -> bool:
        return any(one.state == "pending" for one in pending_tasks(self))


class Depot(Calls, Machine):
    parcels: Table[int, Parcel] = table()


class Renamed(Calls, Machine, data_name="Depot"):
    boxes: Annotated[Table[int, Parcel], StoredAs("parcels")] = table()

    @property
    def parcels(self):
        return self.boxes


class Extended(Calls, Machine, data_name="Depot"):
    parcels: Table[int, HeavyParcel] = table()
    vans: Table[int, Parcel] = table(indexes=["shelf"])
    opens_at: int = 8


class Indexed(Calls, Machine, data_name="Depot"):
    parcels: Table[int, Parcel] = table(unique=["shelf"])


class Idle(Machine, data_name="Depot"):
    """Has no command for the stored timers."""

    parcels: Table[int, Parcel] = table()
    alarms: dict[int, Timer]
    motto: str = ""


class Misfit(Machine, data_name="Depot"):
    parcels: Table[str, int] = table()


def machine(cls):
    return "--machine", f"{__name__}:{cls.__name__}"


STATUS, TASKS, TIMERS = ("status",), ("tasks", "list"), ("timers", "list")
SMALL_JOBS = [STATUS, TASKS, TIMERS, (*TIMERS, *machine(Depot))]
SMALL_JOBS += [("plan", *machine(cls)) for cls in (Extended, Renamed, Idle)]


@pytest.fixture(autouse=True)
def _on_a_laptop(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "laptop"))


@pytest.fixture
def url(postgres_dsn):  # noqa: F811 - the fixture
    return f"{postgres_dsn}?schema=log_{uuid.uuid4().hex}"


@pytest.fixture(params=usually(["directory", "url"], "directory"))
def where(request):
    return "data/" if request.param == "directory" else request.getfixturevalue("url")


@contextmanager
def service(where, cls=Depot, **options):
    """Run the service on another computer."""
    with pytest.MonkeyPatch.context() as host:
        host.setenv("DENGINE_SM_CACHE_DIR", str(Path("server").absolute()))
        serving = connect(cls, where, **options).serve()
    with serving as depot:
        yield depot
        until(lambda: not depot.query(cls.has_new_tasks))


@contextmanager
def forbidding(*places):
    def refuse(*_, **__):
        pytest.fail("it has read more than it needs")

    with pytest.MonkeyPatch.context() as patch:
        for owner, name in places:
            patch.setattr(owner, name, refuse)
        yield


WHOLE_STATE = (_node_or_offline, "temporary_node"), (past_rows, "rows_at")


def output_of(words, where):
    result = cli(*words, "--target", where, "--json", code=None)
    return result.exit_code, [*map(json.loads, result.stdout.splitlines())]


def output_of_whole_state(words, where):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(inspection, "answer", lambda *_: None)
        patch.setattr(excerpts, "unless_left_out", lambda *_: None)
        return output_of(words, where)


def assert_same(words, where, *forbidden):
    with forbidding(*forbidden):
        code, observed = output_of(words, where)
    expected_code, expected = output_of_whole_state(words, where)
    assert (expected_code, len(expected)) == (code, len(observed))
    for one, other in zip(expected, observed, strict=True):
        assert [*one] == [*other]
        if one.get("due") and other.get("due"):  # elapsed time pauses, so they move with the clock
            late = datetime.fromisoformat(one.pop("due")) - datetime.fromisoformat(other.pop("due"))
            assert abs(late) < timedelta(minutes=10)
        if one.get("shared_log"):  # the temporary node announces itself, and a stopped one expires
            assert [*one.pop("shared_log")] == [*other.pop("shared_log")]
            assert one.pop("state_bytes") > 0 < other.pop("state_bytes")  # both are estimates
            # The temporary node names only a snapshot that it has taken itself.
            newest = other.pop("snapshot")
            assert one.pop("snapshot") in (None, newest)
            assert other["first_index"] <= (newest["index"] + 1 if newest else 1)
        assert one == other
    return observed


def act(depot, rng):
    first, count = rng.randrange(300), rng.randrange(1, 150)
    calls = [
        (Calls.store, first, count),
        (Calls.set_alarms, first, count),
        (Calls.cancel_alarms, first, count),
        (Calls.announce, first),
        (Calls.announce, first),
        (Calls.say, "x" * rng.choice([1, 5000])),
        (Calls.empty,),
        (Calls.doom,),
    ]
    for call, *arguments in rng.sample(calls, 6):
        depot.once(uuid.uuid4().hex).execute(call, *arguments)


@pytest.mark.parametrize("seed", range(EFFORT))
def test_an_excerpt_answers_as_the_whole_state_does_throughout_a_history(where, seed):
    rng = random.Random(f"{seed} {where[:4]}")
    events = ["snapshot", "purge", "rename", *["restore"] * where.endswith("/")]
    rng.shuffle(events)
    cls = Depot
    for event in ["", *events]:
        with service(where, cls) as depot:
            act(depot, rng)
        if event == "restore":
            cli("restore", where, "--target", where := "restored/")
        elif event in ("snapshot", "purge"):
            cli(event, "--target", where, *["--yes"] * (event == "purge"))
        cls = Renamed if event == "rename" else cls
        assert_same(STATUS, where, *WHOLE_STATE)
        with service(where, cls) as depot:
            act(depot, rng)
        for words in rng.sample(SMALL_JOBS, 3 if EFFORT == 1 else len(SMALL_JOBS)):
            assert_same(words, where, *WHOLE_STATE)


def test_all_small_jobs_agree_on_a_backup_and_an_archive():
    Path("safe").mkdir()
    with service("data/", backup="safe") as depot:
        act(depot, random.Random(1))
        depot.execute(Calls.set_alarms, 1000, 120)
        depot.execute(Calls.announce, 1)
    cli("backup", "monday.tar", "--target", "data/")
    before = files_in(Path())

    for words in SMALL_JOBS:
        assert assert_same(words, "safe", *WHOLE_STATE)
        assert_same(words, "monday.tar", *WHOLE_STATE)

    assert before == files_in(Path())


@pytest.mark.parametrize(
    ("release", "case", "place"),
    [
        ("117e0d6", "machine-file-killed", "data"),
        ("117e0d6", "machine-file-backup", "backup"),
        ("601bf51", "machine-file-purged-killed", "data"),
        ("1602308", "machine-file-nosnapshot-killed", "data"),
        ("6286cdb", "machine-stopped", "data"),
    ],
)
def test_the_data_of_earlier_releases_gives_the_same(release, case, place):
    unpack(Path(__file__).parents[1] / f"releases/data/{release}.tar.xz", case)

    for words in (STATUS, TASKS, TIMERS):
        # The log of that release has calls, and a node says that it needs their code.
        assert_same(words, place, *WHOLE_STATE * (release != "6286cdb"))


def test_a_plan_that_checks_rows_reads_them():
    with service("data/") as depot:
        depot.execute(Calls.store, 0, 51)

    code, [found] = output_of(("plan", *machine(Indexed)), "data/")

    problem = "parcels[50] does not fit the index 'shelf': parcels[0] has the same value"
    assert (code, found["problems"]) == (1, [problem])


def test_filtering_holds_no_more_rows_as_the_data_grows(monkeypatch):
    monkeypatch.setattr(excerpts, "_SAMPLED_ROWS", 1000)
    held = []
    for count in (100, 10_000):
        with service("data/") as depot:
            depot.once(str(count)).execute(Calls.store, 0, count)
            depot.execute(Calls.empty)
            depot.execute(Calls.store, 0, count)
        cli("snapshot", "--target", "data/")
        found = excerpts.excerpt_of(range_of(InDirectory(Path("data")), None, None), int)
        held.append((len(found._rows), len(found._sizes) <= 1000))
        with service("data/") as depot:
            size_bytes = depot.status()["state_bytes"]

    assert held == [(held[0][0], True)] * 2
    assert found.size_bytes == pytest.approx(size_bytes, rel=0.5)


@usually_on("etcd")
def test_a_status_filters_the_snapshot_and_the_log_of_any_url(any_url):  # noqa: F811
    with service("data/") as depot:
        depot.execute(Calls.store, 0, 1000)
    cli("move", "data/", "--target", any_url)

    with service(any_url) as depot:
        for number in range(1000, 1100):
            depot.execute(Calls.store, number, 1)

    assert assert_same(STATUS, any_url, *WHOLE_STATE)[0]["entries"] == 1100


def test_a_plan_reads_a_running_directory():
    with service("data/") as depot:
        depot.execute(Calls.store, 0, 10)

        [found] = assert_same(("plan", *machine(Extended)), "data/", *WHOLE_STATE)

    assert {"opens_at", "vans"} <= {one["place"].partition("[")[0] for one in found["changes"]}


def test_an_excerpt_has_each_row_as_the_state_does_or_refuses_it(tmp_path):
    with service("data/") as depot:
        depot.execute(Calls.store, 0, 10)
        depot.execute(Calls.set_alarms, 0, 10)
        depot.execute(Calls.cancel_alarms, 3, 4)  # leaves a gap
        depot.execute(Calls.say, "x" * 5000)
    present = range_of(InDirectory(Path("data")), None, None)

    found, refused = excerpts.excerpt_of(present, int), []

    with past_rows.rows_at(present, tmp_path, nullcontext(int)) as rows:
        for key, row in rows.scan(b"\1", None):
            try:
                assert found.get(key) == row
            except excerpts.LeftOutError:
                refused.append(row)
    assert sum(b"parcel" in row for row in refused) == 10
    assert b"x" * 5000 in found.get(b"\2motto")


def test_a_short_process_adds_little_to_the_log():
    def log_bytes():
        return sum(map(len, files_in(Path("safe/log")).values()))

    Path("safe").mkdir()
    with service("data/", backup="safe") as depot:
        depot.execute(Calls.say, os.urandom(3 << 20).hex())
        depot.execute(Calls.say, "")
        depot.execute(Calls.set_alarms, 0, 4000)
    before = log_bytes()

    for number in range(3):
        with service("data/", backup="safe") as depot:
            depot.execute(Calls.store, number, 1)

    assert 0 < log_bytes() - before < 3 * 10_000


@pytest.mark.parametrize("words", [TIMERS, ("plan",)])
def test_a_class_that_cannot_read_the_state_gets_the_same_answer(words):
    with service("data/") as depot:
        depot.execute(Calls.set_alarms, 0, 1)

    observed = output_of((*words, *machine(Misfit)), "data/")

    assert observed == output_of_whole_state((*words, *machine(Misfit)), "data/")
    assert observed[0]


def test_a_plan_names_the_branch_of_a_backup():
    Path("safe").mkdir()
    with service("data/", backup="safe") as depot:
        depot.execute(Calls.store, 0, 1)
    cli("restore", "safe", "--target", "restored/", "--take-over")
    with service("restored/", backup="safe") as depot:
        depot.execute(Calls.store, 1, 1)

    result = cli("plan", *machine(Extended), "--target", "safe")

    assert result.stderr.count("note: this is branch") == 1


def test_damage_in_the_log_is_reported():
    with service("data/") as depot:
        depot.execute(Calls.say, "undamaged")
        depot.execute(Calls.store, 10, 10)
    [path] = [one for one, data in files_in(Path("data/log")).items() if b"undamaged" in data]
    path.write_bytes(path.read_bytes().replace(b"undamaged", b"UNDAMAGED"))

    assert "damaged" in cli("status", "--target", "data/", code=4).output


@pytest.mark.usefixtures("prompt_departures")
def test_a_sealed_log_is_refused(url, monkeypatch):
    monkeypatch.setattr(OnServers, "nodes", lambda _: [])
    with service(url) as depot:
        depot.execute(Calls.store, 0, 10)
    cli("move", url, "--target", "moved/")

    assert "sealed" in cli("status", "--target", url, code=None).output
    assert_same(STATUS, "moved/", *WHOLE_STATE)


@pytest.mark.parametrize("read_bytes", [13, 100, 5000])
def test_the_log_is_read_in_pieces_of_any_size(read_bytes, monkeypatch):
    with service("data/") as depot:
        act(depot, random.Random(2))
    source = InDirectory(Path("data"))
    expected = [entry for block in source.blocks(LogId.ZERO) for entry in block]
    monkeypatch.setattr(reader, "_READ_BYTES", read_bytes)

    assert expected == [entry for block in source.blocks(LogId.ZERO) for entry in block]

"""The table of "Whose code runs my script?", and which processes count as the service."""

from __future__ import annotations

import pytest
from releases.processes import LAST_RELEASE, Release
from support.polling import until
from support.postgres import postgres_dsn  # noqa: F401 - a fixture
from support.programs import programs as programs
from support.variants import usually

pytestmark = pytest.mark.slow

SERVICE = """
from datetime import timedelta
from pathlib import Path
from dengine_sm import Machine, after_commit, command, query, task

PRICE = 49

@task
def send(charged: int) -> None:
    with Path(os.environ["ROOT"], "invoices").open("a") as file:
        print(charged, PRICE, file=file)

class App(Machine):
    count: int = 0

    @command
    def quote(self) -> int:
        self.count += 1
        return PRICE

    @command
    def plan(self, delay_s: float) -> None:
        self.call_later(timedelta(seconds=delay_s), App.charge)

    @command
    def charge(self) -> None:
        after_commit(send, PRICE)

    @query
    def quotes(self) -> int:
        return self.count
"""
BRANCH = SERVICE.replace("49", "1")
VERSION_2 = f"""{SERVICE.replace("49", "50")}
class App(App, version=2):
    count: float = 0.0

    @staticmethod
    def convert_count(old: int) -> float:
        return float(old)

    @query
    def quotes(self) -> int:
        return int(self.count)
"""
SCHEDULE = """
    @every(timedelta(seconds=0.1))
    @command
    def bill(self) -> None:
        after_commit(send, PRICE)
"""
PERIODIC = SERVICE.replace("command, query", "command, every, query") + SCHEDULE
QUOTE, QUOTES = "db.execute(App.quote)", "db.query(App.quotes)"
WAITING = "timers and tasks wait for the service"


def usually_on(*kinds):
    both = usually(["directory", "postgres"], *kinds)
    return pytest.mark.parametrize("programs", both, indirect=True)


everywhere = pytest.mark.parametrize(
    "programs",
    usually(["directory", "postgres", "etcd", "nats"], "directory", "postgres"),
    indirect=True,
)
on_a_url = pytest.mark.parametrize("programs", ["postgres"], indirect=True)


def invoices(programs):
    """Return the prices of each timer, and of the task that it has started."""
    file = programs.directory / "invoices"
    lines = file.read_text().splitlines() if file.exists() else []
    return [(*map(int, line.split()),) for line in lines]


def prices_of_jobs(programs, service):
    """Let a process plan some timers, and return the prices that they and their tasks use."""
    before = len(invoices(programs))
    for number in range(4):
        assert service(f"db.execute(App.plan, {number / 20})") is None
    until(lambda: len(invoices(programs)) >= before + 4)
    return {price for line in invoices(programs)[before:] for price in line}


@everywhere
def test_whose_code_runs_my_script(programs):
    service = programs.start("service", SERVICE)
    assert service(QUOTE) == 49

    report = programs.start("report", BRANCH, "readonly=True")
    assert "readonly" in report(QUOTE)
    notebook = programs.start("notebook", BRANCH)
    assert report(QUOTES) == notebook(QUOTES) == 1
    tool = programs.start("tool", BRANCH, "host=False")
    assert tool(QUOTE) == (1 if programs.is_url else 49)
    assert ("is not the deployed code: it differs in app" in tool.log()) == programs.is_url
    equal = programs.start("equal", SERVICE)
    assert equal(QUOTE) == service(QUOTE) == 49
    assert prices_of_jobs(programs, service) == {49}
    equal.stop()

    fix = programs.start("fix", BRANCH)
    assert fix(QUOTE) == 1
    if not programs.is_url:  # on a URL, either host may run a job
        assert (service(QUOTE), prices_of_jobs(programs, service)) == (1, {1})
    fix.stop(), notebook.stop()
    assert (service(QUOTE), prices_of_jobs(programs, service)) == (49, {49})

    newer = programs.start("service", VERSION_2)
    assert newer(QUOTE) == 50
    older = programs.start("older", SERVICE, host="service")
    assert older(QUOTE) == 50


@on_a_url
def test_strict_refuses_only_undeployed_code(programs):
    strict = SERVICE.replace("(Machine)", "(Machine, strict=True)")
    assert programs.start("service", strict)(QUOTE) == 49

    edited = programs.start("edited", strict.replace("49", "1"), "host=False")
    equal = programs.start("equal", strict, "host=False")

    assert "is not the deployed code" in edited(QUOTE)
    stopped = edited("db.execute_many(App.quote, [()] * 5000, return_exceptions=True)")
    assert "was not read; outcomes[0] is CodeNotDeployed: App.quote runs in a process" in stopped
    assert (edited(QUOTES), equal(QUOTE), equal.log()) == (1, 49, "")


@usually_on("postgres")
def test_a_reader_leaves_jobs_and_deploys_to_the_service(programs):
    service = programs.start("service", PERIODIC)
    assert service(QUOTE) == 49
    service.stop()

    notebook = programs.start("notebook", PERIODIC.replace("49", "1"))
    assert notebook(QUOTES) == 1
    until(lambda: WAITING in notebook.log())
    assert notebook("db.status()['machine']['role']") == "reader"

    before = len(invoices(programs))
    service = programs.start("service", PERIODIC)
    assert service(QUOTES) == 1
    until(lambda: len(invoices(programs)) > before + 2)
    assert {*invoices(programs)} == {(49, 49)}

    service.stop()
    assert programs.start("service", VERSION_2, "host=True")(QUOTE) == 50


@usually_on("directory", "postgres")
def test_the_next_start_of_a_service_with_only_timers_deploys(programs):
    service = programs.start("service", PERIODIC)
    assert service(QUOTES) == 0
    until(lambda: invoices(programs))

    edited = programs.start("service", PERIODIC.replace("49", "50"), host="second")
    assert edited(QUOTES) == 0
    before = len(invoices(programs))
    until(lambda: len(invoices(programs)) > before + 5)
    assert {*invoices(programs)} == {(49, 49)}

    service.stop()
    until(lambda: (50, 50) in invoices(programs))


@usually_on("directory")
def test_a_rolling_upgrade_from_the_last_release(programs, tmp_path_factory):
    release = Release.from_history(tmp_path_factory.mktemp("release"), LAST_RELEASE)
    first, second = (
        programs.start("service", SERVICE, host=host, python=release.python) for host in "ab"
    )
    assert first(QUOTE) == second(QUOTE) == 49

    first.stop()
    first = programs.start("service", SERVICE, host="a")
    assert (first(QUOTES), second(QUOTE), first(QUOTE)) == (2, 49, 49)
    notebook = programs.start("notebook", BRANCH)
    assert notebook(QUOTES) == 4
    assert prices_of_jobs(programs, first) == prices_of_jobs(programs, second) == {49}

    second.stop()
    assert prices_of_jobs(programs, first) == {49}
    second = programs.start("service", SERVICE, host="b", python=release.python)  # a rollback
    first.stop()
    assert (second(QUOTE), prices_of_jobs(programs, second)) == (49, {49})
    assert notebook(QUOTES) == 5


@usually_on("directory", "postgres")
def test_a_worker_that_only_runs_jobs_is_the_service(programs):
    def enqueue(source, delay_s):
        script = programs.start("enqueue", source)
        assert script(f"db.execute(App.plan, {delay_s})") is None
        script.stop()

    programs.start("enqueue", SERVICE)("db.open(), db.close()")
    worker = programs.start("worker", SERVICE)
    assert worker(QUOTES) == 0
    enqueue(BRANCH, 1.5)
    until(lambda: invoices(programs))
    enqueue(SERVICE, 3600)
    assert prices_of_jobs(programs, programs.start("tool", SERVICE, "host=False")) == {49}
    worker.stop()

    edited = programs.start("worker", SERVICE.replace("49", "50"))
    assert edited(QUOTES) == 0
    assert "role" not in edited("db.status()['machine']")


@usually_on("postgres")
def test_a_report_beside_the_service_does_not_become_its_program(programs):
    service = programs.start("service", PERIODIC)
    assert service(QUOTES) == 0
    report = programs.start("report", PERIODIC)
    assert report(QUOTES) == 0
    report.stop(), service.kill()

    report = programs.start("report", PERIODIC.replace("49", "1"))
    assert report(QUOTES) == 0

    until(lambda: WAITING in report.log())
    assert {*invoices(programs)} <= {(49, 49)}


@pytest.mark.parametrize("programs", ["directory"], indirect=True)
def test_host_true_forgets_the_programs_of_before(programs):
    for script, options in ("service", ""), ("report", ""), ("service", "host=True"):
        program, before = programs.start(script, PERIODIC, options), len(invoices(programs))
        assert program(QUOTES) == 0
        until(lambda before=before: len(invoices(programs)) > before)
        program.stop()

    report = programs.start("report", PERIODIC.replace("49", "1"))
    assert report(QUOTES) == 0

    until(lambda: WAITING in report.log())

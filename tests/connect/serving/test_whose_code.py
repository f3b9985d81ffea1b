"""Whose code runs the commands of a script, and the jobs."""

from __future__ import annotations

import pytest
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
SERVE = "db.serve() and None"


def usually_on(*kinds):
    both = usually(["directory", "postgres"], *kinds)
    return pytest.mark.parametrize("programs", both, indirect=True)


everywhere = pytest.mark.parametrize(
    "programs",
    usually(["directory", "postgres", "etcd", "nats"], "directory", "postgres"),
    indirect=True,
)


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
    assert (service(SERVE), service(QUOTE)) == (None, 49)

    report = programs.start("report", BRANCH, "readonly=True")
    assert "readonly" in report(QUOTE)
    notebook = programs.start("notebook", BRANCH)
    assert report(QUOTES) == notebook(QUOTES) == 1
    if programs.is_url:
        assert "is not the deployed code: it differs in app" in notebook(QUOTE)
        error = notebook("db.execute_many(App.quote, [()] * 5000, return_exceptions=True)")
        assert "was not read; outcomes[0] is CodeNotDeployed: App.quote runs in a process" in error
        assert notebook(QUOTES) == 1
    else:
        assert notebook(QUOTE) == 49
    equal = programs.start("equal", SERVICE)
    assert equal(QUOTE) == service(QUOTE) == 49
    assert prices_of_jobs(programs, service) == {49}

    fix = programs.start("fix", BRANCH)
    assert (fix(SERVE), fix(QUOTE)) == (None, 1)
    if not programs.is_url:  # on a URL, either host may run a job
        assert (service(QUOTE), prices_of_jobs(programs, service)) == (1, {1})
    fix.stop(), notebook.stop()
    assert (service(QUOTE), prices_of_jobs(programs, service)) == (49, {49})
    until(lambda: equal(QUOTE) == 49)  # the service's code counts as deployed again

    script = programs.start("script", VERSION_2)
    script(QUOTES), script(QUOTE)
    assert (service(QUOTE), service("db.status()['machine']['version']")) == (49, 1)

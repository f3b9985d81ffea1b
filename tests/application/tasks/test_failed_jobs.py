"""A handled failure is over, a job that stops is seen, and operators retry by function."""

import json
from contextlib import ExitStack
from datetime import timedelta
from functools import wraps
from types import SimpleNamespace

import pytest
from support.applications import program
from support.cli import cli, cli_json
from support.polling import until

from dengine_sm import PermanentError, connect, sandbox
from dengine_sm.application import Task
from dengine_sm.cli import _tasks_timers

SOURCE = """
from dengine_sm import Part, PermanentError, RetryAfter, after_commit, every, on_failure, task
handled = []

@dataclasses.dataclass
class Invoice:
    number: int

@task(attempts=2)
def charge(number: int) -> None:
    raise OSError("down") if number else PermanentError("declined")

@task(attempts=1)
def mail(number: int) -> None:
    raise RetryAfter(timedelta(hours=number)) if number else OSError()

class Dunning(Part):
    invoices: Table[int, Invoice] = table(unique=["number"])

    {declared}
    @command
    def dun(self) -> None:
        handled.append("dun")
        {ending}

class Billing(Dunning, Machine):
    @command
    def start(self, name: str, number: int = 0) -> str:
        return after_commit(globals()[name], number)
"""
HANDLES, KEEPS = "@on_failure(charge, keep=False)", "@on_failure(charge)"
DUPLICATES = "self.invoices.add(Invoice(1)), self.invoices.add(Invoice(1))"
REJECTED = 'dengine_sm_calls_total{kind="timer",name="dun",outcome="rejected"} '


@pytest.fixture(autouse=True)
def _own_tasks(monkeypatch):
    monkeypatch.setattr(Task, "_known", {})


@pytest.fixture
def serve(tmp_path):
    def serve(declared=HANDLES, ending="", more=""):
        code = program(SOURCE.format(declared=declared, ending=ending), more)
        service = connect(code.Billing, tmp_path)
        clock = stack.enter_context(sandbox(service))

        def run(*arguments):
            service.execute(code.Billing.start, *arguments)
            clock.advance(timedelta(hours=1))

        def failed(kind):
            return service.status()["machine"].get(kind, {}).get("states", {}).get("failed", 0)

        return SimpleNamespace(code=code, run=run, failed=failed, metrics=service.metrics)

    with ExitStack() as stack:
        yield serve


def levels_of(caplog, text):
    return [one.levelname for one in caplog.records if text in one.getMessage()]


def test_only_the_task_that_is_declared_with_keep_false_is_deleted(serve):
    billing = serve(f"{HANDLES}\n    @on_failure(mail)")
    billing.run("charge", 0)
    billing.run("charge", 1)
    assert (len(billing.code.handled), billing.failed("tasks")) == (2, 0)

    billing.run("mail")

    assert (len(billing.code.handled), billing.failed("tasks")) == (3, 1)


def test_the_crash_of_an_override_leaves_only_a_failed_timer(serve):
    more = """
        class Billing(Billing, version=2):
            @command
            def dun(self) -> None:
                1 / 0

            @on_failure(charge)
            @command
            def note(self, error: str) -> None:
                handled.append(error)
    """
    (billing := serve(more=more)).run("charge")

    assert (billing.failed("tasks"), billing.failed("timers")) == (0, 1)
    assert billing.code.handled == ["PermanentError: declined"]


def test_the_task_stays_if_no_timer_can_be_set(serve, caplog):
    def lose_the_function(number):
        Task._known.clear()
        raise PermanentError("declined")

    billing = serve()
    billing.code.charge.function = wraps(billing.code.charge.function)(lose_the_function)

    billing.run("charge")

    assert billing.failed("tasks") == 1
    assert levels_of(caplog, "dun cannot run for the failed task") == ["ERROR"]


def test_keep_is_a_bool(serve):
    with pytest.raises(TypeError, match="keep: expected True or False, observed 'no'"):
        serve("@on_failure(charge, keep='no')")


@pytest.mark.parametrize(
    ("declared", "ending", "level"),
    [
        (HANDLES, "raise Rejected('no')", "ERROR"),
        (KEEPS, "raise Rejected('no')", "WARNING"),
        (KEEPS, DUPLICATES, "ERROR"),
        ("@every(timedelta(hours=1))", DUPLICATES, "ERROR"),
    ],
)
def test_a_rejected_timer_is_logged_and_counted(serve, caplog, declared, ending, level):
    billing = serve(declared, ending)
    assert f"{REJECTED}0.0" in billing.metrics()  # `increase` would miss a series that begins at 1

    billing.run("charge")

    assert levels_of(caplog, "dun was rejected") == [level]
    assert f"{REJECTED}1.0" in billing.metrics()
    assert billing.failed("timers") == 0


def test_retry_after_warns_only_of_over_a_day(serve, caplog):
    billing = serve()
    billing.run("mail", 24)
    billing.run("mail", 25)

    (warning,) = [one.getMessage() for one in caplog.records if one.levelname == "WARNING"]
    assert "the task mail" in warning and "waits for 1 day, 1:00:00" in warning


@pytest.mark.slow
@pytest.mark.parametrize(("action", "done"), [("retry", "retried"), ("cancel", "cancelled")])
def test_operators_select_a_function_and_see_the_counts(tmp_path, action, done):
    cls = program(SOURCE.format(declared="", ending="")).Billing
    words = "tasks", action, "--json", "--target", tmp_path
    with connect(cls, tmp_path) as service, service.serve():
        ids = [service.execute(cls.start, name) for name in ("charge", "mail", "mail")]
        until(lambda: service.status()["machine"]["tasks"].get("failed") == 3)

        misspelt = cli(*words, "--failed", "--function", "mial")
        selected = cli(*words, "--failed", "--function", "mail")
        listed = cli_json("tasks", "list", "--target", tmp_path)
        by_id = cli(*words, ids[0])

    assert misspelt.stdout == ""
    assert (
        "'mial' are in the state failed; functions with failed tasks: charge, mail"
        in misspelt.stderr
    )
    changed = [*map(json.loads, selected.stdout.splitlines())]
    assert changed == [{"id": id, "result": done} for id in ids[1:]]
    assert selected.stderr == f"{done} 2 tasks of mail\n"
    assert [one["failures"] for one in listed if one["name"] == "charge"] == [1]
    assert by_id.stderr == f"{done} 1 task of charge\n"
    assert "expected --failed" in cli(*words, "--function", "mail", code=2).stderr


@pytest.mark.slow
def test_a_cancel_does_not_read_a_whole_backlog_for_its_counts(tmp_path, monkeypatch):
    monkeypatch.setattr(_tasks_timers, "_MOST_PAGES", 1)
    cls = program(SOURCE.format(declared="", ending="")).Billing
    with connect(cls, tmp_path, run_tasks=False).serve() as service:
        ids = service.execute_many(cls.start, [("mail",)] * 101)

        lines = cli("tasks", "cancel", *ids, "--target", tmp_path).stderr.splitlines()

    assert lines == [
        "cancelled 100 tasks of mail",
        "cancelled 1 task whose function was not looked up",
    ]

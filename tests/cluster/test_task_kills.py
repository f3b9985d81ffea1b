"""No task is lost through kills or beside the last release, and each failure has one command."""

import sys

import pytest
from releases.processes import LAST_RELEASE, Release
from support.polling import until
from support.postgres import postgres_dsn  # noqa: F401 - a fixture
from support.programs import programs  # noqa: F401 - a fixture
from support.variants import usually

pytestmark = pytest.mark.slow

APP = """
import sys, threading
from datetime import timedelta
import dengine_sm
from dengine_sm import Machine, PermanentError, after_commit, command, current_task, query, task
from dengine_sm.application import pending_tasks

limit = dengine_sm.RateLimit(500, timedelta(seconds=1))
gate = threading.Semaphore(0)

@task(concurrency=40, rate_limit=limit)
def charge(number: int) -> None:
    if number % 5 == 0 and current_task().state == "pending":
        raise dengine_sm.RetryAfter(timedelta(seconds=0.1))
    gate.acquire()
    if number % 2:
        raise PermanentError(str(number))
    sys.modules["__main__"].db.execute(App.record, number)

class App(Machine):
    paid: set[int]
    given_up: list[int]

    @command
    def bill(self) -> None:
        for number in range(200):
            after_commit(charge, number)

    @command
    def record(self, number: int) -> None:
        self.paid.add(number)

    @dengine_sm.on_failure(charge)
    @command
    def give_up(self, number: int) -> None:
        self.given_up.append(number)

    @query
    def left(self) -> int:
        return sum(one.state != "failed" for one in pending_tasks(self))

    @command
    def result(self) -> tuple[list[int], list[int], list[int]]:
        errors = [int(one.error.split()[1]) for one in pending_tasks(self)]
        return sorted(self.paid), sorted(self.given_up), sorted(errors)
"""


@pytest.mark.parametrize(
    "programs",
    usually(["directory", "postgres", "etcd", "nats"], "postgres"),
    indirect=True,
)
def test_kills_and_a_rollback_lose_no_task_and_repeat_no_command(programs, tmp_path):  # noqa: F811
    def start(name, python=(sys.executable,)):
        (host := programs.start("service", APP, host=name, python=python))("db.serve()")
        return host

    def work_off(host, count):
        before = host("db.query(App.left)")
        host(f"gate.release({count + 20})")  # the further ones are under way at the kill
        until(lambda: host("db.query(App.left)") <= max(0, before - count))

    earlier = Release.from_history(tmp_path / "earlier", LAST_RELEASE).python
    first = start("first")
    first("db.execute(App.bill)")
    work_off(first, 30)
    first.kill()
    work_off(second := start("second"), 10)
    old = start("old", earlier)
    work_off(second, 10)
    second.kill()
    work_off(old, 200)
    # The last `on_failure` commands run after their tasks have failed.
    until(lambda: len(old("db.execute(App.result)")[1]) >= 100)

    paid, given_up, errors = old("db.execute(App.result)")
    assert paid == [*range(0, 200, 2)]
    assert errors == given_up == [*range(1, 200, 2)]

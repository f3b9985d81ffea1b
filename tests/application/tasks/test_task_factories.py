"""A factory that makes a task again, while the process serves."""

from contextlib import suppress

import pytest
from support.applications import program
from support.polling import until

from dengine_sm import connect
from dengine_sm._connect.election.worker import WorkerState
from dengine_sm.application import Task
from dengine_sm.application._model import served_tasks

MAILER = """
import threading
from dengine_sm import after_commit, task
from dengine_sm.application import pending_tasks

SENT = []
MAY_SEND = threading.Event()

def mailer(sender):
    @task
    def mail() -> None:
        MAY_SEND.wait()
        SENT.append(sender)
    return mail

mail = mailer("first")

class App(Machine):
    @command
    def notify(self) -> None:
        after_commit(mail)

    @query
    def is_done(self) -> bool:
        return not list(pending_tasks(self))
"""
REFUSAL = "several tasks of this module have the name mail"
pytestmark = pytest.mark.slow


@pytest.fixture
def code(monkeypatch):
    monkeypatch.setattr(Task, "_known", {})
    code = program(MAILER)
    yield code
    code.MAY_SEND.set()


def test_only_the_function_of_pending_runs_cannot_be_replaced(code, tmp_path):
    with connect(code.App, tmp_path) as app, app.serve():
        app.execute(code.App.notify)
        with pytest.raises(TypeError, match=REFUSAL):
            code.mailer("second")
        app.execute(code.App.notify)
        code.MAY_SEND.set()

        # A query would show the runs as done a moment before the node has applied that entry.
        until(lambda: not served_tasks.may_be_pending(code.mail.function.__module__, "mail"))

        code.mail = code.mailer("third")
        app.execute(code.App.notify)
        until(lambda: app.query(code.App.is_done))

    assert code.SENT == ["first", "first", "third"]


def test_a_worker_that_stands_by_cannot_replace_a_function(code, tmp_path):
    with connect(code.App, tmp_path, run_tasks=False) as primary, primary.serve():
        with connect(code.App, tmp_path) as worker:
            worker.execute(code.App.notify)
            code.mailer("of a client")

            with worker.serve(), pytest.raises(TypeError, match=REFUSAL):
                code.mailer("of a standby worker")

        code.mailer("after the close")


def test_a_worker_that_takes_over_cannot_replace_a_function(code, tmp_path, monkeypatch):
    note_lock = WorkerState.note_lock

    def make_task_before_start(worker):
        with suppress(TypeError):
            code.mailer("second")
        note_lock(worker)

    code.MAY_SEND.set()
    with connect(code.App, tmp_path, run_tasks=False) as primary:
        primary.serve()
        primary.execute(code.App.notify)
        with connect(code.App, tmp_path) as worker, worker.serve():
            monkeypatch.setattr(WorkerState, "note_lock", make_task_before_start)
            primary.close()
            until(lambda: code.SENT)

    assert code.SENT == ["first"]


def test_a_worker_that_runs_no_tasks_may_replace_a_function(code, tmp_path):
    primary, worker = (connect(code.App, tmp_path, run_tasks=False) for _ in range(2))

    with primary, primary.serve(), worker, worker.serve():
        code.mail = code.mailer("second")
        worker.execute(code.App.notify)

        assert not worker.query(code.App.is_done)

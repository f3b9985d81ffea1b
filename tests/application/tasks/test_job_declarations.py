"""`on_failure`, and the refusals of a job that would silently be another, or none."""

import functools
import re
from datetime import timedelta

import pytest
from support.applications import builder, program
from support.polling import until_result

from dengine_sm import (
    CommandFailed,
    Machine,
    ManualClock,
    Part,
    command,
    connect,
    cron,
    every,
    on_failure,
    query,
    sandbox,
)
from dengine_sm.application import Task
from dengine_sm.application._tasks import admin

HIDDEN = "(its text is hidden, because it may have a Secret)"
BILLING = """
from dengine_sm import PermanentError, Secret, after_commit, on_failure, task

@dataclasses.dataclass
class Invoice:
    number: int
    {field}

@task(attempts=2)
def charge(invoice: Invoice, card: Annotated[str, Secret] = "", {parameter}) -> None:
    raise OSError("down") if invoice.number else PermanentError("declined")

class Billing(Machine):
    given_up: list[str]

    @command
    def bill(self, number: int) -> str:
        return after_commit(charge, Invoice(number))

    @on_failure(charge)
    @command
    def give_up(self, {taken}) -> None:
        self.given_up.append(repr([*locals().values()][1:]))

    @query
    def seen(self) -> list[str]:
        return self.given_up
"""


@pytest.fixture(autouse=True)
def _own_tasks(monkeypatch):
    monkeypatch.setattr(Task, "_known", {})


def billing(taken="error: str, invoice: Invoice", field="", parameter="", more=""):
    Task._known.clear()
    return program(BILLING.format(taken=taken, field=field, parameter=parameter), more)


@pytest.mark.slow
@pytest.mark.every_python
def test_the_command_runs_when_the_task_has_failed_for_good(tmp_path):
    cls = billing().Billing
    with sandbox(service := connect(cls, tmp_path)) as clock:
        service.execute_many(cls.bill, [(0,), (1,)])
        clock.wait_for_tasks()
        assert service.query(cls.seen) == [f"['PermanentError: {HIDDEN}', Invoice(number=0)]"]

        clock.advance(timedelta(days=1))

        assert service.query(cls.seen)[1:] == [f"['OSError: {HIDDEN}', Invoice(number=1)]"]
        assert service.status()["machine"]["tasks"]["failed"] == 2


async def test_a_retried_task_fails_again_under_edited_code(tmp_path):
    old = billing("").Billing
    async with builder(old, tmp_path).clock(ManualClock()).build() as node:
        id = await node.execute(old.bill, 0)
        await until_result(lambda: node.query(old.seen), bool)
    new = billing("invoice: Invoice, fee: int", "tax: int = 7", "fee: int = 3").Billing

    async with builder(new, tmp_path).clock(ManualClock()).build() as node:
        await node._core.commit_own(admin.order("tasks", "retry", [id]))
        seen = await until_result(lambda: node.query(new.seen), lambda one: len(one) > 1)

    assert seen == ["[]", "[Invoice(number=0, tax=7), 3]"]


def test_an_override_keeps_the_declaration_and_its_crash_blocks_nothing(tmp_path):
    more = """
        class Next(Billing, version=2):
            @command
            def give_up(self) -> None:
                1 / 0
    """
    cls = billing("", more=more).Next
    with sandbox(service := connect(cls, tmp_path)) as clock:
        service.execute_many(cls.bill, [(0,), (1,)])
        clock.advance(timedelta(days=1))

        assert service.status()["machine"]["timers"]["states"]["failed"] == 2


@pytest.mark.parametrize(
    ("taken", "parameter", "text"),
    [
        ("invoce: int = 0", "", "expected parameters among invoice, card, error, observed invoce"),
        ("invoice: int", "", "invoice: expected the type Invoice, observed int"),
        ("error: int", "", "error: expected the type str, observed int"),
        ("card: str", "", "card: expected the mark Secret"),
        ("error: str", "error: str = ''", "error would be both"),
    ],
)
def test_a_wrong_parameter_is_refused_with_the_class(taken, parameter, text):
    with pytest.raises(TypeError, match=re.escape(f"Billing.give_up: on_failure(charge): {text}")):
        billing(taken, parameter=parameter)


def plain(function):
    return lambda *args: function(*args)


def wrapped(function):
    return functools.wraps(function)(plain(function))


def test_a_misplaced_on_failure_is_refused():
    charge = billing().charge
    with pytest.raises(TypeError, match="expected a function marked with @task"):
        on_failure(print)
    with pytest.raises(TypeError, match="expected @command below @on_failure"):
        on_failure(charge)(query(plain))
    with pytest.raises(TypeError, match="give_up: a decorator hides"):

        class Hidden(Machine):
            @wrapped
            @on_failure(charge)
            @command
            def give_up(self) -> None: ...


@pytest.mark.parametrize("decorator", [plain, wrapped, staticmethod])
@pytest.mark.parametrize("base", [Part, object])
def test_a_hidden_schedule_refuses_the_class(decorator, base):
    with pytest.raises(TypeError, match=r"ions.py:\d+: the periodic command Jobs.hidden"):

        class Jobs(base):
            @decorator
            @cron("@daily")
            @command
            def hidden(self) -> None: ...

        class App(Jobs, Machine): ...


def test_a_decorator_below_the_command_hides_nothing():
    class App(Machine):
        @every(timedelta(days=1))
        @command
        @wrapped
        def visible(self) -> None: ...

    assert [*App.operations] == ["visible"]


PAYERS = """
    from dengine_sm import after_commit, task

    def payer():
        @task
        def pay() -> None: ...
        return pay

    in_loop = []
    for _ in range(2):
        @task
        def charge() -> None: ...
        in_loop.append(charge)

    @task
    def refund() -> None: ...
    before_edit = refund
    @task
    def refund() -> None: ...

    first, last = payer(), payer()

    class App(Machine):
        @command
        def settle(self, code: str) -> str:
            return after_commit(eval(code))
"""


@pytest.mark.parametrize("code", ["first", "in_loop[0]", "payer()"])
def test_a_task_whose_namesake_would_run_is_refused(code):
    app = program(PAYERS).App()

    with pytest.raises(CommandFailed, match="several tasks of this module have the name"):
        app.settle(code)

    assert app.settle("last")


@pytest.mark.parametrize("code", ["last", "in_loop[1]", "before_edit"])
def test_a_task_may_be_defined_again(code, caplog):
    assert program(PAYERS).App().settle(code)
    assert not caplog.messages

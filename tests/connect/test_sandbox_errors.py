"""`sandbox(raise_errors=True)` raises the exceptions of the jobs that crash."""

import traceback
from datetime import UTC, datetime, timedelta

import pytest
from support.applications import program

from dengine_sm import PermanentError, Rejected, RetryAfter, connect, connect_async, sandbox

START = datetime(2030, 1, 1, tzinfo=UTC)
HOUR = timedelta(hours=1)
SOURCE = """
from dengine_sm import after_commit, every, query, task
from dengine_sm.application import pending_tasks
errors = []

def call_provider():
    if errors:
        raise errors.pop(0)

@task
def blocking() -> None:
    call_provider()

@task
async def awaited() -> None:
    call_provider()

@task
async def forgetful() -> None:
    billing.execute(Billing.remind)

class Billing(Machine):
    @command
    def start(self, kind: str) -> None:
        if kind == "timer":
            self.call_later(timedelta(hours=1), Billing.remind)
        elif kind != "periodic":
            after_commit(globals()[kind])

    @command
    def remind(self) -> None:
        call_provider()

    @every(timedelta(hours=2))
    @command
    def bill(self) -> None:
        call_provider()

    @query
    def failures(self) -> list[int]:
        return [one.failures for one in pending_tasks(self)]
"""


@pytest.fixture
def code(tmp_path):
    code = program(SOURCE)
    code.billing = connect(code.Billing, tmp_path)
    return code


@pytest.fixture
def clock(code):
    with sandbox(code.billing, start=START, raise_errors=True) as clock:
        yield clock


def start(code, kind, *errors):
    code.errors += errors
    code.billing.execute(code.Billing.start, kind)


@pytest.mark.parametrize(
    ("kind", "hours"), [("blocking", 0), ("awaited", 0), ("timer", 1), ("periodic", 2)]
)
def test_a_typo_stops_the_clock_and_has_its_traceback(code, clock, kind, hours):
    start(code, kind, NameError("provder"))

    with pytest.raises(NameError, match="provder") as raised:
        clock.advance(3 * HOUR)

    assert traceback.extract_tb(raised.tb)[-1].name == "call_provider"
    assert clock.now == START + hours * HOUR


def test_each_kind_of_crash_is_raised_once_and_the_retries_follow(code, clock):
    for error in (OSError(), OSError(), ExceptionGroup("mixed", [Rejected(), NameError()])):
        start(code, "awaited", error)

    for expected in (OSError, ExceptionGroup):
        with pytest.raises(expected):
            clock.wait_for_tasks()
    assert code.billing.query(code.Billing.failures) == [1, 1, 1]

    clock.advance(HOUR)
    assert code.billing.query(code.Billing.failures) == []


def test_intended_exceptions_are_no_crashes(code, clock):
    later = RetryAfter(timedelta(seconds=1))
    group = ExceptionGroup("intended", [Rejected(), later])

    start(code, "blocking", Rejected(), later, group, PermanentError())
    start(code, "timer", Rejected())
    clock.advance(HOUR)

    assert code.errors == []


def test_the_end_of_the_block_raises_a_crash_that_no_call_has_raised(code):
    with pytest.raises(NameError), sandbox(code.billing, raise_errors=True):
        start(code, "blocking", NameError())


@pytest.mark.filterwarnings("ignore:.*never awaited")
async def test_a_command_that_a_task_does_not_await_is_a_crash(code, tmp_path):
    code.billing = connect_async(code.Billing, tmp_path)

    with sandbox(code.billing, repeat=True, raise_errors=True) as clock:
        await code.billing.execute(code.Billing.start, "forgetful")

        with pytest.raises(PermanentError, match="did not await"):
            clock.wait_for_tasks()


def test_the_option_is_a_bool(code):
    expected = "raise_errors: expected True or False"

    with pytest.raises(TypeError, match=expected), sandbox(code.billing, raise_errors="no"):
        pass

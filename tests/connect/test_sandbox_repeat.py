"""`sandbox(repeat=True)` shows what is not safe to repeat, and changes nothing else."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest
from support.applications import program

from dengine_sm import Rejected, connect, connect_async, sandbox

START = datetime(2030, 1, 1, tzinfo=UTC)
HOUR = timedelta(hours=1)
SOURCE = """
import asyncio
from dengine_sm import RateLimit, Rejected, Table, after_commit, every, on_failure, query, task
from dengine_sm.application import cancel_task, current_task, pending_tasks
mails, runs, failing_runs = [], [], set()

def work(names):
    runs.append(current_task())
    if len(runs) in failing_runs:
        raise OSError("no answer")
    bank.execute(Bank.credit, names.pop())
    bank.once(current_task().id).execute(Bank.credit, "keyed")

@task(attempts=2)
def blocking(names: list[str]) -> None:
    work(names)

@task(attempts=2)
async def awaited(names: list[str]) -> None:
    await asyncio.to_thread(work, names)

@task(attempts=2)
def wrapped(names: list[str]) -> None:
    return awaited(names)

@task(concurrency=1, rate_limit=RateLimit(1, per=timedelta(minutes=1)))
def limited(names: list[str]) -> None:
    bank.once(current_task().id).execute(Bank.join, names)

@task
def cancelling(names: list[str]) -> None:
    bank.execute(Bank.withdraw, current_task().id)
    work(names)

class Bank(Machine):
    balances: dict[str, int]
    members: Table[int, str]

    @command
    def top_up(self, kind: str) -> None:
        after_commit(globals()[kind], ["ada"])

    @command
    def withdraw(self, id: str) -> None:
        cancel_task(self, id)

    @command
    def credit(self, name: str) -> None:
        self.balances[name] = self.balances.get(name, 0) + 10

    @on_failure(blocking)
    @command
    def join(self, names: list[str]) -> int:
        mails.append(name := names.pop())
        if not name:
            raise Rejected("no name")
        return self.members.add(f"{name} {self.now:%H:%M}")

    @command
    def join_later(self) -> int:
        return int(self.call_later(timedelta(minutes=30), Bank.join, ["timer"]))

    @every(timedelta(hours=1))
    @command
    def recruit(self, due: datetime) -> None:
        self.join([f"hour {due.hour}"])

    @command
    def draw(self) -> float:
        mails.append(self.random.random())
        return mails[-1]

    @query
    def state(self) -> tuple[dict[str, int], list[str], list[str]]:
        tasks = [one.state for one in pending_tasks(self)]
        return dict(self.balances), [*self.members.values()], tasks
"""
KINDS = ["blocking", "awaited", "wrapped"]


@pytest.fixture
def code(tmp_path):
    code = program(SOURCE)
    code.bank = connect(code.Bank, tmp_path)
    return code


@pytest.mark.parametrize("kind", KINDS)
def test_a_task_credits_twice_unless_it_has_a_key(code, kind):
    with sandbox(code.bank, repeat=True) as clock:
        code.bank.execute(code.Bank.top_up, kind)
        clock.wait_for_tasks()

        assert code.bank.query(code.Bank.state) == ({"ada": 20, "keyed": 10}, [], [])
    assert code.runs == code.runs[:1] * 2


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("failing", "failures"), [(1, [0, 1, 1]), (2, [0, 0, 1])])
def test_only_the_first_success_is_repeated(code, caplog, kind, failing, failures):
    code.failing_runs.add(failing)
    with sandbox(code.bank, start=START, repeat=True) as clock:
        code.bank.execute(code.Bank.top_up, kind)
        clock.advance(HOUR / 2)

    assert failures == [one.failures for one in code.runs]
    assert (failing == 2) == ("sandbox(repeat=True) ran it again" in caplog.text)


def test_a_task_that_was_cancelled_meanwhile_does_not_run_again(code):
    with sandbox(code.bank, repeat=True) as clock:
        code.bank.execute(code.Bank.top_up, "cancelling")
        clock.wait_for_tasks()

    assert len(code.runs) == 1


def run_commands_of_each_kind(code, **options):
    """Return the answers and the state, and apart from these the mails."""
    bank = code.bank
    join = code.Bank.join
    code.mails.clear()
    code.failing_runs.update(range(10))

    with sandbox(bank, start=START, **options) as clock:
        answers = [bank.once("key").execute(join, ["keyed"]) for _ in range(2)]
        answers += bank.execute_many(join, [([f"row {number}"],) for number in range(20)])
        with pytest.raises(Rejected, match="no name"):
            bank.execute(join, [""])
        answers.append(bank.execute(code.Bank.join_later))
        bank.execute_many(code.Bank.top_up, [("limited",), ("limited",), ("blocking",)])
        clock.advance(HOUR)
        return (answers, bank.query(code.Bank.state)), [*code.mails]


def test_only_a_mail_from_inside_a_command_tells_the_difference(code):
    observed, doubled = run_commands_of_each_kind(code, repeat=True)
    expected, mails = run_commands_of_each_kind(code)

    assert expected == observed
    assert mails[-6:] == ["", "ada", "ada", "ada", "timer", "hour 1"]
    assert doubled[::2] == doubled[1::2] == mails


def test_the_discarded_evaluation_has_other_random_numbers(code):
    with sandbox(code.bank, repeat=True):
        drawn = code.bank.execute(code.Bank.draw)

    discarded, kept = code.mails
    assert discarded != kept == drawn


async def test_it_holds_for_a_service_that_starts_again_on_a_shared_loop(code, tmp_path):
    bank = connect_async(code.Bank, tmp_path)
    with sandbox(bank, repeat=True) as clock:
        for _ in range(2):
            async with bank.serve(share_loop=True):
                await bank.execute(code.Bank.join, ["ada"])
                await bank.execute(code.Bank.top_up, "awaited")
                await asyncio.to_thread(clock.wait_for_tasks)
            code.bank.close()

    assert len(code.runs) == len(code.mails) == 4


def test_repeat_is_no_count(code):
    with pytest.raises(TypeError, match="True or False, observed 3"), sandbox(code.bank, repeat=3):
        pass

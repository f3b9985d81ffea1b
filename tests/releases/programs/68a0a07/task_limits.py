"""`concurrency`, `RateLimit`, `RetryAfter` and `on_failure`; their status keys and metrics."""

import threading
from datetime import timedelta

from scripts import logged, raises
from support.polling import until

from dengine_sm import (
    Machine,
    RateLimit,
    RetryAfter,
    after_commit,
    command,
    connect,
    current_task,
    on_failure,
    query,
    sandbox,
    task,
)
from dengine_sm.application import cancel_task, pending_tasks

MINUTE = timedelta(minutes=1)
limit, released = RateLimit(2, per=MINUTE), threading.Event()
begun, sent, failures = [], [], []


@task(concurrency=20)
def hold(number: int) -> None:
    begun.append(number)
    released.wait(40)


@task(rate_limit=limit)
def mail() -> None:
    sent.append("mail")


@task(rate_limit=limit)
async def text() -> None:
    sent.append("text")


@task(attempts=2, retry_delay=MINUTE)
def collect(invoice: str, cents: int) -> None:
    failures.append(current_task().failures)
    raise RetryAfter(10 * MINUTE) if len(failures) < 3 else OSError("down")


class Office(Machine, strict=True, needs_serve=True):
    notes: list[str]

    @command
    def hold_many(self, count: int) -> list[str]:
        return [after_commit(hold, number) for number in range(count)]

    @command
    def call_off(self, ids: list[str]) -> list[bool]:
        return [cancel_task(self, id) for id in ids]

    @command
    def write(self) -> None:
        for one in mail, mail, text, text:
            after_commit(one)

    @command
    def issue(self, invoice: str) -> None:
        after_commit(collect, invoice, 5)

    @on_failure(collect)
    @command
    def give_up(self, error: str, invoice: str) -> None:
        self.notes.append(f"{invoice}: {error}")

    @query
    def seen(self) -> list[str]:
        return [*self.notes, *(one.state for one in pending_tasks(self))]


assert (limit.count, limit.per, RetryAfter(MINUTE).delay) == (2, MINUTE, MINUTE)
raises(ValueError, RateLimit, 0, MINUTE)
raises(TypeError, RetryAfter, 60)
raises(ValueError, task(concurrency=0), lambda: None)

office = connect(Office, "data/")
with sandbox(office) as clock:
    office.execute(Office.write)
    clock.wait_for_tasks()
    for expected in 1, 2, 3, 4:
        clock.advance(timedelta(seconds=29))
        assert len(sent) == expected, sent
        clock.advance(timedelta(seconds=1))
    assert {*sent[:2]} == {"mail", "text"}, "the functions take turns"

    with logged("dengine_sm", "ERROR") as errors:
        office.execute(Office.issue, "ada")
        clock.advance(19 * MINUTE)
        assert (failures, errors, office.query(Office.seen)) == ([0, 0], [], ["failing"])
        clock.advance(60 * MINUTE)
    assert failures == [0, 0, 0, 1], failures
    assert office.query(Office.seen) == ["ada: OSError: down", "failed"]

with office.serve():
    ids = office.execute(Office.hold_many, 25)
    until(lambda: len(begun) == 20)
    counts = office.status()["machine"]["tasks"]["functions"]["hold"]
    assert (counts["running"], counts["waiting"]) == (20, 5), counts
    metrics = office.metrics()
    assert 'dengine_sm_function_tasks_running{name="hold"} 20' in metrics
    assert 'dengine_sm_function_tasks_waiting{name="hold"} 5' in metrics
    assert all(office.execute(Office.call_off, [ids[n] for n in range(25) if n not in begun]))
    released.set()
    until(lambda: not office.query(Office.seen))
assert len(begun) == 20, "a cancelled task has begun"

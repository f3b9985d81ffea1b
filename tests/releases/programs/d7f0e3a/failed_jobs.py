"""`keep=False`, `--function`, and the records and the metric that show a job which has stopped."""

from datetime import timedelta

from scripts import has, lines, logged, raises
from shop import Address
from support.polling import until

from dengine_sm import (
    Machine,
    PermanentError,
    Rejected,
    RetryAfter,
    Table,
    after_commit,
    command,
    connect,
    on_failure,
    query,
    sandbox,
    table,
    task,
)
from dengine_sm.application import UniqueViolation, pending_tasks

SECOND = timedelta(seconds=1)
repaired = []


@task
def collect(customer: str) -> None:
    raise PermanentError("no money")


@task
def mail() -> None:
    if not repaired:
        raise PermanentError("no address")


@task
def text() -> None:
    raise PermanentError("no number")


@task
def wait() -> None:
    raise RetryAfter(timedelta(days=2))


class Office(Machine, strict=True, needs_serve=True):
    notes: list[str]
    addresses: Table[int, Address] = table(unique=["street"])

    @command
    def issue(self, customer: str) -> None:
        after_commit(collect, customer)

    @on_failure(collect, keep=False)
    @command
    def give_up(self, customer: str) -> None:
        if customer == "nobody":
            raise Rejected("no such customer")
        self.notes.append(customer)

    @command
    def write(self) -> None:
        for one in mail, mail, text, wait:
            after_commit(one)

    @command
    def build(self) -> None:
        self.addresses.add(Address("1 Main Street"))
        self.call_later(SECOND, Office.build)

    @query
    def seen(self) -> list[str]:
        return sorted([*self.notes, *(f"{one.name} {one.state}" for one in pending_tasks(self))])


def errors_after(*call):
    with logged("dengine_sm", "ERROR") as errors:
        office.execute(*call)
        clock.advance(2 * SECOND)
    return [one.exc_info[0] for one in errors]


def rejected_timers():
    labels = "dengine_sm_calls_total{", 'kind="timer"', 'name="build"', 'outcome="rejected"'
    (line,) = [one for one in office.metrics().splitlines() if all(it in one for it in labels)]
    return float(line.split()[-1])


raises(TypeError, on_failure, collect, keep="no")
office = connect(Office, "data/")
with sandbox(office) as clock:
    assert errors_after(Office.issue, "ada") == [PermanentError]
    assert errors_after(Office.issue, "nobody") == [PermanentError, Rejected]
    assert office.query(Office.seen) == ["ada"]
    assert rejected_timers() == 0, "an alert needs the series before its first increase"
    assert errors_after(Office.build) == [UniqueViolation] and rejected_timers() == 1

with logged("dengine_sm", "WARNING") as warnings, office.serve():
    office.execute(Office.write)
    until(lambda: "pending" not in str(office.query(Office.seen)))
    assert any("RetryAfter" in one.getMessage() for one in warnings)
    repaired.append(True)
    failed = "--failed", "--target", "data/"
    retried = lines("tasks", "retry", *failed, "--function", "mail")
    assert len([has(one, "id", result="retried") for one in retried]) == 2
    until(lambda: office.query(Office.seen) == ["text failed", "wait failing"])
    (cancelled,) = lines("tasks", "cancel", *failed, "--function", "text", "--function", "wait")
    has(cancelled, "id", result="cancelled")
    assert office.query(Office.seen) == ["wait failing"]

"""Follow a provider's limits: space the attempts, obey a 429, and give up after three failures.

Set `provider` to your provider's API, and serve `Invoices` in your service.

A task that has failed may still have made its charge, after a timeout or a lost answer. So
`give_up` only lists the invoice. Ask the provider by the idempotency key before you bill again.
"""

from datetime import timedelta

import httpx

from dengine_sm import (
    Machine,
    RateLimit,
    RetryAfter,
    after_commit,
    command,
    on_failure,
    query,
    task,
)

LIMIT = RateLimit(90, per=timedelta(seconds=1))  # a little below the provider's 100
provider = httpx.Client(base_url="https://pay.example")


def delay_in(answer: httpx.Response) -> timedelta:
    """Return the delay that a 429 asks for, up to an hour, because the node sets no limit."""
    seconds = answer.headers.get("Retry-After", "")
    if not seconds.isdecimal():  # it may be a date, or absent
        return timedelta(minutes=1)
    return timedelta(seconds=min(int(seconds), 3600))


@task(concurrency=50, rate_limit=LIMIT, attempts=3, shutdown_grace=timedelta(seconds=10))
def collect(invoice: str) -> None:
    """Charge an invoice. A 429 uses up no attempt."""
    answer = provider.post("/charges", headers={"Idempotency-Key": invoice})
    if answer.status_code == httpx.codes.TOO_MANY_REQUESTS:
        raise RetryAfter(delay_in(answer))
    answer.raise_for_status()


class Invoices(Machine):
    """The last error of each invoice that could not be collected."""

    to_review: dict[str, str]

    @command
    def issue(self, invoice: str) -> None:
        """Collect an invoice once this command has committed."""
        after_commit(collect, invoice)

    @on_failure(collect, keep=False)  # deletes the task, so that no operator retries it
    @command
    def give_up(self, invoice: str, error: str) -> None:
        """Leave an invoice to a person."""
        self.to_review[invoice] = error

    @query
    def unsettled(self) -> list[str]:
        """Return the invoices that a person has to look up at the provider."""
        return list(self.to_review)

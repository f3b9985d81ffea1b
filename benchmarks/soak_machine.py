"""The `Machine` of `soak.py`. Each new order deletes the oldest, so its live size is constant."""

from __future__ import annotations

import random
from dataclasses import dataclass
from datetime import timedelta

from dengine_sm import (
    Connection,
    Machine,
    Table,
    Timer,
    after_commit,
    command,
    current_task,
    every,
    query,
    table,
    task,
)

ORDERS = 2000
NOTE_BYTES = 1000
FLAKY = "the first attempt fails on purpose"
_JOBS_EVERY = 10
_CUSTOMERS = 200

service: Connection[Shop] | None = None
"""The connection through which the tasks of this process send their commands."""


@dataclass
class Order:
    customer: int
    note: bytes
    expiry: Timer | None


@dataclass
class Tally:
    """What has arrived of one writer's commands, which that writer numbers from 1 on."""

    last: int = 0
    applied: int = 0
    repeated: int = 0


@dataclass
class Ledger:
    tallies: dict[str, Tally]
    orders: int
    open_jobs: int
    receipts: int


@task(retry_delay=timedelta(milliseconds=200))
def send_receipt(number: int, is_flaky: bool) -> None:
    if is_flaky and not current_task().failures:
        raise ConnectionError(FLAKY)

    assert service is not None
    service.execute(Shop.confirm, number)


class Shop(Machine, key_retention=timedelta(minutes=1)):
    orders: Table[int, Order] = table(indexes=["customer"])
    placed: int = 0
    tallies: dict[str, Tally]
    unconfirmed: set[int]
    unreminded: set[int]
    receipts: int = 0
    ticks: int = 0

    @command
    def stock(self, note: bytes) -> None:
        """Add an order without a short timer or a task."""
        number = self.placed
        self.placed += 1

        expiry = None
        if number % _JOBS_EVERY == 0:
            expiry = self.call_later(timedelta(days=30), Shop.remind, number)
        self.orders[number] = Order(number % _CUSTOMERS, note, expiry)

        if number >= ORDERS:
            oldest = self.orders.pop(number - ORDERS)
            if oldest.expiry is not None:
                self.cancel(oldest.expiry)

    @command
    def place(self, writer: str, sequence: int, note: bytes) -> None:
        tally = self.tallies.get(writer, Tally())
        if sequence <= tally.last:
            self.tallies[writer] = Tally(tally.last, tally.applied, tally.repeated + 1)
            return
        self.tallies[writer] = Tally(sequence, tally.applied + 1, tally.repeated)

        number = self.placed
        self.stock(note)

        if number % _JOBS_EVERY == 0:
            self.unreminded.add(number)
            self.call_later(timedelta(seconds=1), Shop.remind, number)
            self.unconfirmed.add(number)
            after_commit(send_receipt, number, number % _JOBS_EVERY**2 == 0)

    @command
    def remind(self, number: int) -> None:
        self.unreminded.discard(number)

    @command
    def confirm(self, number: int) -> None:
        if number in self.unconfirmed:  # a task can run more than once
            self.unconfirmed.remove(number)
            self.receipts += 1

    @every(timedelta(seconds=10))
    @command
    def tick(self) -> None:
        self.ticks += 1

    @query
    def order(self, age: int) -> Order:
        return self.orders[self.placed - 1 - age]

    @query
    def orders_of(self, customer: int) -> int:
        return self.orders.index("customer").find(customer % _CUSTOMERS).count()

    @query
    def receipt_count(self) -> int:
        return self.receipts

    @query
    def ledger(self) -> Ledger:
        open_jobs = len(self.unconfirmed) + len(self.unreminded)
        return Ledger(dict(self.tallies), len(self.orders), open_jobs, self.receipts)


def new_note() -> bytes:
    """Return the payload of an order, which no backend can compress."""
    return random.randbytes(NOTE_BYTES)

"""Counts the Python function calls and the logged bytes of each kind of call.

    python -m benchmarks.budget            # print the counts
    python -m benchmarks.budget --write    # make them the budget of tests/test_budget.py

Calls are counted in all threads, and each resumption of a generator or coroutine is one. They
depend on the versions that `environment` names, but not on the speed or the load of the host.
With other versions, the test checks only the bytes and reports a skip. Work inside C functions and
system calls is not counted.

    get, page    a query through `connect` for one order, and for the newest 20 by index
    write        a command that adds one order to an indexed table of 2,500
    loaded row   one order of a command that adds 500
    booking      a command with an idempotency key and two indexes, its task, and the commit of
                 the task's outcome
    put          `Node.propose` of a key with a value of 256 bytes, with the sync on the event loop
    custom write a command of a `SimpleStateMachine` through `connect`, which returns a total

The test fails when a count is a tenth above its budget in `budget.json`. It also fails at a tenth
below, so that a gain lowers the budget and cannot be lost again unnoticed.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import logging
import os
import platform
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import date, datetime
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from queue import SimpleQueue
from typing import cast

from pydantic import BaseModel, Field

from dengine_sm import (
    Machine,
    NodeBuilder,
    NodeConfig,
    SimpleStateMachine,
    Table,
    after_commit,
    command,
    connect,
    query,
    table,
    task,
)
from dengine_sm.application import pending_tasks
from dengine_sm.config import NodeSection
from dengine_sm.kv import Put, encode_command
from dengine_sm.log._embedded import FileLog
from dengine_sm.node._internal import core_of

BUDGET = Path(__file__).with_name("budget.json")
_BATCHES, _BATCH, _CUSTOMERS, _SAMPLES = 5, 500, 50, 60

Costs = dict[str, dict[str, int]]
"""The `calls` and `bytes` of each kind of call."""


class Order(BaseModel):
    email: str
    cents: int
    note: str


class Booking(BaseModel):
    show: date
    seat: int = Field(ge=1, le=500)
    email: str = Field(max_length=254, pattern=r"^[^@\s]+@[^@\s]+$")


class Ticket(Booking):
    number: int
    sold_at: datetime


_may_send: SimpleQueue[None] = SimpleQueue()


@task
def send_receipt(email: str, number: int) -> None:
    """Wait for the booking to end, so that the two never share a batch or a wake-up."""
    _may_send.get()


class Shop(Machine):
    orders: Table[int, Order] = table(indexes=["email"])
    tickets: Table[int, Ticket] = table(indexes=["email"], unique=[("show", "seat")])

    @command
    def place(self, order: Order) -> int:
        number = len(self.orders)
        self.orders[number] = order
        return number

    @command
    def load(self, orders: list[Order]) -> None:
        for number, order in enumerate(orders, len(self.orders)):
            self.orders[number] = order

    @command
    def book(self, booking: Booking) -> Ticket:
        ticket = Ticket(**dict(booking), number=self.tickets.next_key(), sold_at=self.now)
        self.tickets[ticket.number] = ticket
        after_commit(send_receipt, ticket.email, ticket.number)
        return ticket

    @query
    def get(self, number: int) -> Order:
        return self.orders[number]

    @query
    def page(self, email: str) -> list[Order]:
        page = self.orders.index("email").find(email, reverse=True).page(20)
        return [order for _, order in page.items]

    @query
    def has_tasks(self) -> bool:
        return any(pending_tasks(self))


class Wallet(SimpleStateMachine):
    total = 0

    def apply(self, command: bytes) -> bytes:
        self.total += len(command)
        return self.query(b"")

    def query(self, query: bytes) -> bytes:
        return b"%d" % self.total

    def save(self, path: Path) -> None:
        path.write_text(str(self.total))

    def load(self, path: Path) -> None:
        self.total = int(path.read_text())


def _email(number: int) -> str:
    return f"u{number % _CUSTOMERS}@example.org"


def _order(number: int) -> Order:
    return Order(email=_email(number), cents=number, note="x" * 150)


def _is_another_thread_runnable() -> bool:
    """Ask Linux, since a thread that waits for a core makes no calls either."""
    for thread in Path("/proc/self/task").glob("*"):
        with suppress(OSError):  # the thread has ended
            state = (thread / "stat").read_text().rpartition(") ")[2][0]
            if state != "S" and int(thread.name) != threading.get_native_id():
                return True
    return False


class _Meter:
    """Counts calls in all threads that start after it, and in this one inside `counting`."""

    def __init__(self) -> None:
        self.costs: Costs = {}
        self._calls = 0
        self._samples: list[int] = []
        threading.setprofile(self._on_event)

    def _on_event(self, _frame: object, event: str, _argument: object) -> None:
        if event == "call":
            self._calls += 1

    def wait_until_idle(self) -> None:
        while True:
            calls = self._calls
            time.sleep(0.0005)
            if not _is_another_thread_runnable() and calls == self._calls:
                return

    @contextmanager
    def counting(self) -> Iterator[None]:
        """Count this thread too, and add a sample; leaving the block adds two calls to it."""
        self._samples.append(self._calls)
        sys.setprofile(self._on_event)
        yield
        sys.setprofile(None)
        self.wait_until_idle()

    @contextmanager
    def kind(self, name: str, data: Path, rows: int = 1) -> Iterator[None]:
        """Record the cost of one sample of the block, or of one of its rows.

        The calls are the lower quartile, which leaves out timers and page splits. The bytes are
        the mean, with page splits.
        """
        self.wait_until_idle()
        self._samples, logged = [], _logged_bytes(data)
        yield
        ends = [*self._samples[1:], self._calls]
        calls = sorted(end - start - 2 for start, end in zip(self._samples, ends, strict=True))
        self.costs[name] = {
            "calls": round(calls[len(calls) // 4] / rows),
            "bytes": round((_logged_bytes(data) - logged) / len(calls) / rows),
        }


def _logged_bytes(data: Path) -> int:
    """Return the size of the log, without the zeros that are allocated in advance."""
    return sum(len(file.read_bytes().rstrip(b"\0")) for file in data.glob("log/*.log"))


def _count_machine(meter: _Meter, data: Path) -> None:
    with connect(Shop, data) as shop, shop.serve():
        with meter.kind("loaded row", data, _BATCH):
            for first in range(0, _BATCHES * _BATCH, _BATCH):
                orders = [_order(number) for number in range(first, first + _BATCH)]
                with meter.counting():
                    shop.execute(Shop.load, orders)
        for name, call, method, argument_of in (
            ("get", shop.query, Shop.get, lambda number: number * 7),
            ("page", shop.query, Shop.page, _email),
            ("write", shop.execute, Shop.place, _order),
        ):
            with meter.kind(name, data):
                for argument in map(argument_of, range(_SAMPLES)):
                    with meter.counting():
                        call(method, argument)
        with meter.kind("booking", data):
            for number in range(_SAMPLES):
                booking = Booking(show=date(2030, 1, 1), seat=number + 1, email=_email(number * 19))
                with meter.counting():
                    shop.once(f"key-{number:032}").execute(Shop.book, booking)
                _may_send.put(None)
                meter.wait_until_idle()
                while shop.query(Shop.has_tasks):  # runs in this thread, so it is not counted
                    time.sleep(0.002)
                meter.wait_until_idle()


def _count_custom_writes(meter: _Meter, data: Path) -> None:
    with connect(Wallet, data) as wallet, wallet.serve(), meter.kind("custom write", data):
        for _ in range(_SAMPLES):
            with meter.counting():
                wallet.execute(b"100")


async def _count_puts(meter: _Meter, data: Path) -> None:
    async with NodeBuilder(NodeConfig(NodeSection(data_dir=data))).build() as node:
        # With the sync in a thread, the scheduler would decide how many turns the loop takes.
        cast("FileLog", core_of(node).log).may_block = True
        with meter.kind("put", data):
            for number in range(_SAMPLES):
                put = encode_command(Put(b"%08d" % number, b"x" * 256))
                with meter.counting():
                    await node.propose(put)


def count() -> Costs:
    """Return the costs. This leaves the process without syncs and logging."""
    # After a slow sync the log syncs in a thread, so the disk would decide the counts.
    os.fsync = os.fdatasync = os.fstat
    logging.disable()  # a busy host causes warnings about slow commands
    meter = _Meter()
    with tempfile.TemporaryDirectory() as scratch:
        _count_machine(meter, Path(scratch, "machine"))
        _count_custom_writes(meter, Path(scratch, "custom"))
        asyncio.run(_count_puts(meter, Path(scratch, "keys")))
    return meter.costs


def environment() -> dict[str, str]:
    """Return what the number of calls depends on, apart from this project's code."""
    python = f"{platform.python_implementation()} {sys.version_info[0]}.{sys.version_info[1]}"
    found = {"platform": sys.platform, "python": python}
    for package in ("pydantic", "uvloop"):
        with suppress(PackageNotFoundError):
            found[package] = version(package)
    return found


def main() -> None:
    """Print the counts as JSON, in the format of the budget."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.budget", description=__doc__)
    parser.add_argument("--write", action="store_true", help=f"also replace {BUDGET.name}")
    options = parser.parse_args()
    text = json.dumps({"environment": environment(), "costs": count()}, indent=2)
    print(text)
    if options.write:
        BUDGET.write_text(text + "\n")


if __name__ == "__main__":
    main()

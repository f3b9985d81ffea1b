"""The application of `application_faults.py`: each class stores other rows for a call."""

from __future__ import annotations

import os
import time
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from uuid import uuid4

from dengine_sm import Machine, Table, after_commit, command, query, table, task
from dengine_sm.application import pending_tasks


@dataclass(frozen=True)
class Ticket:
    buyer: str
    seat: int
    stamp: str


@dataclass(frozen=True)
class Summary:
    is_idle: bool
    """No timer or task is pending."""
    stamped: tuple[str, ...]
    doubled: tuple[str, ...]
    armed: tuple[str, ...]
    rung: tuple[str, ...]
    tickets: tuple[tuple[int, Ticket], ...]
    indexed_seats: tuple[int, ...]


@task
def send_receipt(buyer: str, stamp: str) -> None:
    """The stamp tells the committed evaluation of a command from one that was discarded."""
    with Path(os.environ["RECEIPTS"]).open("a") as receipts:
        receipts.write(f"{buyer} {stamp}\n")


def _with_stamp(stamp):
    class Registers(Machine):
        """Values by key, alarms, and tickets."""

        values: dict[str, str]
        stamps: dict[str, str]
        armed: set[str]
        rung: list[str]
        doubled: set[str]
        tickets: Table[int, Ticket] = table(unique=["seat"])

        @command
        def write(self, key: str, value: str) -> None:
            if value in self.stamps:
                self.doubled.add(value)
            self.values[key], self.stamps[value] = value, stamp(self)

        @command
        def swap(self, key: str, expected: str | None, value: str) -> bool:
            if is_expected := self.values.get(key) == expected:
                self.write(key, value)
            return is_expected

        @command
        def book(self, buyer: str, seat: int) -> tuple[int, str]:
            number, ticket = len(self.tickets) + 1, Ticket(buyer, seat, stamp(self))
            after_commit(send_receipt, buyer, ticket.stamp)  # rolled back if the seat is taken
            self.tickets[number] = ticket
            return number, ticket.stamp

        @command
        def arm(self, name: str, after_ms: int) -> None:
            self.armed.add(name)
            self.call_later(timedelta(milliseconds=after_ms), Registers.ring, name)

        @command
        def ring(self, name: str) -> None:
            self.rung.append(name)
            self.stamps[name] = stamp(self)

        @command
        def stall_soon(self, note: str) -> None:
            self.armed.add(note)
            self.call_later(timedelta(milliseconds=100), Registers.stall, note)

        @command
        def stall(self, note: str) -> None:
            """Hang on the first node that runs it, and name that. A timer runs in a turn."""
            if not Path(note).exists():
                Path(note).write_text(os.environ["NODE_NUMBER"])
                time.sleep(600)
            self.ring(note)

        @query
        def value(self, key: str) -> str | None:
            return self.values.get(key)

        @query
        def summary(self) -> Summary:
            return Summary(
                not self.timers and not any(True for _ in pending_tasks(self)),
                tuple(self.stamps),
                tuple(self.doubled),
                tuple(self.armed),
                tuple(self.rung),
                tuple(self.tickets.items()),
                tuple(one.seat for one in self.tickets.index("seat").range().values()),
            )

    return Registers


Plain = _with_stamp(lambda machine: str(machine.random.random()))
Unique = _with_stamp(lambda _: uuid4().hex)
Local = _with_stamp(lambda _: f"{os.getpid()} at {datetime.now(UTC)}")

"""The state and rules of the shop, without a web framework."""

import os
from datetime import date, datetime
from hashlib import sha256
from pathlib import Path
from zoneinfo import ZoneInfo

from pydantic import BaseModel, Field

from dengine_sm import (
    ClientError,
    CommitLogError,
    DeployPending,
    IdempotencyKeyReused,
    Machine,
    Page,
    Rejected,
    Table,
    UniqueViolation,
    after_commit,
    command,
    cron,
    query,
    table,
    task,
)

SEATS = 500
ZONE = "Europe/Berlin"
DATA = os.environ.get("TICKETS_DATA", "data/")
"""A directory for one host, or a URL such as `postgresql://...` for any number of hosts."""
MAIL = Path(os.environ.get("TICKETS_MAIL", "mail"))


class Booking(BaseModel):
    """What a customer asks for."""

    show: date
    seat: int = Field(ge=1, le=SEATS)
    email: str = Field(max_length=254, pattern=r"^[^@\s]+@[^@\s]+$")

    def key(self) -> str:
        """Identify the sale to other services. A restore can change task ids and ticket numbers."""
        return sha256(f"{self.show} {self.seat} {self.email}".encode()).hexdigest()


class Ticket(Booking):
    """A seat that is sold."""

    number: int
    sold_at: datetime


class SeatTaken(Rejected):
    """Another customer has the seat."""


class NoSuchTicket(Rejected):
    """No ticket has the number."""


class Shop(Machine):
    """Sells each seat of a show once."""

    tickets: Table[int, Ticket] = table(indexes=["email"], unique=[("show", "seat")])

    @command
    def book(self, booking: Booking) -> Ticket:
        """Sell a seat, and send a receipt after the commit."""
        ticket = Ticket(**dict(booking), number=self.tickets.next_key(), sold_at=self.now)
        try:
            self.tickets[ticket.number] = ticket
        except UniqueViolation:
            raise SeatTaken(f"seat {booking.seat} is taken") from None
        after_commit(send_receipt, ticket.key(), ticket.email, ticket.number)
        return ticket

    @cron("0 9 * * *", zone=ZONE)
    @command
    def remind(self) -> None:
        """Write to the holders of today's tickets."""
        today = self.now.astimezone(ZoneInfo(ZONE)).date()
        for ticket in self.tickets.index("show", "seat").find(today).values():
            after_commit(send_reminder, ticket.key(), ticket.email, ticket.number)

    @query
    def ticket(self, number: int) -> Ticket:
        """Return a ticket by its number."""
        if number not in self.tickets:
            raise NoSuchTicket(f"there is no ticket {number}")
        return self.tickets[number]

    @query
    def tickets_of(self, email: str, after: str | None = None) -> Page[int, Ticket]:
        """Return a page of a customer's tickets, newest first."""
        return self.tickets.index("email").find(email, reverse=True).page(20, after)


@task
def send_receipt(key: str, email: str, number: int) -> None:
    """Send a receipt; a repetition has the same key, so it is delivered once."""
    deliver(f"receipt-{key}", email, number)


@task
def send_reminder(key: str, email: str, number: int) -> None:
    """Send a reminder on the day of the show."""
    deliver(f"reminder-{key}", email, number, "The show is today.")


def deliver(message_id: str, email: str, number: int, body: str = "Enjoy the show.") -> None:
    """Stand in for a mail service: write one file per message id."""
    MAIL.mkdir(exist_ok=True)
    text = f"To: {email}\nSubject: Ticket {number}\n\n{body}\n"
    (MAIL / f"{message_id}.eml").write_text(text, encoding="utf-8")


def status_of(error: Exception) -> int:
    """Return the HTTP status for a `Rejected`, a `ClientError` or a `CommitLogError`."""
    if isinstance(error, ClientError | CommitLogError) and error.is_lasting:
        return 500  # a retry cannot help
    if isinstance(error, ClientError | CommitLogError | DeployPending):
        return 503  # temporary, so the caller should retry
    if isinstance(error, IdempotencyKeyReused) and not error.outcome_known:
        return 410  # the command may have committed, but a purge has erased its result
    statuses = {NoSuchTicket: 404, SeatTaken: 409, IdempotencyKeyReused: 422}
    return next((status for kind, status in statuses.items() if isinstance(error, kind)), 400)

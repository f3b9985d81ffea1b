"""A large job in batches: bill every account once, while other commands keep running.

This worker opens 5,000 accounts, bills them for a month, and prints the progress:

    python batches.py data/ 2030-01

Kill it and start it again, or start a second one, and no account is billed twice.
"""

import sys
from dataclasses import dataclass
from datetime import timedelta

from dengine_sm import Machine, Rejected, Table, command, connect, query, table


@dataclass
class Account:
    """A customer's monthly fee and debt, in cents."""

    fee: int
    owed: int = 0


@dataclass
class Invoice:
    """The bill of one account for one month."""

    account: int
    month: str


class Billing(Machine):
    """Accounts, and the progress of each month's job."""

    accounts: Table[int, Account]
    invoices: Table[int, Invoice] = table(unique=[("account", "month")])
    refused: dict[tuple[str, int], str]
    cursors: dict[str, str]
    billed: set[str]

    @command
    def issue(self, number: int, month: str) -> None:
        """Bill one account. If that is refused, all its changes are rolled back."""
        account = self.accounts[number]
        account.owed += account.fee
        self.invoices.add(Invoice(number, month))

    @command
    def bill(self, month: str) -> None:
        """Start or continue the job of a month. Calling this again bills no account twice."""
        if month in self.billed:
            return
        page = self.accounts.range().page(100, self.cursors.pop(month, None))
        for number, _ in page.items:
            try:
                self.issue(number, month)
            except Rejected as error:  # such as a UniqueViolation
                self.refused[month, number] = str(error)
        if page.cursor:
            self.cursors[month] = page.cursor
            # With a delay of 0, the next batches would run before the commands that wait.
            self.call_later(timedelta(milliseconds=1), Billing.bill, month)
        else:
            self.billed.add(month)

    @command
    def open_accounts(self, fees: dict[int, int]) -> None:
        """Open those accounts that do not exist yet."""
        for number, fee in fees.items():
            self.accounts.setdefault(number, Account(fee))

    @query
    def has_account(self, number: int) -> bool:
        """Tell whether an account exists."""
        return number in self.accounts

    @query
    def progress(self, month: str) -> str:
        """Return "done", or the job's cursor, or "waiting" if the job has not started."""
        return "done" if month in self.billed else self.cursors.get(month, "waiting")


def main(location: str, month: str) -> None:
    """Serve until the month is billed."""
    with connect(Billing, location) as billing, billing.serve():
        for first in range(0, 5000, 1000):
            if not billing.query(Billing.has_account, first):
                fees = dict.fromkeys(range(first, first + 1000), 500)
                billing.execute(Billing.open_accounts, fees)
        billing.execute(Billing.bill, month)
        for progress in billing.watch(Billing.progress, month):
            print(progress, flush=True)
            if progress == "done":
                break


if __name__ == "__main__":
    main(*sys.argv[1:])

"""Migrations beyond the first: chains, a backfill, and a large table that moves without a pause.

Each class is the same `Shop` after another edit. They have different names only so that one file
can show them all. `python migrations.py` tries later code on the oldest data, as a test should.

On data that has skipped deploys, several migrations run in one deploy, from top to bottom. Write a
new one below the others, and edit them only in the cases of `FineShop` and `NetShop`. A deploy that
notices a missing edit fails, and names it.
"""

from dataclasses import dataclass
from decimal import Decimal
from itertools import islice
from tempfile import TemporaryDirectory

from dengine_sm import Machine, Table, command, connect, migration, query, table

BATCH_ROWS = 1000


@dataclass
class OldInvoice:
    """An invoice in the oldest data."""

    amount: Decimal


@dataclass
class Invoice:
    """An invoice after the first migration."""

    cents: int


class OldShop(Machine, data_name="Shop"):
    """The code that wrote the oldest data."""

    invoices: Table[int, OldInvoice]

    @command
    def issue(self, invoice: OldInvoice) -> int:
        """Store an invoice, and return its number."""
        return self.invoices.add(invoice)


@dataclass
class FineInvoice:
    """An invoice in tenths of a cent."""

    mills: int


class FineShop(Machine, data_name="Shop"):
    """A chain in which an earlier migration fills the field that you now migrate.

    Let the earlier migration declare the new field, and call the new migration.
    """

    invoices: Table[int, FineInvoice]

    @migration("invoices.amount", fills="invoices.mills")  # was invoices.cents
    def to_cents(self, key: int, old: OldInvoice) -> None:
        """Pass the cents on, instead of storing them."""
        self.to_mills(key, Invoice(cents=int(old.amount * 100)))

    @migration("invoices.cents", fills="invoices.mills")
    def to_mills(self, key: int, old: Invoice) -> None:
        """Convert stored cents, or those of `to_cents`."""
        self.invoices[key].mills = old.cents * 10

    @query
    def mills(self, id: int) -> int:
        """Return the amount of an invoice."""
        return self.invoices[id].mills


class NetShop(Machine, data_name="Shop"):
    """A chain in which an earlier migration reads or adjusts the field that you now migrate.

    Put the new migration above the earlier one, and adapt that to the new values. Only the
    migration that gives the first value names the record's field; the other names the table.
    """

    invoices: Table[int, Invoice]

    @migration("invoices.amount", fills="invoices.cents")
    def to_cents(self, key: int, old: OldInvoice) -> None:
        """Give each invoice its cents. This is the newer migration."""
        self.invoices[key].cents = int(old.amount * 100)

    @migration("discounts", fills="invoices")
    def subtract(self, key: int, old: Decimal) -> None:
        """Subtract a discount, which the oldest data has in a field of its own."""
        self.invoices[key].cents -= int(old * 100)  # was: amount -= old


@dataclass
class TaxedInvoice:
    """An invoice whose tax is None until it is known."""

    cents: int
    tax: int | None = None


class TaxShop(Machine, data_name="Shop"):
    """A backfill, which computes an added field. A migration would need a removed one.

    Send `backfill` until it returns 0. Repeat that after the last old host has stopped, and after
    restoring an older backup. A new field of the machine that depends on stored data, such as a
    total or a dict of ids, is filled in the same way: by a command, and not by `__init__`.
    """

    invoices: Table[int, TaxedInvoice] = table(indexes=["tax"])

    @command
    def backfill(self) -> int:
        """Compute some of the missing taxes, and return how many."""
        missing = self.invoices.index("tax").find(None)
        batch = list(islice(missing.values(), BATCH_ROWS))
        for invoice in batch:
            invoice.tax = invoice.cents // 5
        return len(batch)


class MovingShop(Machine, data_name="Shop"):
    """The first of two deploys that move a large table without a pause. It reads both tables.

    Once no older code runs, send `move` until it returns 0. Do not roll back after that, because
    older code would not see the moved rows. A mirror gives the new table the default privileges,
    so revoke them before you move confidential rows.
    """

    invoices: Table[int, OldInvoice]
    bills: Table[int, Invoice]

    @command
    def issue(self, invoice: OldInvoice) -> int:
        """Store an invoice in the old table, so that only one table generates keys."""
        return self.invoices.add(invoice)

    @query
    def cents(self, id: int) -> int:
        """Return the amount of an invoice, from the table that has it."""
        if id in self.bills:
            return self.bills[id].cents
        return int(self.invoices[id].amount * 100)

    @command
    def move(self) -> int:
        """Move some rows, and return how many."""
        keys = list(islice(self.invoices, BATCH_ROWS))
        for key in keys:
            old = self.invoices.pop(key)
            self.bills[key] = Invoice(int(old.amount * 100))
        return len(keys)


class MovedShop(Machine, data_name="Shop"):
    """The second deploy. It migrates a whole field, as a change of a key or a container does.

    `bills` then continues after the last key of `invoices`.
    """

    bills: Table[int, Invoice]

    @migration("invoices", fills="bills")
    def move_rest(self, key: int, old: OldInvoice) -> None:
        """Move one of the few rows that are left."""
        self.bills[key] = Invoice(int(old.amount * 100))


def main() -> None:
    """Store an invoice with the oldest code, and print it with code that has two migrations."""
    with TemporaryDirectory() as data:
        with connect(OldShop, data) as old, old.serve():
            id = old.execute(OldShop.issue, OldInvoice(Decimal("29.50")))

        with connect(FineShop, data) as shop, shop.serve():
            print(shop.query(FineShop.mills, id))


if __name__ == "__main__":
    main()

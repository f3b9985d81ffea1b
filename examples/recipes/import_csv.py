"""Import payments from a CSV file, as a spreadsheet saves it.

Start the service, and then the import:

    python import_csv.py data/ &
    python import_csv.py data/ payments.csv

The file has the columns id, customer, day and amount, in any order. If the import is killed or
stops, run it again, and it resumes. The exit code is 0 only if every row is stored.
"""

import csv
import hashlib
import json
import re
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from itertools import islice
from pathlib import Path
from typing import TextIO

from dengine_sm import BatchError, Connection, Machine, Rejected, Table, command, connect, query

COLUMNS = "id", "customer", "day", "amount"
BATCH_ROWS = 5000


class BadPayment(Rejected):
    """The payment itself is wrong, so sending it again cannot help."""


class ParseError(Exception):
    """A row of the file is not a payment."""


@dataclass
class Payment:
    """What a customer has paid on a day."""

    customer: str
    day: date
    amount: Decimal


class Books(Machine, strict=True, needs_serve=True):
    """Payments by their ids, and the progress of unfinished imports."""

    payments: Table[int, Payment]
    imports: dict[str, tuple[int, int]]

    @command
    def add(self, id: int, payment: Payment) -> None:
        """Store a payment. Adding the same payment again changes nothing."""
        if payment.amount <= 0:
            raise BadPayment(f"expected a positive amount, observed {payment.amount}")
        if self.payments.setdefault(id, payment) != payment:
            raise BadPayment(f"another payment has the id {id}")

    @command
    def save_progress(self, digest: str, line: int, skipped: int) -> None:
        """Note that the file with this digest is imported up to a line."""
        self.imports[digest] = line, skipped

    @command
    def end_import(self, digest: str) -> None:
        """Forget the progress, so that another run names all bad rows again."""
        self.imports.pop(digest, None)

    @query
    def progress(self, digest: str) -> tuple[int, int]:
        """Return the last line that is done, and the number of rows skipped so far."""
        return self.imports.get(digest, (0, 0))


def parse(header: list[str], cells: list[str]) -> tuple[int, Payment]:
    """Return the arguments of `Books.add`. Only spellings with one meaning are accepted."""
    if len(cells) != len(header):
        raise ParseError(f"expected {len(header)} cells, observed {len(cells)}")
    # An unquoted 12,50 may spill into an unnamed column, and would be read as 12.
    if any(cell and not name for name, cell in zip(header, cells, strict=True)):
        raise ParseError("a column without a name has a value")

    def cell(name: str, pattern: str, expected: str) -> str:
        if not re.fullmatch(pattern, text := cells[header.index(name)]):
            raise ParseError(f"{name}: expected {expected}, observed {text!r}")
        return text

    id = cell("id", r"\d{1,18}", "digits")
    customer = cell("customer", r"[^\r\n]+", "a name on one line")
    # 01/02/2030 may be in January or in February, and 1,234 may be about one or over a thousand.
    day = cell("day", r"\d{4}-\d\d-\d\d", "YYYY-MM-DD")
    amount = cell("amount", r"-?\d+([.,]\d\d?)?", "a number such as 1234.50 or 1234,50")
    try:
        paid_on = date.fromisoformat(day)
    except ValueError:
        raise ParseError(f"day: there is no {day}") from None
    return int(id), Payment(customer, paid_on, Decimal(amount.replace(",", ".")))


def read_rows(file: TextIO, delimiter: str) -> Iterator[tuple[int, list[str]]]:
    """Yield each row that is not empty, with the number of its first line."""
    file.seek(0)
    reader, line = csv.reader(file, delimiter=delimiter, skipinitialspace=True, strict=True), 1
    try:
        for row in reader:
            if any(cells := [cell.strip() for cell in row]):
                yield line, cells
            line = reader.line_num + 1
    except csv.Error as error:  # after a stray quote, nobody knows where the next row begins
        raise csv.Error(f"line {line}: {error}; check its quotes") from None


def read_table(file: TextIO) -> tuple[list[str], Iterator[tuple[int, list[str]]]]:
    """Return the header and the other rows. The header tells which delimiter the file has."""
    for delimiter in ",;\t":
        rows = read_rows(file, delimiter)
        with suppress(csv.Error, StopIteration):
            header = [name.lower() for name in next(rows)[1]]
            if all(header.count(name) == 1 for name in COLUMNS):
                return header, rows
    raise csv.Error(f"expected a first row that names each of {', '.join(COLUMNS)} once")


def import_batch(
    books: Connection[Books], header: list[str], batch: dict[int, list[str]]
) -> dict[int, Exception]:
    """Store the valid rows, and return the errors of the bad rows by their lines."""
    rows, bad = {}, dict[int, Exception]()
    for line, cells in batch.items():
        try:
            rows[line] = parse(header, cells)
        except ParseError as error:
            bad[line] = error
    try:
        books.execute_many(Books.add, rows.values())
    except BatchError as error:
        for line, outcome in zip(rows, error.outcomes, strict=True):
            if isinstance(outcome, BadPayment):
                bad[line] = outcome
            elif isinstance(outcome, Exception):  # the row may be valid, so it is not skipped
                outcome.add_note(f"The import has stopped at line {line}. Run it again to resume.")
                raise outcome from outcome.__cause__
    return bad


def import_file(books: Connection[Books], path: Path) -> int:
    """Import a file from where an earlier run has stopped; return the number of bad rows."""
    with path.open("rb") as raw:
        encoding = json.detect_encoding(raw.peek(4))  # UTF-8 or UTF-16, and the byte order mark
        digest = hashlib.file_digest(raw, "sha256").hexdigest()
    done, skipped = books.query(Books.progress, digest)
    with path.open(encoding=encoding, newline="") as file:
        header, rows = read_table(file)
        rest = ((line, cells) for line, cells in rows if line > done)
        while batch := dict(islice(rest, BATCH_ROWS)):
            for line, error in sorted(import_batch(books, header, batch).items()):
                print(f"{path.name}, line {line}: {error}", file=sys.stderr)
                skipped += 1
            # A kill before this command repeats the batch, which `Books.add` makes harmless.
            books.execute(Books.save_progress, digest, max(batch), skipped)
            print(f"done up to line {max(batch)}, {skipped} skipped", flush=True)
    books.execute(Books.end_import, digest)
    return skipped


def main(location: str, file: str = "") -> None:
    """Import a file; without one, be the service."""
    with connect(Books, location) as books:
        if not file:
            with books.serve():
                threading.Event().wait()
        try:
            sys.exit(1 if import_file(books, Path(file)) else 0)
        except UnicodeError:
            sys.exit(f'{file}: the encoding is unknown; save the file as "CSV UTF-8"')
        except csv.Error as error:
            sys.exit(f"{file}: {error}")


if __name__ == "__main__":
    main(*sys.argv[1:])

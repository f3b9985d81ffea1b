"""The awkward names, numbers, amounts and days that the kit puts into commands.

Most kinds have a row for each sort of machine. The fields of a custom machine's commands take
texts, in the form of its examples. The arguments of a `Machine` take typed values.

The searches are seeded, and some take only the first values of a row. So a new value, or another
order, changes the histories of every plugin.
"""

from __future__ import annotations

from datetime import date
from decimal import Decimal

NAMES = ["Zo\u00eb", "bob", "\u6771\u4eac", "carol", "dave", "erin", "zed", "ab", "abc", "mia"]
NAME_SUFFIXES = ["*", "%", ".", "\u00df", "ss", "\u00e9", "e\u0301"]
"""Wildcards, and letters that become equal when a text is case-folded or normalized."""

COUNTS = [1, 2, 10, 3, 9, 0, 7, 11, 100, 4, 20, 256, 1000, 70_000]

AMOUNT_TEXTS = ["0.10", "0.20", "19.99", "1.00", "0.70", "2.675", "0.00", "1234567.89"]
"""Amounts that a float rounds wrongly, or writes differently."""
AMOUNTS = [Decimal(text) for text in ("0.01", "0.05", "1", "1.00", "9.99", "100")]
"""Amounts that leave a remainder when divided, or that are equal but written differently."""

DAY_TEXTS = ["2028-02-29", "2027-01-31", "2028-12-31", "2027-01-01", "2027-03-28", "1969-12-31"]
"""A leap day, ends of months and years, a day that lacks an hour, and a day before the epoch."""
DAYS = [
    date.fromisoformat(text)
    for text in ("2023-11-30", "2023-12-31", "2024-01-01", "2024-01-31", "2024-02-29", "2024-12-30")
]
"""Ends of months and years, a leap day, and a day in the first week of the next year.

They follow soon after `FIRST_TIME_MS`, as the other dates in a `Machine`'s arguments lie near it.
"""

"""Summarizes in three lines what the checks of a passing plugin have covered, and what not.

A *figure* is a named count, such as the entries in the longest log. Each check records its own
figures in `BaseTrial.reach`, and the summary shows the largest count of each figure.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple


class _Figure(NamedTuple):
    """The texts with which the summary describes one figure; `{}` stands for its count.

    `reached` says what the checks have covered, and `beyond` what they have not. If the count is 0,
    `if_zero` is shown in place of `beyond`, and `reached` is left out.
    """

    reached: str
    beyond: str = ""
    if_zero: str = ""


_OF_A_MACHINE = {
    "states": _Figure("{:,} states"),
    "calls": _Figure("up to {:,} commands in a row", "a longer sequence"),
    "calls_with_one_argument": _Figure("{:,} with the same first argument"),
    "text_length": _Figure("", "an accepted text of over {:,} characters"),
}
_OF_OTHERS = {
    "entries": _Figure("logs of up to {:,} entries", "a longer log outside the tests of crashes"),
    "varied": _Figure("{:,} accepted commands in one varied history", "a longer varied history"),
    "chain": _Figure(
        "a chain of {:,} items", "a longer chain", "a chain in which each item names the previous"
    ),
    "keys": _Figure("{:,} keys in the engine", "more keys in its direct tests"),
    "written_mib": _Figure(
        "{:,} MiB written to one engine", "a rollover or compaction that needs more bytes"
    ),
    "key_bytes": _Figure("keys of up to {:,} bytes", "a longer key"),
    "steps": _Figure("{:,} steps and faults in one history of nodes", "a longer history"),
}
_CUTS = {"cut_chain": "a chain at {:,} items", "cut_log": "a long log at {:,} commands"}
"""The texts for a chain or a log that the kit has shortened, because the machine got too slow for
its time budget. Only a check that had to do so reports these figures.
"""
_NEXT_PROFILE = {"quick": "standard", "standard": "deep"}


def merged(reports: Iterable[Mapping[str, int]]) -> dict[str, int]:
    """Return the largest count of each figure in the reports of some checks."""
    figures: dict[str, int] = {}
    for report in reports:
        figures |= {name: max(count, figures.get(name, 0)) for name, count in report.items()}
    return figures


def lines(figures: Mapping[str, int], profile: str, *, is_command: bool) -> list[str]:
    """Return three lines: what the checks have covered, what not, and which option tests more.

    The list is empty if there is no coverage to report. `is_command` is true if
    `dengine-sm conformance` has run the checks, and false if the author has run pytest directly.
    """
    # For a `Machine`, the library applies the log. So only the figures of `MachineTests`, such as
    # "calls", say how much of the author's code was tested.
    words = _OF_A_MACHINE if "calls" in figures else _OF_OTHERS
    counts = [(figure, figures[name]) for name, figure in words.items() if name in figures]
    reached = [figure.reached.format(count) for figure, count in counts if count]
    missed = [figure.beyond.format(count) if count else figure.if_zero for figure, count in counts]

    if longer := _NEXT_PROFILE.get(profile):
        further = f"--profile {longer}" if is_command else f"--dengine-sm-profile={longer}"
    else:
        separator = "-- " if is_command else ""
        further = f"{separator}--dengine-sm-seed=random, for other histories"

    if words is _OF_A_MACHINE:
        further += "; for other arguments, MachineTests.strategies"
    elif figures.get("chain") == 0:
        further += "; for a chain, an example that links two items"

    if not any(reached):
        return []

    cuts = [text.format(figures[name]) for name, text in _CUTS.items() if name in figures]
    note = f"; because commands got slow, a budget cut short {' and '.join(cuts)}" if cuts else ""
    return [
        f"reached: {', '.join(filter(None, reached))}{note}",
        f"never reached: {', '.join(filter(None, missed))}",
        f"to go further: {further}",
    ]

"""The options that name a point in a history. Their import loads none of its readers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import click

from dengine_sm._base.text.points_in_time import moment


def moment_option(name: str, help_text: str) -> Callable[[Any], Any]:
    """Add an option whose value is a `Moment`."""
    forms = "A log index, or a time such as '2030-01-31 14:05' or '10m ago'."
    return click.option(name, type=moment, metavar="MOMENT", help=f"{help_text} {forms}")


branch_option = click.option(
    "--branch",
    type=click.IntRange(min=1),
    metavar="NUMBER",
    help="Read this branch of a continuous backup in place of the current one.",
)

"""Prints the results of commands as text, tables or JSON, and shows their progress."""

from __future__ import annotations

import base64
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, redirect_stderr
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, NoReturn

import click

from dengine_sm._base.text import inputs
from dengine_sm._base.text.json_text import dumps
from dengine_sm.cli import _exit_codes
from dengine_sm.cli._terminal import escaping, terminal_of

if TYPE_CHECKING:
    from rich.progress import Progress

MOVE_MIRRORS = (
    "move each mirror there: dengine-sm mirror DESTINATION --target NEW_LOCATION --replace"
)
RETIRE_OLD_LOG = f"""\
if this replaces a shared log, its hosts and mirrors keep serving the old data until you:
  1. stop them, and seal the old log if it is open: dengine-sm move OLD_URL --target retired/
  2. start the service on the new location
  3. {MOVE_MIRRORS}"""
"""The advice on retiring an old shared log, which `restore`, `cluster seed` and `move` print."""


def json_fields(**fields: bytes) -> dict[str, Any]:
    """Return bytes as JSON fields: text, or base64 with a field `NAME_base64: true`."""
    out: dict[str, Any] = {}
    for name, data in fields.items():
        try:
            out[name] = data.decode()
        except UnicodeDecodeError:
            out[name] = base64.b64encode(data).decode()
            out[f"{name}_base64"] = True
    return out


def print_note(text: str) -> None:
    """Print a line to standard error, which keeps it out of a command's result."""
    click.echo(text, err=True)


def print_json(value: Any) -> None:
    """Print one line of JSON, flushed so that a reader of a pipe sees it."""
    click.echo(dumps(value, default=str))


def print_result(
    as_json: bool, facts: object, shown: str | bytes | Iterable[Sequence[object]]
) -> None:
    """Print `facts` as JSON if `as_json` is set; otherwise print `shown` as text or as a table.

    If `facts` is a list, each item gets its own line of JSON.
    """
    if as_json:
        for item in facts if isinstance(facts, list) else [facts]:
            print_json(item)
    elif isinstance(shown, str | bytes):
        click.echo(shown)
    else:
        print_table(shown)


def print_table(rows: Iterable[Sequence[object]]) -> None:
    """Print rows in columns; what a terminal cannot show is escaped."""
    texts = [[_printable(cell) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*texts, strict=True)]
    for row in texts:
        cells = (cell.ljust(width) for cell, width in zip(row, widths, strict=True))
        click.echo("  ".join(cells).rstrip())


def _printable(cell: object) -> str:
    if cell is None:
        return ""
    text = cell.decode(errors="backslashreplace") if isinstance(cell, bytes) else str(cell)
    return inputs.printable(text)


@contextmanager
def progress_display(*, counts_bytes: bool = True) -> Iterator[Progress]:
    """Yield a progress display, which is shown only if stderr is a terminal."""
    from rich import progress
    from rich.console import Console

    console = Console(file=terminal_of(sys.stderr) or sys.stderr)
    amount = progress.DownloadColumn() if counts_bytes else progress.MofNCompleteColumn()
    columns = progress.BarColumn(), amount, progress.TimeElapsedColumn()
    display = progress.Progress(
        "{task.description}", *columns, console=console, transient=True, redirect_stdout=False
    )
    with ExitStack() as stack:
        if console.is_terminal:
            stack.enter_context(display)
            # rich has replaced `sys.stderr` with its own stream, which has to be escaped too.
            stack.enter_context(redirect_stderr(escaping(sys.stderr)))
        yield display


@contextmanager
def progress_bar(
    description: str, total: int | None = None, *, counts_bytes: bool = True
) -> Iterator[Callable[[int], None]]:
    """Show a display with one bar, and yield the function that advances it."""
    with progress_display(counts_bytes=counts_bytes) as display:
        yield partial(display.advance, display.add_task(description, total=total))


@contextmanager
def open_with_progress(file: Path) -> Iterator[BinaryIO]:
    """Open a file to read it once, and show the progress of reading on a terminal."""
    with progress_display() as display, display.open(file, "rb", description="reading") as stream:
        yield stream


def answer_no(reason: str) -> NoReturn:
    """Print `reason`, and end the command with exit code 1, which stands for a negative answer."""
    click.echo(reason, err=True)
    raise click.exceptions.Exit(_exit_codes.NEGATIVE)


def print_flat(answer: dict[str, Any], as_json: bool) -> None:
    """Print nested facts as JSON, or as a table with dotted names."""
    print_result(as_json, answer, _flat(answer))


def _flat(answer: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in answer.items():
        if isinstance(value, dict):
            yield from _flat(value, f"{prefix}{name}.")
        elif isinstance(value, list):  # such as the nodes of a shared log
            yield from ((prefix + name, item) for item in value)
        elif isinstance(value, str):  # each line of an error with paragraphs gets its own row
            first, *others = value.split("\n")
            yield prefix + name, first
            yield from (("", line) for line in others)
        else:
            yield prefix + name, value

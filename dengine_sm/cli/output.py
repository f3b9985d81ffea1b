"""Text and JSON on stdout, and bytes in either."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, BinaryIO

import click

from dengine_sm import _input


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


def print_json(value: Any) -> None:
    """Print one line of JSON, flushed so that a reader of a pipe sees it."""
    click.echo(json.dumps(value, ensure_ascii=False, default=str))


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
    return _input.printable(text)


def open_with_progress(file: Path) -> AbstractContextManager[BinaryIO]:
    """Open a file to read it once; a terminal shows how far that is."""
    from rich import progress
    from rich.console import Console

    console = Console(stderr=True)
    is_hidden = not console.is_terminal
    return progress.open(file, "rb", description="", console=console, disable=is_hidden)

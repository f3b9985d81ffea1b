"""Reads the file of `load`, which has lines of JSON or one JSON array, and refuses other files."""

from __future__ import annotations

import gzip
import io
import json
import zlib
from collections.abc import Generator, Iterator
from contextlib import closing, suppress
from itertools import islice
from pathlib import Path
from typing import Any, BinaryIO, cast

import attrs
import click

from dengine_sm._base.text import inputs
from dengine_sm.cli._load_line import command_of
from dengine_sm.cli._output import open_with_progress, progress_bar
from dengine_sm.errors import StorageError

_MAX_LINE_CHARS = 120_000_000
"""The limit of a line. A put of 18 MiB fits even if each of its bytes is escaped as `\\u0000`."""
_MAX_ARRAY_CHARS = 70_000_000
"""The limit of a JSON array, all of whose items are kept in memory."""
_PIECE_CHARS = 1 << 16
_GZIP = b"\x1f\x8b"
_IS_OF_APPLICATION = (
    "the file is the dump of an application, and load takes only keys and values. "
    "To copy an application, use backup and restore"
)
_ONLY_JSON = (
    "Write each put or delete, also each row of a CSV file, as a line such as "
    '{"op": "put", "key": "a", "value": "1"}. To import into an application, use execute_many'
)


@attrs.frozen
class LoadFile:
    """A file of puts and deletes. Its *entries* are the texts of its lines, or its parsed items."""

    path: Path
    name: str
    """What messages call the file. For a pipe, `path` is only a temporary copy."""
    items: list[object] | None = None
    """The items of a JSON array, or None for a file of lines."""

    @property
    def unit(self) -> str:
        """The word that messages use for one put or delete of the file: "line" or "item"."""
        return "line" if self.items is None else "item"

    def read(self, done: int, until: int | None) -> Iterator[tuple[int, Any]]:
        """Yield the entries with their numbers, and show the progress.

        The first `done` are skipped, and the last has the number `until`, if that is given.
        """
        if self.items is None:
            with closing(_lines(self.path)) as lines:
                yield from islice(lines, done, until)
            return
        indexes = range(len(self.items))[done:until]
        with progress_bar("loading", len(indexes), counts_bytes=False) as advance:
            for index in indexes:
                yield index + 1, self.items[index]
                advance(1)

    def command(self, entry: Any) -> bytes:
        """Return the encoded command of an entry, or empty bytes for a blank line.

        Raises:
            ValueError, ConfigError, RecursionError: the entry is not a valid put or delete.
        """
        if self.items is not None:
            return command_of(entry)

        inputs.check_decoded(entry, self.name)
        text = _stripped(entry)
        return command_of(_parse_object(text)) if text else b""


def examine(path: Path, name: str) -> LoadFile:
    """Find out the format of a file; raise `click.UsageError` if `load` cannot take the file."""
    items = _array_in(path, name)
    if items is None:
        first = _first_object(path)
    else:
        first = items[0] if items and isinstance(items[0], dict) else {}

    if next(iter(first), None) in ("machine", "field") and "op" not in first:
        raise click.UsageError(_IS_OF_APPLICATION)
    return LoadFile(path, name, items)


def _array_in(path: Path, name: str) -> list[object] | None:
    """Return the items of a JSON array, or None for a file of lines."""
    start = ""
    # Ignore a read error here and in `_first_object`, because the load itself reports it.
    with suppress(StorageError), closing(_texts(path)) as texts:
        start = next(texts, (0, ""))[1].lstrip()[:_PIECE_CHARS]
    if not start.startswith("["):
        return None

    try:
        return cast("list[object]", json.loads(_read_array(path)))
    except (ValueError, RecursionError, StorageError) as exc:
        if not _opens_array(start):
            return None  # The first line is a stray one, such as `[INFO] exporting`.
        if isinstance(exc, StorageError):
            raise
        raise click.UsageError(f"{name} cannot be loaded as a JSON array: {exc}") from None


def _opens_array(line: str) -> bool:
    """Tell whether a stripped line begins an array of objects, which may go on in later lines."""
    return line.startswith("[") and line[1:].lstrip()[:1] in ("", "{")


def _read_array(path: Path) -> str:
    text = io.StringIO()
    with closing(_lines(path)) as lines:
        for number, line in lines:
            if text.tell() + len(line) > _MAX_ARRAY_CHARS:
                advice = "Convert it to lines with jq -c '.[]'"
                raise ValueError(f"it is longer than {_MAX_ARRAY_CHARS:,} characters. {advice}")
            try:
                inputs.check_decoded(line)
            except ValueError as exc:
                raise ValueError(f"line {number}: {exc}") from None
            text.write(line)
    return text.getvalue()


def _first_object(path: Path) -> dict[str, object]:
    """Return the first line that is a JSON object; refuse other text, or an array after text."""
    problem = ""
    with suppress(StorageError), closing(_texts(path)) as texts:
        for number, text in texts:
            try:
                return _parse_object(text)
            except (ValueError, RecursionError) as exc:
                problem = problem or f"line {number}: {exc}"

            # Read as lines, only the last item of that array would be loaded.
            if _opens_array(text):
                raise click.UsageError(
                    f"line {number} opens a JSON array; remove the text before it"
                )

        if problem:
            raise click.UsageError(f"no line can be loaded; {problem}. {_ONLY_JSON}")
    return {}


def _parse_object(text: str) -> dict[str, object]:
    if len(text) > _MAX_LINE_CHARS:
        raise ValueError(f"it is longer than {_MAX_LINE_CHARS:,} characters")
    try:
        value = json.loads(text)
    except json.JSONDecodeError as exc:
        raise ValueError(f"expected a JSON object: {exc.msg}, column {exc.colno}") from None
    if not isinstance(value, dict):
        raise ValueError(f"expected a JSON object, observed {text[:80]!r}")
    return value


def _texts(path: Path) -> Generator[tuple[int, str], None, None]:
    """Yield the stripped lines that are not blank, with their numbers."""
    with closing(_lines(path)) as lines:
        for number, line in lines:
            if text := _stripped(line):
                yield number, text


def _stripped(line: str) -> str:
    """Remove the spaces around a line, and the byte-order mark that joined files have within.

    A line past the limit is left as it is, so that it stays past the limit.
    """
    return line if len(line) > _MAX_LINE_CHARS else inputs.one_line(line).strip()


def _lines(path: Path) -> Generator[tuple[int, str], None, None]:
    """Yield a file's lines with their numbers, and show the progress.

    A line past the limit is cut off one character after it. A gzip file is decompressed.
    """
    done = 0
    try:
        with open_with_progress(path) as raw:
            is_packed = raw.read(2) == _GZIP
            raw.seek(0)
            stream = cast("BinaryIO", gzip.GzipFile(fileobj=raw)) if is_packed else raw

            with inputs.open_text(stream) as text:
                while line := text.readline(_MAX_LINE_CHARS + 1):
                    yield done + 1, line
                    while line and not line.endswith("\n"):  # skip what was cut off
                        line = text.readline(_PIECE_CHARS)
                    done += 1
    except (OSError, EOFError, UnicodeError, zlib.error) as exc:
        problem = f"{path}: cannot be read after line {done}: {exc}"
        raise StorageError(problem, path=path) from exc

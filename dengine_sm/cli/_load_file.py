"""Reads the file of `load`, which has lines of JSON or one JSON array, and refuses other files."""

from __future__ import annotations

import gzip
import json
import re
import zlib
from array import array
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing, suppress
from itertools import chain, islice, pairwise
from pathlib import Path
from typing import BinaryIO, cast

import attrs
import click

from dengine_sm._base import inputs
from dengine_sm.cli._load_json import JsonReader, MalformedError
from dengine_sm.cli._output import open_with_progress, progress_bar
from dengine_sm.errors import StorageError

LineText = bytes | Iterator[bytes]
"""The bytes of a line, or an iterator over the pieces of a long line.

The iterator can be used only until the next line is read.
"""

_MAX_ARRAY_BYTES = 64 << 20
"""The size limit of a JSON array, whose text is kept in memory."""
_HEAD_LINES = 20
"""How many non-blank lines are read to detect the format."""
_PIECE_SIZE = 1 << 20
"""How much of a line is read at once, since one line may be a whole export."""
_GZIP = b"\x1f\x8b"
_OF_APPLICATION = re.compile(rb'\s*{\s*"(machine|field)"\s*:')
_OP = re.compile(rb'"op"\s*:')
_OBJECT = re.compile(r"""{\s*(["']|$)""")
_INNER_ARRAY = re.compile(r'\A(.*[^}\n]\n)*.*\[\n(?=.*"op"){.*},\n')
"""Matches the start of a JSON array that has one put or delete on each line.

It does not match if an earlier line ends with `}`, as a line of JSON does. If a matching file were
read as lines, only the array's last item would load, because all others end with a comma.
"""
_IS_OF_APPLICATION = (
    "the file is the dump of an application, and load takes only keys and values. "
    "To copy an application, use backup and restore"
)
_HAS_TEXT_AROUND = "the file has text around its JSON array; remove that text"
_IS_CSV = (
    "the file looks like CSV, and load takes only JSON. Convert each row to a line such as "
    '{"op": "put", "key": "a", "value": "1"}. To import into an application, use execute_many'
)


@attrs.frozen
class _Items:
    """The items of a JSON array, which are kept as text because parsed items can be far larger."""

    text: str
    delimiters: Sequence[int]
    """The offsets of the opening bracket, and of the comma or bracket after each item."""

    def __len__(self) -> int:
        return len(self.delimiters) - 1

    def line(self, index: int) -> LineText:
        start = self.delimiters[index] + 1
        end = self.delimiters[index + 1]
        if end - start < _PIECE_SIZE:
            return self.text[start:end].encode()
        return map(str.encode, _slices(self.text, start, end))


@attrs.frozen
class LoadFile:
    """A file of puts and deletes."""

    path: Path
    items: _Items | None = None
    """The items of a JSON array, or None for a file of lines."""

    @property
    def unit(self) -> str:
        """The word that messages use for one put or delete of the file: "line" or "item"."""
        return "line" if self.items is None else "item"

    def read(self, done: int, until: int | None) -> Iterator[tuple[int, LineText]]:
        """Yield the lines or items with their numbers, and show the progress.

        The first `done` are skipped, and the last has the number `until`, if that is given.
        """
        if self.items is None:
            with closing(_lines(self.path)) as lines:
                yield from islice(lines, done, until)
            return
        indexes = range(len(self.items))[done:until]
        with progress_bar("loading", len(indexes), counts_bytes=False) as advance:
            for index in indexes:
                yield index + 1, self.items.line(index)
                advance(1)


def examine(path: Path) -> LoadFile:
    """Find out the format of a file; raise `click.UsageError` if `load` cannot take the file."""
    head: list[str] = []
    # Ignore a read error here. In a file of lines, the load itself reports the error, after it has
    # loaded the lines before the damage.
    with suppress(StorageError), closing(_texts(path)) as texts:
        head.extend(islice(texts, _HEAD_LINES))

    file = LoadFile(path, _array_in(path, head) if head and head[0][0] == "[" else None)
    with suppress(StorageError):
        if any(_is_of_application(text) for _, text in file.read(0, 1)):
            raise click.UsageError(_IS_OF_APPLICATION)

        if file.items is None and _INNER_ARRAY.search("\n".join(head)):
            lines = (text for text in _texts(path) if text[0] + text[-1] == "{}")
            # Of the array's items, only the last looks like a line of JSON. A second such line
            # means that this is a file of lines after all.
            if len([*islice(lines, 2)]) < 2:
                raise click.UsageError(_HAS_TEXT_AROUND)

        may_be_csv = file.items is None and any(re.search("[,;\t|]", text) for text in head)
        if may_be_csv and not any(map(_OBJECT.match, _texts(path))):
            has_array = any(re.match(r"\[\s*{", text) for text in head)
            raise click.UsageError(_HAS_TEXT_AROUND if has_array else _IS_CSV)

    return file


def _is_of_application(text: LineText) -> bool:
    """Tell whether a line begins like a line of an application's dump, and has no field `op`."""
    pieces = iter([text]) if isinstance(text, bytes) else text
    first = next(pieces)
    if not _OF_APPLICATION.match(first):
        return False

    neighbours = pairwise(chain([b"", first], pieces))
    return not any(_OP.search(before + piece) for before, piece in neighbours)


def _array_in(path: Path, head: list[str]) -> _Items | None:
    """Return the items of a file that begins with `[`, or None if it is a file of lines."""
    try:
        return _parse_array(path)
    except (ValueError, RecursionError, StorageError) as exc:
        # Lines of JSON may follow a stray line, such as `[INFO] exporting`. The file is still an
        # array if its first line opens one without closing it, and a line of `head` begins or ends
        # with a comma.
        opens_array = re.fullmatch(r"\[\s*({.*)?", head[0]) and not head[0].endswith("]")
        is_multiline_array = opens_array and any("," in (text[0], text[-1]) for text in head)
        if not is_multiline_array and any(map(_may_be_one_object, _texts(path))):
            return None
        if isinstance(exc, StorageError):
            raise
        raise click.UsageError(f"the file cannot be loaded as a JSON array: {exc}") from None


def _may_be_one_object(text: str) -> bool:
    """Tell whether a line looks like a JSON object, and not like several items of an array."""
    if text[0] + text[-1] != "{}":
        return False
    with suppress(ValueError, RecursionError):
        _, end = json.JSONDecoder().raw_decode(text)
        return not text[end:].lstrip().startswith(",")
    return True


def _parse_array(path: Path) -> _Items:
    text = inputs.decode(_read_array(path))
    reader = JsonReader(_slices(text, 0, len(text)))
    reader.peek()
    delimiters = array("I", [reader.offset])

    try:
        for _ in reader.items():
            reader.skip_value()
            reader.peek()
            delimiters.append(reader.offset)
        reader.expect_end()
    except MalformedError as exc:
        raise json.JSONDecodeError(str(exc), text, exc.offset) from None
    return _Items(text, delimiters)


def _slices(text: str, start: int, end: int) -> Iterator[str]:
    for offset in range(start, end, _PIECE_SIZE):
        yield text[offset : min(offset + _PIECE_SIZE, end)]


def _read_array(path: Path) -> bytes:
    data = bytearray()
    with closing(_read_pieces(path)) as pieces:
        for _, text in pieces:
            if len(data) + len(text) > _MAX_ARRAY_BYTES:
                advice = "Convert it to lines, which have no limit, with jq -c '.[]'"
                raise ValueError(f"it is larger than {_MAX_ARRAY_BYTES >> 20} MiB. {advice}")
            data += text
    return bytes(data)


def _texts(path: Path) -> Generator[str, None, None]:
    """Yield the lines that are not blank, without the spaces around them.

    The middle of a long line is left out, because its start and end suffice to detect the format.
    """
    start = end = ""
    for _, piece in _read_pieces(path):
        text = piece.decode("utf-8-sig", "replace")
        if not start:
            start = text.lstrip()
        elif text.strip():
            end = text
        if start and piece.endswith(b"\n"):
            yield (start + end).rstrip()
            start = end = ""

    if start:
        yield (start + end).rstrip()


def _lines(path: Path) -> Generator[tuple[int, LineText], None, None]:
    """Yield a file's lines with their numbers; a long line is an iterator over its pieces."""
    with closing(_read_pieces(path)) as pieces:
        for number, first in pieces:
            if len(first) < _PIECE_SIZE or first.endswith(b"\n"):
                yield number, first
                continue

            rest = _rest_of_line(pieces)
            yield number, chain([first], rest)
            for _ in rest:  # the caller has skipped or refused the line
                pass


def _rest_of_line(pieces: Iterator[tuple[int, bytes]]) -> Iterator[bytes]:
    for _, piece in pieces:
        yield piece
        if piece.endswith(b"\n"):
            return


def _read_pieces(file: Path) -> Generator[tuple[int, bytes], None, None]:
    """Yield a file in pieces, each with the number of its line, and show the progress.

    A piece is a whole line, or a part of a long line. A gzip file is decompressed.
    """
    number = 0
    try:
        with open_with_progress(file) as raw:
            is_packed = raw.read(2) == _GZIP
            raw.seek(0)
            stream = cast("BinaryIO", gzip.GzipFile(fileobj=raw)) if is_packed else raw
            for text in inputs.lines(stream, _PIECE_SIZE):
                yield number + 1, text
                if text.endswith(b"\n"):
                    number += 1
    except (OSError, EOFError, UnicodeError, zlib.error) as exc:
        problem = f"{file}: cannot be read after line {number}: {exc}"
        raise StorageError(problem, path=file) from exc

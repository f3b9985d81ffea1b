"""Converts a line of the file that `load` reads to an encoded put or delete.

A long line is read field by field, and is refused at the first field name that no put or delete can
have. A line's length alone is no reason to refuse it, because its white space and escapes do not
become part of the request.
"""

from __future__ import annotations

import base64
import codecs
import io
import json
import re
from collections.abc import Iterator
from itertools import chain
from tempfile import SpooledTemporaryFile
from typing import IO, Literal

import attrs

from dengine_sm._base import inputs
from dengine_sm._base.structuring import structure
from dengine_sm.cli._load_file import LineText
from dengine_sm.cli._load_json import UNREAD, JsonReader, MalformedError
from dengine_sm.kv import Delete, Put, encode_command

_MAX_COMMAND_BYTES = 18 << 20
"""The size limit of a put. A delete has only the node's limit for requests."""
_MAX_STRING_BYTES = _MAX_COMMAND_BYTES * 4 // 3
"""The size of the largest put as base64."""
_ANY_SPACE = re.compile(r"\s*")
"""The white space that may surround a line, which is more than JSON allows within it."""
_MAX_WORD = 2048
"""The length after which a string that is neither the key nor the value is cut off.

No valid string of that kind is so long, once its long runs of white space are shortened.
"""
_LONG_SPACE = re.compile(r"(\s{256})\s+")
"""Matches a long run of white space, which can be shortened without changing a string's meaning."""
_ONE_PER_LINE = (
    "Write one put or delete on each line; jq -c '.items[]' does that for {\"items\": [...]}"
)


@attrs.frozen
class _Line:
    op: Literal["put", "delete"]
    key: str
    value: str | None = None
    ttl_ms: int | None = None
    key_base64: bool = False
    value_base64: bool = False
    t: float | None = None
    """The time of the operation. It is accepted but ignored, since the log has its own times."""


@attrs.define
class _String:
    """The key or the value of a long line."""

    buffer: IO[bytes]
    """The string in UTF-8, which is incomplete if it exceeds `max_bytes`."""
    max_bytes: float
    size_bytes: int = 0

    def read(self, reader: JsonReader) -> None:
        self.buffer.seek(0)  # If a name is repeated, its last value counts.
        self.size_bytes = 0

        for part in reader.string_parts():
            encoded = part.encode(errors="surrogatepass")
            self.size_bytes += len(encoded)
            if self.size_bytes <= self.max_bytes:
                self.buffer.write(encoded)

    def text(self) -> str:
        self.buffer.seek(0)
        return self.buffer.read(self.size_bytes).decode(errors="surrogatepass")


def command_of(text: LineText, max_request_bytes: float = 0) -> bytes:
    """Return the encoded command of a line, or empty bytes for a blank line.

    `max_request_bytes` is the node's limit for a request, and matters only for a line that comes in
    pieces. A delete may be larger than any put if that limit allows it.

    Raises:
        ValueError, ConfigError, RecursionError: the line is not a valid put or delete.
    """
    line = _parse(text) if isinstance(text, bytes) else _parse_long(text, max_request_bytes)
    if line is None:
        return b""

    key = base64.b64decode(line.key, validate=True) if line.key_base64 else line.key.encode()
    if line.op == "delete":
        return encode_command(Delete(key))
    if line.value is None:
        raise ValueError('a put needs a value; write "value": "" for an empty one')

    is_base64 = line.value_base64
    value = base64.b64decode(line.value, validate=True) if is_base64 else line.value.encode()
    command = encode_command(Put(key, value, line.ttl_ms))
    if len(command) > _MAX_COMMAND_BYTES:
        raise _too_large(len(command))
    return command


def _too_large(size_bytes: int) -> ValueError:
    return ValueError(f"{size_bytes} bytes do not fit into a request. Split them over several keys")


def _parse(text: bytes) -> _Line | None:
    decoded = inputs.decode(text).strip()
    if not decoded:
        return None
    try:
        return structure(_Line, json.loads(decoded), where="")
    except json.JSONDecodeError as exc:
        raise ValueError(f"expected a JSON object: {exc.msg}, column {exc.colno}") from None


def _parse_long(pieces: Iterator[bytes], max_request_bytes: float) -> _Line | None:
    reader = JsonReader(_decoded(pieces))
    try:
        return _read_line(reader, max_request_bytes) if reader.peek(_ANY_SPACE) else None
    except (ValueError, RecursionError) as exc:
        # Read the rest of the line. If the file is damaged there, that error has to end the load,
        # so that the line does not count as done.
        for _ in pieces:
            pass
        if not isinstance(exc, MalformedError):
            raise
        problem = f"expected a JSON object: {exc}, column {exc.offset + 1}"
        raise ValueError(f"{problem}. {_ONE_PER_LINE}") from None


def _read_line(reader: JsonReader, max_request_bytes: float) -> _Line:
    # A key that is too long for a put is kept in a temporary file. It may be the key of a delete,
    # and the field `op` may come after it.
    with SpooledTemporaryFile(_MAX_STRING_BYTES) as key_buffer:
        key = _String(key_buffer, max(_MAX_STRING_BYTES, max_request_bytes * 4 / 3))
        value = _String(io.BytesIO(), _MAX_STRING_BYTES)
        line = _read_fields(reader, {"key": key, "value": value})

        has_value = line.op == "put" and line.value is not None
        size_bytes = key.size_bytes + (value.size_bytes if has_value else 0)
        max_bytes: float = _MAX_STRING_BYTES
        if line.op == "delete":
            max_bytes = key.max_bytes if line.key_base64 else max(max_bytes, max_request_bytes)
        if size_bytes > max_bytes:
            raise _too_large(size_bytes)

        return attrs.evolve(line, key=key.text(), value=value.text() if has_value else None)


def _read_fields(reader: JsonReader, strings: dict[str, _String]) -> _Line:
    """Read and check a line. Its key and value go into `strings`, and are empty in the result."""
    accepted = attrs.fields_dict(_Line)
    fields: dict[str, object] = {}

    for name in reader.names():
        if name not in accepted:
            problem = f"unknown name {name[:80]!r}; accepted: {', '.join(accepted)}"
            raise ValueError(f"{problem}. {_ONE_PER_LINE}")

        if name in strings and reader.peek() == '"':
            strings[name].read(reader)
            # `structure` gets a placeholder, because its error messages would copy a long string
            # many times.
            fields[name] = ""
        else:
            fields[name] = _read_shortened(reader)

    reader.expect_end(_ANY_SPACE)
    return structure(_Line, fields, where="")


def _read_shortened(reader: JsonReader) -> object:
    """Read the next value in bounded memory, for a field that never needs a long value.

    A long string is shortened, and an array or object becomes a placeholder. The result means the
    same as a valid original, and is invalid if the original is.
    """
    first = reader.peek()
    if first in ("[", "{"):
        reader.skip_value()
        return ["..."] if first == "[" else {"...": "..."}

    if first == '"':
        word = ""
        for part in reader.string_parts():
            if len(word) < _MAX_WORD:
                word = _LONG_SPACE.sub(r"\1", word + part)
        return word

    value = reader.small_value()
    return reader.long_number() if value is UNREAD else value


def _decoded(pieces: Iterator[bytes]) -> Iterator[str]:
    """Decode the pieces of a line as `inputs.decode` does a whole line."""
    first = next(pieces)
    try:
        yield from codecs.iterdecode(chain([first], pieces), json.detect_encoding(first))
    except UnicodeDecodeError as exc:
        problem = f"byte {exc.object[exc.start]:#04x} is not valid {exc.encoding.upper()}"
        raise ValueError(f"{problem}; save the file as UTF-8") from None

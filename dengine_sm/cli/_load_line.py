"""Converts a line of `load` to its command.

A long line is read field by field, and refused at the first field that no put or delete can have.
Its length alone says nothing, because white space and escapes do not reach the request.
"""

from __future__ import annotations

import base64
import codecs
import json
import re
from collections.abc import Iterator
from itertools import chain
from typing import Literal

import attrs

from dengine_sm._base import inputs
from dengine_sm._base.structuring import structure
from dengine_sm.cli._load_file import LineText
from dengine_sm.cli._load_json import UNREAD, JsonReader, MalformedError
from dengine_sm.kv import Delete, Put, encode_command

_MAX_COMMAND_BYTES = 18 << 20
"""The size limit of one line's command. A larger command does not fit into a request."""
_MAX_STRING_BYTES = _MAX_COMMAND_BYTES * 4 // 3
"""The size of the largest command as base64."""
_ANY_SPACE = re.compile(r"\s*")
"""The white space that may surround a line, which is more than JSON allows within it."""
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


@attrs.frozen
class _String:
    """The key or the value of a long line."""

    data: bytearray
    """The string in UTF-8, which is incomplete if it exceeds `_MAX_STRING_BYTES`."""
    size_bytes: int

    def text(self) -> str:
        return self.data.decode(errors="surrogatepass")


def command_of(text: LineText) -> bytes:
    """Return the encoded command of a line, or empty bytes for a blank line.

    Raises:
        ValueError, ConfigError, RecursionError: the line is not a valid put or delete.
    """
    line = _parse(text) if isinstance(text, bytes) else _parse_long(text)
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


def _parse_long(pieces: Iterator[bytes]) -> _Line | None:
    reader = JsonReader(_decoded(pieces))
    try:
        return _read_line(reader) if reader.peek(_ANY_SPACE) else None
    except (ValueError, RecursionError) as exc:
        for _ in pieces:  # if the file is damaged within the line, the line must not count as done
            pass
        if not isinstance(exc, MalformedError):
            raise
        problem = f"expected a JSON object: {exc}, column {exc.offset + 1}"
        raise ValueError(f"{problem}. {_ONE_PER_LINE}") from None


def _read_line(reader: JsonReader) -> _Line:
    fields = {name: _read_field(reader, name) for name in reader.names()}
    reader.expect_end(_ANY_SPACE)

    # `structure` does not get the long strings, because its error message would copy them often.
    strings = {name: value for name, value in fields.items() if isinstance(value, _String)}
    line = structure(_Line, fields | dict.fromkeys(strings, ""), where="")
    key = strings["key"]
    value = strings.get("value") if line.op == "put" else None

    size_bytes = key.size_bytes + (value.size_bytes if value else 0)
    if size_bytes > _MAX_STRING_BYTES:
        raise _too_large(size_bytes)
    return attrs.evolve(line, key=key.text(), value=value.text() if value else None)


def _read_field(reader: JsonReader, name: str) -> object:
    accepted = attrs.fields_dict(_Line)
    if name not in accepted:
        problem = f"unknown name {name[:80]!r}; accepted: {', '.join(accepted)}"
        raise ValueError(f"{problem}. {_ONE_PER_LINE}")
    if name in ("key", "value") and reader.peek() == '"':
        return _read_string(reader)

    value = reader.small_value()
    if value is UNREAD:
        advice = "Only a key or a value that is written as a string may exceed 1 MiB"
        raise ValueError(f"{name}: malformed or too large, column {reader.offset + 1}. {advice}")
    # No field takes an array or an object, so the error message needs only a hint of it.
    if isinstance(value, list):
        return ["..."]
    return {"...": "..."} if isinstance(value, dict) else value


def _read_string(reader: JsonReader) -> _String:
    data = bytearray()
    size_bytes = 0

    for part in reader.string_parts():
        encoded = part.encode(errors="surrogatepass")
        size_bytes += len(encoded)
        if size_bytes <= _MAX_STRING_BYTES:
            data += encoded
    return _String(data, size_bytes)


def _decoded(pieces: Iterator[bytes]) -> Iterator[str]:
    """Decode the pieces of a line as `inputs.decode` does a whole line."""
    first = next(pieces)
    try:
        yield from codecs.iterdecode(chain([first], pieces), json.detect_encoding(first))
    except UnicodeDecodeError as exc:
        problem = f"byte {exc.object[exc.start]:#04x} is not valid {exc.encoding.upper()}"
        raise ValueError(f"{problem}; save the file as UTF-8") from None

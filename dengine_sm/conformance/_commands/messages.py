"""The kit's only parser of commands, queries and answers: words, JSON, CBOR or raw bytes.

The kit does not know a machine's format, so it guesses. A *message* is a parsed command, query or
answer. A *reading* is one way to split its bytes into values. A *document* is the JSON or CBOR part
of a message; words may come before the document, as in `add {"id": 1}`.
"""

from __future__ import annotations

import functools
import json
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import product
from typing import Any

import attrs

from dengine_sm._base import codec

Path = tuple[Any, ...]
"""The keys and positions that lead from the root of a message's tree to one of its values."""

_WORDS = [
    re.compile(pattern)
    for pattern in (r"([^\s:,;=|&?\0]+)", r"([^\s\0]+)", r"([^\W_]+)", r"([\w-]+)")
]
"""The patterns of a word, one for each way to split a text. The first is the usual one. The others
find ids such as `a:1` and `#1`.
"""
_NUMBER = re.compile(r"0|-?[1-9][0-9]{0,30}")
_MOST_ANSWER_BYTES = 4096
_MOST_VALUES = 24
_MOST_DEPTH = 10
_MOST_PIECES = 10_000
MOST_FIELDS = 200
MOST_OFFSET = 24
_MARK = "\1field\1"
"""A placeholder for a field's value, at which the encoded message is split."""
_FIRST_KEY = ...
"""A special last element of a `Path`. The path then leads to the first key of a dict, and not to
one of the dict's values.
"""


@attrs.frozen
class Reference:
    """Stands for a value in the answer to an earlier command or query of the same history.

    An answer's value, such as a token, often depends on the log index. A literal copy of the value
    would therefore be wrong once an earlier command is added or removed.
    """

    kind: int
    """The number of the example from which the earlier command or query was derived."""
    position: int
    """The position of the value among those that `values_of` finds in the answer."""
    back: int
    """Which answer to a command or query of this `kind` is meant: 0 is the latest, 1 the one before
    it, and -1 the oldest.
    """
    example: Any
    """The value that the reference replaces. It gives the type, and is used if no answer exists."""


@attrs.define(eq=False)
class Field:
    """A value or a container in a message."""

    message: Message
    path: Path
    value: Any

    @property
    def form(self) -> str:
        """The field's encoding: that of its message, or `words` if it precedes a document."""
        return self.message.form if self.path[0] else "words"

    @property
    def name(self) -> object:
        """The key of the field in a document, or its position among words or items."""
        return self.path[-1] if self.path[0] else self.path[1]

    @property
    def takes_text(self) -> bool:
        """Whether the field can hold any text without changing its type."""
        return self.form == "words" or (self.form != "raw" and isinstance(self.value, str | bytes))

    @functools.cached_property
    def _around(self) -> tuple[bytes, ...]:
        """The encoded message before this field, and after it."""
        marked = self.message.holding(self.path, _MARK).constant
        return marked.partition(ENCODERS[self.form](_MARK))[::2]

    def spliced(self, data: bytes) -> bytes:
        """Return the message with `data` verbatim in this field, even if that is malformed."""
        return data.join(self._around)

    def holding(self, value: Any) -> bytes:
        """Return the encoded message with `value` in this field.

        In a message of raw bytes, `value` must be a number, and is truncated to the field's size.
        """
        if self.form == "raw":
            value = (int(value) % 256 ** len(self.value)).to_bytes(len(self.value))
        return self.spliced(ENCODERS[self.form](value))


@attrs.frozen(eq=False)
class Message:
    """A parsed command, query or answer. Its tree is never changed, so messages can share parts."""

    form: str
    """The format that the kit has guessed: `words`, `json`, `cbor` or `raw`."""
    tree: list[Any]
    """A list of two items. The first has the leading words, as [separator, word] pairs. The second
    has the rest of the message: a document, a list of pieces of raw bytes, or None.
    """
    reading: int = 0
    """Distinguishes the ways to split the same bytes into fields; 0 is the usual way."""

    @functools.cached_property
    def places(self) -> list[Field]:
        """A `Field` for each value and for each container (list or dict) in the message."""
        pairs, document = self.tree
        words = [
            Field(self, (0, position, 1), word)
            for position, pair in enumerate(pairs)
            for word in pair[1:]
        ]
        if self.form == "words":
            return [*words, Field(self, (0,), pairs)]
        return [*words, *self._places(document, (1,))]

    def _places(self, value: Any, path: Path) -> Iterator[Field]:
        yield Field(self, path, value)
        if isinstance(value, dict | list) and len(path) < _MOST_DEPTH:
            for key, item in value.items() if isinstance(value, dict) else enumerate(value):
                yield from self._places(item, (*path, key))

    @functools.cached_property
    def fields(self) -> list[Field]:
        """The message's single values: its `places` without the lists and dicts."""
        return [place for place in self.places if not isinstance(place.value, dict | list)]

    @functools.cached_property
    def references(self) -> list[Reference]:
        """The values that stand for a part of an earlier answer."""
        return [field.value for field in self.fields if isinstance(field.value, Reference)]

    @functools.cached_property
    def constant(self) -> bytes:
        """The encoded message. For a message with references, use `encoded` instead."""
        words, document = self.tree
        parts = [part for pair in words for part in pair]
        if self.form == "raw":
            parts += document

        head = b"".join(map(bytes_of, parts))
        with suppress(UnicodeError):  # CBOR has no surrogates
            return head + ENCODERS[self.form](document) if self.form in ("json", "cbor") else head
        return head

    def holding(self, path: Path, value: Any) -> Message:
        """Return this message with another value at a path."""
        return Message(self.form, _replaced(self.tree, path, value))

    def encoded(self, resolve: Callable[[Reference], Any]) -> bytes:
        """Return the encoded message, with `resolve(reference)` in place of each reference."""
        message = self
        for field in self.fields if self.references else ():
            if isinstance(field.value, Reference):
                message = message.holding(field.path, resolve(field.value))
        return message.constant

    def window(self, at: int, size: int) -> Field:
        """Join `size` pieces of a raw message, from position `at`, and return them as one field.

        A piece is at first a single byte. If one of the pieces is a reference, nothing is joined,
        and the field is only the piece at `at`.
        """
        pieces = self.tree[1] or [b""]
        if all(type(piece) is bytes for piece in pieces[at : at + size]):
            pieces = [*pieces[:at], b"".join(pieces[at : at + size]), *pieces[at + size :]]
        return Field(Message("raw", [[], pieces], size), (1, at), pieces[at])


def _text_of(value: object) -> str:
    return value.decode(errors="surrogateescape") if isinstance(value, bytes) else str(value)


def bytes_of(value: object) -> bytes:
    """Return the bytes of a value as a word of a text command, such as b"5" for 5."""
    if isinstance(value, bytes):
        return value
    try:
        return str(value).encode(errors="surrogateescape")
    except UnicodeError:
        return str(value).encode(errors="surrogatepass")


ENCODERS: dict[str, Callable[[Any], bytes]] = {
    "json": lambda value: json.dumps(value, separators=(",", ":"), default=_text_of).encode(),
    "cbor": codec.encode,
    "words": bytes_of,
    "raw": bytes_of,
}


def converted(value: Any, like: Any, form: str) -> Any:
    """Return `value` converted to the type of `like` if that is possible, such as "7" to 7.

    `form` is the `Message.form` of the message that will hold the value. Words have no types, so a
    value for the form `words` is returned unchanged.
    """
    if form == "words" or (type(value) is type(like) and form != "raw"):
        return value
    if isinstance(like, bytes):
        if form == "raw" and isinstance(value, int):
            size = len(like) or 1
            order: Any = "little" if like[:1] != b"\0" == like[-1:] else "big"
            return (value % 256**size).to_bytes(size, order)
        return bytes_of(value)
    if isinstance(like, str):
        return _text_of(value)
    return _word(_text_of(value)) if isinstance(value, str | bytes) else value


def _word(text: str) -> str | int:
    return int(text) if _NUMBER.fullmatch(text) else text


def _pairs(text: str, words: re.Pattern[str]) -> list[list[Any]]:
    """Split a text into [separator, word] pairs, where each separator precedes its word.

    Any text after the last word is added as a list of one item.
    """
    *parts, end = words.split(text, _MOST_PIECES)
    pairs: list[list[Any]] = [
        [gap, _word(word)] for gap, word in zip(parts[::2], parts[1::2], strict=True)
    ]
    if end:
        pairs.append([end])
    return pairs


def _document(data: bytes, text: str, is_text: bool) -> Message | None:
    """Parse `data` as a message with a JSON or CBOR document; return None if it has no document.

    JSON may follow some words, and CBOR may follow a one-byte opcode.
    """
    if bracket := re.search(r"[{\[]", text):
        with suppress(ValueError, RecursionError):
            document = json.loads(text[bracket.start() :])
            return Message("json", [_pairs(text[: bracket.start()], _WORDS[0]), document])

    for start in () if is_text else (0, 1):
        with suppress(Exception):  # not everything that decodes can be encoded
            value = codec.decode_any(data[start:])
            # Data in another format may begin with valid CBOR by chance. So the decoded value must
            # account for all of the bytes.
            is_whole = len(codec.encode(value)) >= len(data) - start
            if is_whole and isinstance(value, dict | list):
                prefix = [[data[:start]]] if start else []
                return Message("cbor", [prefix, value])
    return None


def readings(data: bytes) -> Iterator[Message]:
    """Yield the ways to split bytes into values, the most likely first."""
    text = data.decode(errors="surrogateescape")
    is_text = "".join(text.split()).isprintable()
    if document := _document(data, text, is_text):
        yield document
        return

    if not is_text:
        pieces = [bytes([byte]) for byte in data[:_MOST_PIECES]] + [data[_MOST_PIECES:]]
        yield Message("raw", [[], [*filter(None, pieces)]])

    splits = []
    for reading, words in enumerate(_WORDS if is_text else _WORDS[:1]):
        if (pairs := _pairs(text, words)) not in splits:
            splits.append(pairs)
            yield Message("words", [pairs, None], reading)


def fields_of(data: bytes) -> list[Field]:
    """Return the fields of a command that are worth replacing with other values.

    They may come from several readings of `data`, and there are at most `MOST_FIELDS`.
    """
    first, *others = readings(data)
    if first.form == "raw":
        sizes = product((8, 4, 2, 1), range(MOST_OFFSET))
        windows = [
            first.window(offset, size) for size, offset in sizes if offset + size <= len(data)
        ]
        return others[0].fields[:8] + windows

    fields = first.fields if first.form == "words" else first.places
    # The keys of a nested dict are often the caller's data, such as names. So the first key of each
    # nested dict counts as a field too.
    nested = [
        field
        for field in fields
        if field.path[1:] and field.value and isinstance(field.value, dict)
    ]
    keys = [Field(first, (*field.path, _FIRST_KEY), next(iter(field.value))) for field in nested]
    # Another reading finds the numbers in words such as `add(5)` and `/add/5`.
    numbers = [field for other in others for field in other.fields if type(field.value) is int]

    distinct: dict[object, Field] = {}
    for field in (sorted(fields + keys, key=lambda field: len(field.path)) + numbers)[:MOST_FIELDS]:
        distinct.setdefault(field.spliced(b"\0") if numbers else field, field)
    return [*distinct.values()]


def has_more_fields(data: bytes) -> bool:
    """Tell whether a message is so long or so deep that `fields_of` leaves some fields out."""
    first = next(readings(data))
    is_deep = any(
        len(container.path) == _MOST_DEPTH for container in {*first.places} - {*first.fields}
    )
    return is_deep or len(first.places) > (MOST_OFFSET + 1 if first.form == "raw" else MOST_FIELDS)


@functools.lru_cache(maxsize=4096)
def values_of(answer: bytes) -> list[tuple[object, Any]]:
    """Return the values in an answer that may be an id or a token, each with its name, if any."""
    named_values: list[tuple[object, Any]] = []
    messages = readings(answer) if len(answer) <= _MOST_ANSWER_BYTES else ()
    for message in messages:
        if message.form == "raw":
            named_values.append((None, answer))
            with suppress(Exception):
                named_values += [
                    (None, decoded) for decoded in [codec.decode_any(answer)] if decoded is not None
                ]
            for size in (size for size in (1, 2, 4, 8, 16) if size <= len(answer)):
                for part in (answer[:size], answer[1 : size + 1], answer[-size:]):
                    named_values.append((None, part))
            named_values += [
                (None, int.from_bytes(answer[-8:], order)) for order in ("big", "little")
            ]
            break

        in_reading = [(field.name, field.value) for field in message.fields]
        in_reading += [
            (None, key)
            for place in message.places
            if type(place.value) is dict
            for key in place.value
        ]
        known = [value for _, value in named_values]
        named_values += [pair for pair in in_reading if pair[1] not in known]

    return [pair for pair in named_values if type(pair[1]) in (int, float, str, bytes)][
        :_MOST_VALUES
    ]


def _replaced(tree: Any, path: Path, value: Any) -> Any:
    if not path:
        return value
    if path[0] is _FIRST_KEY:
        return dict(zip([value, *[*tree][1:]], tree.values(), strict=True))
    copy = tree.copy()
    copy[path[0]] = _replaced(tree[path[0]], path[1:], value)
    return copy

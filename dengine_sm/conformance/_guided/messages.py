"""Commands, queries and answers as trees of values, in words, JSON, CBOR or raw bytes."""

from __future__ import annotations

import functools
import json
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import attrs

from dengine_sm._base import codec

Path = tuple[Any, ...]
"""The keys and positions that lead from the root of a message's tree to one of its values."""

_WORDS = [re.compile(one) for one in (r"([^\s:,;=|\0]+)", r"([^\s\0]+)", r"([^\W_]+)", r"([\w-]+)")]
"""Ways to split a text. The first is the usual one; the others find ids such as `a:1` and `#1`."""
_NUMBER = re.compile(r"0|-?[1-9][0-9]{0,30}")
_MOST_ANSWER_BYTES = 4096
_MOST_VALUES = 24
_MOST_DEPTH = 6


@attrs.frozen
class Reference:
    """Stands for a value in the answer to an earlier command or query of the same history.

    A token often depends on the log index, so a copy of it would be wrong once the history changes.
    """

    kind: int
    """The number of the example from which that command or query was derived."""
    position: int
    """The position of the value among those that `values_of` finds in the answer."""
    back: int
    """Which of those answers is meant: 0 is the latest, 1 the one before, and -1 the oldest."""
    example: Any
    """The value that the reference replaces. It gives the type, and is used if no answer exists."""


@attrs.frozen(eq=False)
class Message:
    """A command or a query. Its tree is never changed, so messages share their parts."""

    form: str
    """`words`, `json`, `cbor` or `raw`."""
    tree: list[Any]
    """Two items: a list of [separator, word], and the document or the pieces of raw bytes after it.
    """

    @functools.cached_property
    def places(self) -> list[tuple[Path, Any]]:
        """Each value and each container of the message, with its path."""
        pairs, document = self.tree
        words = [((0, at, 1), word) for at, pair in enumerate(pairs) for word in pair[1:]]
        return [*words, *([((0,), pairs)] if self.form == "words" else _places(document, (1,)))]

    @functools.cached_property
    def fields(self) -> list[tuple[Path, Any]]:
        """The places that hold a single value."""
        return [one for one in self.places if not isinstance(one[1], dict | list)]

    @functools.cached_property
    def references(self) -> list[Reference]:
        """The values that stand for a part of an earlier answer."""
        return [value for _, value in self.fields if isinstance(value, Reference)]

    @functools.cached_property
    def _constant(self) -> bytes:
        return self._encoded(self.tree)

    def holding(self, path: Path, value: Any) -> Message:
        """Return this message with another value at a path."""
        return Message(self.form, _replaced(self.tree, path, value))

    def encoded(self, resolve: Callable[[Reference], Any]) -> bytes:
        """Return the bytes of this message, with a value in place of each reference."""
        if not self.references:
            return self._constant
        tree = self.tree
        for path, value in self.fields:
            if isinstance(value, Reference):
                tree = _replaced(tree, path, resolve(value))
        return self._encoded(tree)

    def _encoded(self, tree: list[Any]) -> bytes:
        words, document = tree
        head = b"".join(bytes_of(part) for pair in words for part in pair)
        if self.form == "json":
            text = json.dumps(document, separators=(",", ":"), default=_text_of)
            return head + text.encode()
        if self.form == "raw":
            return b"".join(map(bytes_of, document))
        with suppress(UnicodeError):  # CBOR has no surrogates
            return head + codec.encode(document) if self.form == "cbor" else head
        return head


def _text_of(value: object) -> str:
    return value.decode(errors="surrogateescape") if isinstance(value, bytes) else str(value)


def bytes_of(value: object) -> bytes:
    """Return a value as it appears among words."""
    if isinstance(value, bytes):
        return value
    try:
        return str(value).encode(errors="surrogateescape")
    except UnicodeError:
        return str(value).encode(errors="surrogatepass")


def converted(value: Any, like: Any, form: str) -> Any:
    """Return a value with the type of another if that is possible, such as "7" as 7."""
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


def name_of(path: Path) -> object:
    """Return the key of a value in a document, or its position among words or items."""
    return path[1] if path[0] == 0 else path[-1]


def _word(text: str) -> str | int:
    return int(text) if _NUMBER.fullmatch(text) else text


def _pairs(text: str, words: re.Pattern[str]) -> list[list[Any]]:
    *parts, end = words.split(text)
    pairs: list[list[Any]] = [
        [gap, _word(word)] for gap, word in zip(parts[::2], parts[1::2], strict=True)
    ]
    return pairs + [[end]] * bool(end)


def readings(data: bytes) -> list[Message]:
    """Return the ways to split bytes into values, the most likely first."""
    text = data.decode(errors="surrogateescape")
    for at in [found.start() for found in re.finditer(r"[{\[]", text[:200])][:1]:
        with suppress(ValueError, RecursionError):
            return [Message("json", [_pairs(text[:at], _WORDS[0]), json.loads(text[at:])])]
    is_text = "".join(text.split()).isprintable()
    for at in () if is_text else (0, 1):
        with suppress(Exception):  # not everything that decodes can be encoded
            value = codec.decode_any(data[at:])
            is_whole = len(codec.encode(value)) >= len(data) - at  # or it begins so by chance
            if is_whole and isinstance(value, dict | list):
                return [Message("cbor", [[[data[:at]]], value])]
    splits = {repr(pairs): pairs for pairs in (_pairs(text, words) for words in _WORDS)}
    found = [Message("words", [pairs, None]) for pairs in splits.values()]
    if is_text:
        return found
    return [Message("raw", [[], [data[at : at + 1] for at in range(len(data))]]), found[0]]


@functools.lru_cache(maxsize=4096)
def values_of(answer: bytes) -> list[tuple[object, Any]]:
    """Return the values in an answer that may be an id or a token, each with its name, if any."""
    found: list[tuple[object, Any]] = []
    messages = readings(answer) if len(answer) <= _MOST_ANSWER_BYTES else []
    for message in messages:
        if message.form == "raw":
            found.append((None, answer))
            with suppress(Exception):
                found += [(None, one) for one in [codec.decode_any(answer)] if one is not None]
            for size in (size for size in (1, 2, 4, 8, 16) if size <= len(answer)):
                for part in (answer[:size], answer[1 : size + 1], answer[-size:]):
                    found.append((None, part))
            found += [(None, int.from_bytes(answer[-8:], one)) for one in ("big", "little")]
            break
        own = [(name_of(path), value) for path, value in message.fields]
        own += [(None, key) for _, one in message.places if isinstance(one, dict) for key in one]
        known = [value for _, value in found]
        found += [one for one in own if one[1] not in known]
    return [one for one in found if type(one[1]) in (int, float, str, bytes)][:_MOST_VALUES]


def _places(value: Any, path: Path) -> Iterator[tuple[Path, Any]]:
    yield path, value
    if isinstance(value, dict | list) and len(path) < _MOST_DEPTH:
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _places(item, (*path, key))


def _replaced(tree: Any, path: Path, value: Any) -> Any:
    if not path:
        return value
    copy = tree.copy()
    copy[path[0]] = _replaced(tree[path[0]], path[1:], value)
    return copy

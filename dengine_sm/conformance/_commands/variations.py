"""Varies example commands with ordinary values: other names, amounts and dates."""

from __future__ import annotations

import re
import struct
import unicodedata
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from random import Random
from typing import Any

from dengine_sm.conformance._commands import messages
from dengine_sm.conformance._commands.awkward_values import AMOUNT_TEXTS, COUNTS, DAY_TEXTS, NAMES
from dengine_sm.conformance._commands.messages import ENCODERS, Field, converted, readings

_MOST_VARIANTS = 120
_IN_BINARY = re.compile(rb"\xcb(?P<float>.{8})|[\w-]+", re.DOTALL)
"""A float of MessagePack, or a word in any binary format."""


@lru_cache(maxsize=64)
def ordinary_fields(command: bytes) -> Sequence[Field]:
    """Return the fields of a command that hold a text, bytes or a number, and so can be varied.

    If the command begins with an alphabetic word and has further fields, that word is left out: it
    probably selects the operation, as in `deposit 5`. So is the first byte of a binary command.
    """
    message = next(readings(command))
    if message.form == "raw":
        return message.fields[1 : messages.MOST_OFFSET]
    fields = [field for field in message.fields if type(field.value) in (str, bytes, int, float)]
    has_verb = len(fields) > 1 and fields[0].form == "words" and text_of(fields[0]).isalpha()
    first = 1 if has_verb else 0
    return fields[first : messages.MOST_FIELDS]


def text_of(field: Field) -> str:
    """Return a field's value as text, so that values compare equal across encodings.

    For example, the word `5` in a text command and the number 5 in a JSON command both give "5".
    """
    if field.form == "raw":
        return str(field.value[0])
    if isinstance(field.value, bytes):
        return field.value.decode(errors="replace")
    is_huge = isinstance(field.value, int) and field.value.bit_length() > 999
    return hex(field.value) if is_huge else str(field.value)


def similar_to(text: str) -> list[str]:
    """Return other values that a field probably accepts if it accepts `text`."""
    if re.fullmatch(r"-?[0-9]{1,18}", text):
        others = [*map(str, [int(text) + 1, *COUNTS])]
    elif re.fullmatch(r"-?[0-9]+\.[0-9]+", text):
        others = AMOUNT_TEXTS
    elif re.match(r"\d{4}-\d\d-\d\d", text):
        others = [day + text[len(day) :] for day in DAY_TEXTS]
    elif parts := re.fullmatch(r"(\D*|.*?\D)([0-9]{1,18})(\D*)", text[:200]):
        others = [f"{parts[1]}{count:0{len(parts[2])}}{parts[3]}" for count in COUNTS] + NAMES[:1]
    else:
        letters = "abcdefghijkl".upper() if text[:1].isupper() else "abcdefghijkl"
        others = [
            *NAMES[:4],
            text.swapcase(),
            *(letter + text[1:] for letter in letters),
            *NAMES[4:],
        ]

    return [other for other in dict.fromkeys(others) if other != text]


def other_spellings(field: Field) -> list[bytes]:
    """Return variants of the field's command that spell its value differently, likeliest first.

    A machine may take these spellings for the same name: another case, leading zeros, spaces around
    the name, no punctuation, decomposed letters, a number as a text, and a text as a number.
    """
    if field.form == "raw" or type(field.value) not in (str, bytes, int):
        return []

    text = text_of(field)
    texts = [
        text.lower(),
        text.upper(),
        re.sub("(?<![0-9])0+(?=[0-9])", "", text),
        re.sub("(?=[0-9])", "0", text, count=1),
        f"{text} ",
        f" {text}",
        text.title(),
        re.sub(r"[\W_]", "", text),
        unicodedata.normalize("NFD", text),
    ]
    values: list[object] = [
        spelling.encode() if isinstance(field.value, bytes) else spelling
        for spelling in texts
        if spelling and spelling != text
    ]

    if field.form != "words" and re.fullmatch("-?[0-9]{1,15}", text):
        as_other_types = [text, float(text)] if isinstance(field.value, int) else [int(text)]
        values = [*as_other_types, *values]
    return [*dict.fromkeys(map(field.holding, values))]


def separators_in(constants: Iterable[object]) -> list[str]:
    """Return the characters that some code may use to join names, such as ":" or "/".

    They are the characters, other than letters and digits, in its strings of length 1 or 2.
    """
    texts = (constant for constant in constants if isinstance(constant, str) and len(constant) <= 2)
    return sorted({char for text in texts for char in text if not char.isalnum()})


def with_separators(
    examples: Sequence[bytes], separators: Sequence[str]
) -> Iterator[tuple[int, bytes, str]]:
    """Yield variants of the example commands in which a name contains a separator, as in `a:a`.

    Each item is (position of the example, variant, original name). Code that joins names into one
    key may split such a key in the wrong place.
    """
    names: dict[str, tuple[int, Field]] = {}
    for position, example in enumerate(examples):
        for field in ordinary_fields(example):
            if field.form != "raw" and isinstance(field.value, str | bytes):
                names.setdefault(text_of(field), (position, field))

    for name, (position, field) in names.items():
        for separator in separators:
            yield position, holding_text(field, f"{name}{separator}{name}"), name


def shape_of(text: str) -> str:
    """Return a pattern that names of one kind share, such as `a-99` for `job-12`.

    `a` stands for a series of lower-case letters, `A` for one of capitals, and `9` for one digit.
    """
    return re.sub("[0-9]", "9", re.sub("[A-Z]+", "A", re.sub("[a-z]+", "a", text)))


def alike(text: str) -> list[str]:
    """Return the values of `similar_to(text)` that have the same pattern as `text`; see `shape_of`.

    Values of the same length as `text` come first. The list is empty if `text` is "0".
    """
    others = (
        other for other in similar_to(text) if shape_of(other) == shape_of(text) and text != "0"
    )
    return sorted(others, key=lambda other: (len(other) != len(text), other == "0"))


def _typed(field: Field, text: str) -> Any:
    """Return `text` converted to the field's type, or unchanged if that is not possible."""
    kind: Any = {"raw": int, "words": str}.get(field.form, type(field.value))
    if type(field.value) is kind is int and "." in text:
        kind = float  # an amount may be a whole number only in the example
    with suppress(ValueError):  # a number cannot take every text
        return converted(text if kind is bytes else kind(text), field.value, field.form)
    return text


def holding_text(field: Field, text: str) -> bytes:
    """Return a command with a text in its field, converted to the field's type if possible."""
    return field.spliced(ENCODERS[field.form](_typed(field, text)))


def with_texts(command: bytes, new_for: Callable[[str], str | None]) -> bytes:
    """Return a command in which each of its `ordinary_fields` holds `new_for(its old text)`.

    A field stays unchanged if `new_for` returns None or an empty text.
    """
    message = None
    for field in ordinary_fields(command):
        if new := new_for(text_of(field)):
            message = (message or field.message).holding(field.path, _typed(field, new))
    return message.constant if message else command


def with_any_texts(command: bytes, new_for: Callable[[str], str | None]) -> bytes:
    """Do what `with_texts` does, but replace words and floats in a binary command, not bytes."""
    if all(field.form != "raw" for field in ordinary_fields(command)):
        return with_texts(command, new_for)

    def replaced(match: re.Match[bytes]) -> bytes:
        if not match["float"]:
            return (new_for(match[0].decode()) or "").encode() or match[0]
        with suppress(ValueError):  # a number cannot take every text
            (number,) = struct.unpack(">d", match["float"])
            return b"\xcb" + struct.pack(">d", float(new_for(str(number)) or number))
        return match[0]

    return _IN_BINARY.sub(replaced, command)


def texts_in(commands: Iterable[bytes]) -> list[str]:
    """Return the distinct values that `with_any_texts` can replace in commands."""
    texts: list[str] = []
    for command in commands:
        with_any_texts(command, texts.append)
    return [*dict.fromkeys(texts)]


def renamed(command: bytes, old: str, new: str) -> bytes:
    """Return a command with `new` in each field that holds `old`."""
    return with_texts(command, {old: new}.get)


def values_in(commands: Iterable[bytes]) -> list[str]:
    """Return the distinct values in the fields of commands."""
    return [*{text_of(field): None for command in commands for field in ordinary_fields(command)}]


def varied(examples: Sequence[bytes]) -> list[bytes]:
    """Return variants of the example commands, and about as many copies of the examples.

    A variant has other values in one or two fields. The values come from a small pool, so that
    different commands often refer to the same item, such as one account.
    """
    rng = Random(0)  # noqa: S311 - no secret
    known = values_in(examples)

    variants: list[bytes] = []
    for command in rng.choices(examples, k=_MOST_VARIANTS):
        for _ in range(rng.choice([1, 1, 2])):
            if fields := ordinary_fields(command):
                field = rng.choice(fields)
                text = text_of(field)
                # A value that is taken from the examples makes two commands or fields name the same
                # item, as in a transfer to oneself.
                from_examples = [
                    value for value in known if value[:1].isdigit() == text[:1].isdigit()
                ]
                command = holding_text(
                    field, rng.choice([*similar_to(text)[:8], *from_examples[:8]])
                )
        variants.append(command)
    return [*examples] * (1 + _MOST_VARIANTS // len(examples)) + variants
